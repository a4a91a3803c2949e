# The resolver finishes the branches that crashed programs leave prepared. With two, one machine can fail.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftcoord-resolver
  labels: {app.kubernetes.io/name: raftcoord-resolver}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: raftcoord-resolver}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftcoord-resolver, raftcoord-client: "true"}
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
            matchLabels: {app.kubernetes.io/name: raftcoord-resolver}
      containers:
        - name: resolver
          image: raftcoord
          args: [resolver, run, --metrics, "0.0.0.0:9465"] # with IPv6: "[::]:9465"
          ports:
            - {name: metrics, containerPort: 9465} # plain HTTP, without credentials
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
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
          secret: {secretName: raftcoord-resolver, defaultMode: 0440} # from ./apply-certs
