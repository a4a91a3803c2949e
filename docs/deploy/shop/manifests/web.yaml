# The web process of the example shop. Its pods store nothing, so you can run any number of them.
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector: {app.kubernetes.io/name: shop}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
  labels: {app.kubernetes.io/name: shop}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: shop}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shop, raftcoord-client: "true"}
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
            matchLabels: {app.kubernetes.io/name: shop}
      containers:
        - name: web
          image: registry.example.com/shop:1.0.0
          command: [gunicorn, shop.wsgi, --bind, "0.0.0.0:8000", --threads, "8"]
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            tcpSocket: {port: http}
          env:
            - {name: RAFTCOORD_URL, value: "raftcoord://raftcoord-0.raftcoord,raftcoord-1.raftcoord,raftcoord-2.raftcoord"}
            - {name: RAFTCOORD_CREDENTIALS, value: /etc/raftcoord/certs}
            - {name: HOME, value: /tmp} # gunicorn writes there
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
