{{- if include "raftcoord.founds" . }}
# Not a hook: with --wait, Helm would first wait for the nodes, which wait for this job.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-found
spec:
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ .Release.Name }}-found, raftcoord-client: "true"}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      # As the first user of the backups' claim, this pod makes it bind in the right zone. --wait waits for that.
      {{- include "raftcoord.nextToFirstNode" . | nindent 6 }}
      containers:
        - name: found
          {{- include "raftcoord.tool" . | nindent 10 }}
          command: # a rollback to the first revision creates this job again, so it expires
            - sh
            - -ec
            - |
              if [ -n "`ls -I lost+found /var/lib/raftcoord-backups`" ]; then
                  echo "There are backups of an earlier ledger, so this job creates none."
                  exit
              fi
              if [ "`date +%s`" -lt "$EXPIRES" ]; then exec raftcoord found --timeout 600; fi
              echo "The installation is more than an hour old, so this job creates no ledger."
          env:
            - {name: EXPIRES, value: {{ now | dateModify "1h" | unixEpoch | quote }}}
            - {name: RAFTCOORD_CREDENTIALS, value: /etc/raftcoord/certs}
          volumeMounts:
            - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: {{ .Release.Name }}-0.yaml, readOnly: true}
            - {name: certs, mountPath: /etc/raftcoord/certs, readOnly: true}
            - {name: backups, mountPath: /var/lib/raftcoord-backups}
      volumes:
        - {name: backups, persistentVolumeClaim: {claimName: {{ include "raftcoord.backupClaim" . }}}}
        - {name: config, configMap: {name: {{ .Release.Name }}}}
        - {{ include "raftcoord.operatorVolume" . }}
{{- end }}
