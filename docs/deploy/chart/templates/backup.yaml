{{- $name := include "raftcoord.prefix" $ }}
{{- $hasStore := include "raftcoord.hasStore" . }}
{{- if not .Values.backup.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: {{ .Values.backup.accessModes | default (list "ReadWriteOnce") | toJson }}
  resources: {requests: {storage: {{ .Values.backup.size }}}}
  {{- with .Values.backup.className | default .Values.storage.className }}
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
      backoffLimit: {{ if $hasStore }}3{{ else }}2{{ end }} # three tries with either restartPolicy
      activeDeadlineSeconds: 3000
      template:
        metadata:
          labels: {app.kubernetes.io/name: {{ $name }}-backup}
        spec:
          # With SELinux, give this pod and the nodes the same seLinuxOptions.level, or the node loses access to its volume.
          {{- include "raftcoord.pod" . | nindent 10 }}
          automountServiceAccountToken: false
          {{- if $hasStore }}
          restartPolicy: OnFailure # so that a failed job leaves no pod either; the store logs the reason
          {{- else }}
          restartPolicy: Never
          {{- end }}
          # Only pods on one machine can share the node's volume.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {statefulset.kubernetes.io/pod-name: {{ $name }}-0}
          containers:
            - name: backup
              {{- include "raftcoord.tool" . | nindent 14 }}
              {{- if $hasStore }}
              command: [python, /chart/backups.py, backup]
              env:
                - {name: STORE, value: {{ $name }}-backups}
              {{- else }}
              args: [backup, /var/lib/raftcoord-backups, --keep-days, {{ quote .Values.backup.keepDays }}]
              {{- end }}
              volumeMounts:
                - {name: data, mountPath: /var/lib/raftcoord} # writable, because SQLite's readers take locks
                {{- include "raftcoord.backupMounts" . | nindent 16 }}
                - {name: temporary, mountPath: /tmp}
                - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-0}}
            {{- include "raftcoord.backupVolumes" . | nindent 12 }}
            - {name: temporary, emptyDir: {}}
            - {name: config, configMap: {name: {{ $name }}}}
