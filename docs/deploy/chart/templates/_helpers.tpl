{{- define "raftcoord.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "raftcoord.backupClaim" -}}
{{ .Values.backup.existingClaim | default (print .Release.Name "-backups") }}
{{- end }}

{{/* Not empty if this release creates the ledger. A remaining claim shows that there has been one. */}}
{{- define "raftcoord.founds" -}}
{{- if and .Release.IsInstall .Values.found (not .Values.repair) (not .Values.backup.existingClaim) }}
{{- $claims := list (print .Release.Name "-backups") }}
{{- range until 7 }}{{ $claims = append $claims (printf "data-%s-%d" $.Release.Name .) }}{{ end }}
{{- $founds := "true" }}
{{- range $claims }}{{ if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace . }}{{ $founds = "" }}{{ end }}{{ end }}
{{- $founds }}
{{- end }}
{{- end }}

{{/* A cluster.yaml. The arguments are the root context and the number of nodes. */}}
{{- define "raftcoord.config" -}}
{{- $ := first . -}}
cluster: {{ quote $.Values.cluster }}
data_dir: /var/lib/raftcoord
tls: /etc/raftcoord/certs
nodes:
{{- range until (int (last .)) }}
{{- $host := printf "%s-%d.%s" $.Release.Name . $.Release.Name }}
  - {name: {{ $.Release.Name }}-{{ . }}, peer: "{{ $host }}:7401", client: "{{ $host }}:7501", http: "{{ $host }}:7601", listen: {{ quote $.Values.listen }}}
{{- end }}
{{- with $.Values.databases }}
resources: {{ toJson . }}
{{- end }}
{{- with $.Values.settings }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The name of a TLS Secret. The arguments are the root context and ROLE-NAME. */}}
{{- define "raftcoord.secret" -}}
{{ (first .).Release.Name }}-tls-{{ last . | replace "_" "-" }}
{{- end }}

{{/* The principal and host names of each TLS Secret, as YAML. */}}
{{- define "raftcoord.certificates" -}}
{{- $principals := list "operator:kubernetes" }}
{{- range .Values.clients }}{{ $principals = append $principals (print "client:" .) }}{{ end }}
{{- range .Values.databases }}{{ $principals = append $principals (print "resolver:" .name) }}{{ end }}
{{- if .Values.prometheus.podMonitor }}{{ $principals = append $principals "observer:prometheus" }}{{ end }}
{{- range $principals }}
{{ include "raftcoord.secret" (list $ (replace ":" "-" .)) }}: {principal: {{ quote . }}, hosts: []}
{{- end }}
{{- range until (int .Values.replicas) }}
{{- $host := printf "%s-%d.%s" $.Release.Name . $.Release.Name }}
{{ $.Release.Name }}-tls-node-{{ . }}:
  principal: node:{{ $.Release.Name }}-{{ . }}
  hosts: [{{ $host }}, {{ $host }}.{{ $.Release.Namespace }}.svc, localhost]
{{- end }}
{{- end }}

{{/* The settings of every pod. */}}
{{- define "raftcoord.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: [{{ range . }}{name: {{ quote . }}}, {{ end }}]
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The settings of every container. */}}
{{- define "raftcoord.container" -}}
image: {{ include "raftcoord.image" . | quote }}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The settings of a container that runs a command other than a node. */}}
{{- define "raftcoord.tool" -}}
{{ include "raftcoord.container" . }}
resources:
  requests: {cpu: 50m, memory: 128Mi}
  limits: {memory: 512Mi}
{{- end }}

{{- define "raftcoord.operatorVolume" -}}
{name: certs, secret: {secretName: {{ .Release.Name }}-tls-operator-kubernetes, defaultMode: 288}}
{{- end }}

{{- define "raftcoord.nextToFirstNode" -}}
affinity:
  podAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {statefulset.kubernetes.io/pod-name: {{ .Release.Name }}-0}
{{- end }}
