{{- if .Values.repair }}
{{- if and .Release.IsInstall .Values.found }}
{{- fail "repair needs the nodes' claims. Install with found=false, and then upgrade with repair" }}
{{- end }}
{{- if ge (int .Values.repairNode) (int .Values.replicas) }}
{{- fail "repairNode must be less than replicas" }}
{{- end }}
{{- $node := printf "%s-%d" (include "raftcoord.name" $) (int .Values.repairNode) }}
{{- $restores := eq .Values.repair "restore" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftcoord.name" $ }}-repair-{{ .Release.Revision }}
spec:
  backoffLimit: 3 # the command refuses to run until all nodes have stopped
  {{- if .Release.IsUpgrade }}
  ttlSecondsAfterFinished: 600 # Helm leaves the job of a failed upgrade, and its pods would keep the node's claim
  {{- end }}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ include "raftcoord.name" $ }}-repair, raftcoord-client: "true"}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: repair
          {{- include "raftcoord.container" . | nindent 10 }}
          {{- if $restores }}
          command: [python, /chart/backups.py, restore, --node, {{ $node }}]
          env:
            - {name: STORE, value: {{ include "raftcoord.name" $ }}-backups}
          {{- else }}
          command: [raftcoord, recover]
          {{- end }}
          args: {{ prepend .Values.repairOptions "--yes" | toJson }}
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
        - {name: config, configMap: {name: {{ include "raftcoord.name" $ }}}}
        {{- if $restores }}
        {{- include "raftcoord.backupVolumes" . | nindent 8 }}
        {{- end }}
{{- end }}
