# Three nodes, each with its own volume, on three machines. docs/operations/containers.md has the steps.
apiVersion: v1
kind: Service
metadata:
  name: raftcoord
  labels: {app.kubernetes.io/name: raftcoord}
spec:
  # Headless: it gives each node a name. The nodes must find each other before any of them can be ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: raftcoord}
  ports:
    - {name: peer, port: 7401}
    - {name: client, port: 7501}
    - {name: http, port: 7601, appProtocol: https} # a service mesh would take the name for the protocol
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftcoord
spec:
  # Three nodes outlive the loss of one. With five, write 2.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftcoord}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftcoord
  labels: {app.kubernetes.io/name: raftcoord}
spec:
  serviceName: raftcoord
  replicas: 3 # as many as cluster.yaml names; docs/operations/members.md says how to add one
  podManagementPolicy: Parallel # a new cluster opens when all of its nodes have met
  updateStrategy: {type: OnDelete} # ./restart replaces the pods one at a time, and says why
  selector:
    matchLabels: {app.kubernetes.io/name: raftcoord}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftcoord}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity: # two nodes on one machine would be lost together
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: raftcoord}
      topologySpreadConstraints: # and in different zones, if there are any
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: raftcoord}
      containers:
        - name: node
          image: raftcoord
          # A node reads its key and the lists from one directory.
          command:
            - sh
            - -ec
            - |
              ln -sf /etc/raftcoord/node.pem "/etc/raftcoord/certs/node.$NODE.pem"
              ln -sf /etc/raftcoord/lists/revoked /etc/raftcoord/lists/tokens /etc/raftcoord/certs
              exec raftcoord node run "$NODE"
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: RAFTCOORD_CREDENTIALS # for read-only commands in this pod, such as `raftcoord status`
              value: /etc/raftcoord/certs/node.$(NODE).pem
          ports:
            - {name: peer, containerPort: 7401}
            - {name: client, containerPort: 7501}
            - {name: http, containerPort: 7601}
          # A node reads all that it has stored before it answers: up to an hour here.
          startupProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # Its event loop answers. Without a majority no node is ready, and a restart would not help: so never /readyz here.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # It has a leader and has caught up. ./restart waits for this before it stops the next node.
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftcoord}
            - {name: temporary, mountPath: /tmp}
            - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
            - {name: certs, mountPath: /etc/raftcoord/certs}
            # Only this pod's key. Such a mount receives no updates, so ./apply-certs sends a renewed key to the running pod.
            - {name: keys, mountPath: /etc/raftcoord/node.pem, subPathExpr: node.$(NODE).pem, readOnly: true}
            - {name: lists, mountPath: /etc/raftcoord/lists, readOnly: true}
      volumes:
        - name: temporary
          emptyDir: {}
        - name: config
          configMap: {name: raftcoord}
        - name: certs
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: lists
          secret:
            secretName: raftcoord-certs
            defaultMode: 0440
            items: [{key: revoked, path: revoked}, {key: tokens, path: tokens}]
        - name: keys
          secret: {secretName: raftcoord-certs, defaultMode: 0440} # from ./apply-certs
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce] # a block device or a local disk: nodes refuse NFS
        resources: {requests: {storage: 20Gi}} # docs/operations/run.md says what a ledger takes
