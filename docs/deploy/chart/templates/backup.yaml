{{- $name := .Release.Name }}
{{- if not .Values.backup.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ .Values.backup.size }}}}
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
---
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
spec:
  schedule: {{ quote .Values.backup.schedule }}
  suspend: {{ not (empty .Values.repair) }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 0 # a finished pod delays the deletion of the node's claim
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 3000
      template:
        metadata:
          labels: {app.kubernetes.io/name: {{ $name }}-backup}
        spec:
          # With SELinux, give this pod and the nodes the same seLinuxOptions.level, or the node loses access to its volume.
          {{- include "raftcoord.pod" . | nindent 10 }}
          automountServiceAccountToken: false
          restartPolicy: Never
          # Only pods on one machine can share the node's volume.
          {{- include "raftcoord.nextToFirstNode" . | nindent 10 }}
          containers:
            - name: backup
              {{- include "raftcoord.tool" . | nindent 14 }}
              args: [backup, /var/lib/raftcoord-backups, --keep-days, {{ quote .Values.backup.keepDays }}]
              volumeMounts:
                - {name: data, mountPath: /var/lib/raftcoord} # writable, because SQLite's readers take locks
                - {name: backups, mountPath: /var/lib/raftcoord-backups}
                - {name: temporary, mountPath: /tmp}
                - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-0}}
            - {name: backups, persistentVolumeClaim: {claimName: {{ include "raftcoord.backupClaim" . }}}}
            - {name: temporary, emptyDir: {}}
            - {name: config, configMap: {name: {{ $name }}}}
