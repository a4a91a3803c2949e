# Two instances of the participant alice. docs/operations/containers.md has the steps.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: alice
  labels: {app.kubernetes.io/name: alice}
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: alice}
  template:
    metadata:
      labels: {app.kubernetes.io/name: alice, raftcoord-client: "true"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90 # 20 s for the outcomes, and then outcome_timeout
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
            matchLabels: {app.kubernetes.io/name: alice}
      containers:
        - name: participant
          image: registry.example.com/bank:1.0.0
          command: [python, /opt/bank/bank.py, alice, "0.0.0.0:9464"]
          ports:
            - {name: metrics, containerPort: 9464}
          # There is no liveness probe, because a restart repairs neither the nodes nor the database.
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 5
          env:
            - {name: RAFTCOORD_URL, value: "raftcoord://raftcoord-0.raftcoord,raftcoord-1.raftcoord,raftcoord-2.raftcoord"}
            - {name: RAFTCOORD_CREDENTIALS, value: /etc/raftcoord/certs}
            - {name: RAFTCOORD_LOG_FORMAT, value: json}
          envFrom:
            - secretRef: {name: alice} # DATABASE_URL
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
          secret: {secretName: raftcoord-tls-participant-alice, defaultMode: 0440} # from the chart
