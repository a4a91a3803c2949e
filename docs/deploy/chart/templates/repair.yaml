{{- if .Values.repair }}
{{- if and .Release.IsInstall .Values.found }}
{{- fail "repair needs the nodes' claims. Install with found=false, and then upgrade with repair" }}
{{- end }}
{{- if ge (int .Values.repairNode) (int .Values.replicas) }}
{{- fail "repairNode must be less than replicas" }}
{{- end }}
{{- $node := printf "%s-%d" .Release.Name (int .Values.repairNode) }}
{{- $restores := eq .Values.repair "restore" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-repair-{{ .Release.Revision }}
spec:
  backoffLimit: 3 # the command refuses to run until all nodes have stopped
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ .Release.Name }}-repair, raftcoord-client: "true"}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: repair
          {{- include "raftcoord.container" . | nindent 10 }}
          {{- $command := ternary (list "restore" "/var/lib/raftcoord-backups" "--node" $node) (list "recover") $restores }}
          args: {{ concat $command (list "--yes") .Values.repairOptions | toJson }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftcoord}
            - {name: temporary, mountPath: /tmp}
            - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
            {{- if $restores }}
            - {name: backups, mountPath: /var/lib/raftcoord-backups}
            {{- end }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data-{{ $node }}}}
        - {name: temporary, emptyDir: {}}
        - {name: config, configMap: {name: {{ .Release.Name }}}}
        {{- if $restores }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ include "raftcoord.backupClaim" . }}}}
        {{- end }}
{{- end }}
