{{- if .Values.repair }}
{{- if and .Release.IsInstall .Values.found }}
{{- fail "repair needs the nodes' claims. Install with found=false,backup.store=true, and then upgrade with repair" }}
{{- end }}
{{- if ge (int .Values.repairNode) (int .Values.replicas) }}
{{- fail "repairNode must be less than replicas" }}
{{- end }}
{{- $node := printf "%s-%d" (include "raftcoord.prefix" $) (int .Values.repairNode) }}
{{- $restores := eq .Values.repair "restore" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftcoord.prefix" $ }}-repair-{{ .Release.Revision }}
spec:
  backoffLimit: 3 # the command refuses to run until all nodes have stopped
  {{- if .Release.IsUpgrade }}
  ttlSecondsAfterFinished: 600 # Helm leaves the job of a failed upgrade, and its pods would keep the node's claim
  {{- end }}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ include "raftcoord.prefix" $ }}-repair, raftcoord-client: "true"}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: repair
          {{- include "raftcoord.container" . | nindent 10 }}
          {{- $command := ternary (list "restore" "/var/lib/raftcoord-backups" "--node" $node) (list "recover") $restores }}
          {{- if and $restores (include "raftcoord.hasStore" .) }}
          {{- $command = list "restore" "--node" $node }}
          command: [python, /chart/backups.py]
          env:
            - {name: STORE, value: {{ include "raftcoord.prefix" $ }}-backups}
          {{- end }}
          args: {{ concat $command (list "--yes") .Values.repairOptions | toJson }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftcoord}
            - {name: temporary, mountPath: /tmp}
            - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
            {{- if $restores }}
            {{- include "raftcoord.backupMounts" . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data-{{ $node }}}}
        - {name: temporary, emptyDir: {}}
        - {name: config, configMap: {name: {{ include "raftcoord.prefix" $ }}}}
        {{- if $restores }}
        {{- include "raftcoord.backupVolumes" . | nindent 8 }}
        {{- end }}
{{- end }}
