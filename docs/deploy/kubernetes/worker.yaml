# The worker runs undos and tasks, and sends the messages in the outbox. It imports your code, so it uses your application's
# image. Replace the module and the topic. For Django the command is `python manage.py raftcoord_worker`.
# That command has no relay, so also run `raftcoord outbox run` if you use the outbox.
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
      labels: {app.kubernetes.io/name: raftcoord-worker}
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
          image: shop
          # raftcoord expands ${...} itself, so a password does not appear in the process list.
          command: [raftcoord, worker, shop.payments, --to, "orders=${ORDERS_TARGET}"]
          env:
            - {name: RAFTCOORD_CONFIG, value: /etc/raftcoord/cluster.yaml}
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
            - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
            - {name: certs, mountPath: /etc/raftcoord/certs, readOnly: true}
      volumes:
        - name: temporary
          emptyDir: {}
        - name: config
          configMap: {name: raftcoord}
        - name: certs
          secret: {secretName: raftcoord-worker, defaultMode: 0440} # from ./apply-certs
