# A pod for an operator's commands, because the node names resolve only inside Kubernetes:
#
#   kubectl exec deploy/raftcoord-operator -- raftcoord status
#
# Anyone who can exec into this pod can change the cluster. The audit log shows the name `kubernetes`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftcoord-operator
  labels: {app.kubernetes.io/name: raftcoord-operator}
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftcoord-operator}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftcoord-operator, raftcoord-client: "true"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1 # as process 1, sleep ignores SIGTERM
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: operator
          image: raftcoord
          command: [sleep, infinity]
          envFrom:
            - secretRef: {name: raftcoord-env, optional: true}
          resources:
            requests: {cpu: 10m, memory: 128Mi}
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
          secret: {secretName: raftcoord-operator, defaultMode: 0440} # from ./apply-certs
