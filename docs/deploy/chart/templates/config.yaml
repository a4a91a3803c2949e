{{- if eq (toString .Values.enabled) "false" }}
{{- fail "enabled=false needs `condition: raftcoord.enabled` in the dependencies of a parent chart" }}
{{- end }}
{{- if gt (len (include "raftcoord.prefix" .)) 30 }}
{{- fail (printf "the name %s has more than 30 characters. Set a shorter fullnameOverride" (include "raftcoord.prefix" .)) }}
{{- end }}
{{- $scope := include "raftcoord.scope" . }}
{{- $parent := .Template.BasePath | splitList "/" | first }}
{{- if and $scope (contains $parent .Release.Name) (not (or .Values.nameOverride .Values.fullnameOverride)) (include "raftcoord.isNew" .) }}
{{- /* Call the parent's customary name template, if it has one. An empty block does not replace a definition. */}}
{{- $context := dict "Chart" (dict "Name" $parent) "Release" .Release "Template" .Template "Values" .Values }}
{{- if eq .Release.Name (tpl (printf `{{ block "%s.fullname" . }}{{ end }}` $parent) $context) }}
{{- fail (printf "the chart %s also names its objects %s by default. Set %[3]sfullnameOverride=%[2]s-raftcoord. If the nodes already exist, set %[3]sfullnameOverride=%[2]s" $parent .Release.Name $scope) }}
{{- end }}
{{- end }}
{{- if gt (int .Values.founders) (int .Values.replicas) }}
{{- fail "founders is greater than replicas. Lower both to shrink the cluster" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftcoord.prefix" $ }}
data:
  cluster.yaml: |
    {{- include "raftcoord.config" (list . .Values.replicas) | nindent 4 }}
  {{- /*
  A node refuses a file with additional nodes until the members have changed once. So a node's file does not depend on
  `replicas`: it lists the founders, and the nodes up to itself.
  */}}
  {{- range until 7 }}
  {{ include "raftcoord.prefix" $ }}-{{ . }}.yaml: |
    {{- include "raftcoord.config" (list $ (max $.Values.founders (add1 .))) | nindent 4 }}
  {{- end }}
