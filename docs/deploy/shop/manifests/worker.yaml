# The worker runs undos and tasks, even while the web pods are down. Without Django, the command is `raftcoord worker MODULE`.
# It has no port, and so no probe. Overdue jobs appear in `raftcoord status` and in the alerts.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftcoord-worker
  labels: {app.kubernetes.io/name: raftcoord-worker}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: raftcoord-worker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftcoord-worker, raftcoord-client: "true"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: raftcoord-worker}
      containers:
        - name: worker
          image: registry.example.com/shop:1.0.0
          command: [python, manage.py, raftcoord_worker]
          env:
            - {name: RAFTCOORD_URL, value: "raftcoord://raftcoord-0.raftcoord,raftcoord-1.raftcoord,raftcoord-2.raftcoord"}
            - {name: RAFTCOORD_CREDENTIALS, value: /etc/raftcoord/certs}
          envFrom:
            - secretRef: {name: raftcoord-env, optional: true}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: temporary, mountPath: /tmp}
            - {name: certs, mountPath: /etc/raftcoord/certs, readOnly: true}
      volumes:
        - name: temporary
          emptyDir: {}
        - name: certs
          secret: {secretName: raftcoord-tls-client-shop, defaultMode: 0440} # from the chart
