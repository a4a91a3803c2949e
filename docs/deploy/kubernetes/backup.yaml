# Backs up the ledger of raftcoord-0 every hour, and keeps the backups for two days. Copy or snapshot this volume to another site.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftcoord-backups
spec:
  accessModes: [ReadWriteOnce] # its storage class must bind in the zone of the pod (WaitForFirstConsumer)
  resources: {requests: {storage: 50Gi}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: raftcoord-backup
spec:
  schedule: "17 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 3000
      template:
        metadata:
          labels: {app.kubernetes.io/name: raftcoord-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          # With SELinux, give this pod and the nodes the same seLinuxOptions.level, or the node loses access to its volume.
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          affinity:
            podAffinity: # only pods on one machine can share the node's volume
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {statefulset.kubernetes.io/pod-name: raftcoord-0}
          containers:
            - name: backup
              image: raftcoord
              command:
                - sh
                - -ec
                - |
                  cd /var/lib/raftcoord-backups
                  raftcoord backup "ledger-$(date -u +%Y%m%dT%H%M%SZ)"
                  find . -maxdepth 1 -name 'ledger-*' -mtime +1 -delete
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 512Mi}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: data, mountPath: /var/lib/raftcoord} # writable, because SQLite's readers take locks
                - {name: backups, mountPath: /var/lib/raftcoord-backups}
                - {name: temporary, mountPath: /tmp}
                - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
          volumes:
            - name: data
              persistentVolumeClaim: {claimName: data-raftcoord-0}
            - name: backups
              persistentVolumeClaim: {claimName: raftcoord-backups}
            - name: temporary
              emptyDir: {}
            - name: config
              configMap: {name: raftcoord}
