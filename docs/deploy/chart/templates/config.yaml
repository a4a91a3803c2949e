{{- if gt (int .Values.founders) (int .Values.replicas) }}
{{- fail "founders is greater than replicas. Lower both to shrink the cluster" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  cluster.yaml: |
    {{- include "raftcoord.config" (list . .Values.replicas) | nindent 4 }}
  {{- /*
  A node refuses a file with additional nodes until the members have changed once. So a node's file does not depend on
  `replicas`: it lists the founders, and the nodes up to itself.
  */}}
  {{- range until 7 }}
  {{ $.Release.Name }}-{{ . }}.yaml: |
    {{- include "raftcoord.config" (list $ (max $.Values.founders (add1 .))) | nindent 4 }}
  {{- end }}
