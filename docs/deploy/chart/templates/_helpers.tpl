{{/* The prefix of all names and labels. In a subchart, the release's name belongs to the application. */}}
{{- define "raftcoord.name" -}}
{{- $suffix := .Values.nameOverride | default (ternary .Chart.Name .Release.Name (contains "/charts/" .Template.BasePath)) }}
{{- .Values.fullnameOverride | default (list .Release.Name $suffix | uniq | join "-") }}
{{- end }}

{{/* The ConfigMap that permits one founding (files/prepare.py). No value or alias changes its name. */}}
{{- define "raftcoord.founding" -}}
{{ .Release.Name }}.raftcoord.founding
{{- end }}

{{- define "raftcoord.image" -}}
{{- $tag := .Values.image.tag }}
{{- if kindIs "float64" $tag }}{{ $tag = int64 $tag }}{{ end -}}
{{ .Values.image.repository }}:{{ $tag | default .Chart.AppVersion }}
{{- end }}

{{/* A cluster.yaml. The arguments are the root context and the number of nodes. */}}
{{- define "raftcoord.config" -}}
{{- $ := first . -}}
cluster: {{ quote $.Values.cluster }}
data_dir: /var/lib/raftcoord
tls: /etc/raftcoord/certs
nodes:
{{- range until (int (last .)) }}
{{- $host := printf "%s-%d.%s" (include "raftcoord.name" $) . (include "raftcoord.name" $) }}
  - {name: {{ include "raftcoord.name" $ }}-{{ . }}, peer: "{{ $host }}:7401", client: "{{ $host }}:7501", http: "{{ $host }}:7601", listen: {{ quote $.Values.listen }}}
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
{{ include "raftcoord.name" (first .) }}-tls-{{ last . | replace "_" "-" }}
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
{{- $host := printf "%s-%d.%s" (include "raftcoord.name" $) . (include "raftcoord.name" $) }}
{{ include "raftcoord.name" $ }}-tls-node-{{ . }}:
  principal: node:{{ include "raftcoord.name" $ }}-{{ . }}
  hosts: [{{ $host }}, {{ $host }}.{{ $.Release.Namespace }}.svc, localhost]
{{- end }}
{{- $store := print (include "raftcoord.name" $) "-backups" }}
{{ include "raftcoord.secret" (list $ "backups") }}:
  principal: node:backups # only this role's certificates are valid for a server
  hosts: [{{ $store }}]
{{- end }}

{{/* The settings of every pod. */}}
{{- define "raftcoord.pod" -}}
enableServiceLinks: false
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not (hasKey .Values "nameOverride") }}{{/* --reuse-values keeps the defaults of 0.6.0, which lack the ids */}}
{{- range list "runAsUser" "runAsGroup" "fsGroup" }}{{ $_ := set $context . 10001 }}{{ end }}
{{- end }}
{{- range $key, $value := .Values.podSecurityContext }}
{{- $_ := set $context $key $value }}
{{- if kindIs "invalid" $value }}{{ $_ := unset $context $key }}{{ end }}
{{- end }}
{{- if eq (toString $context.enabled) "false" }}{{ $context = omit $context "runAsUser" "runAsGroup" "fsGroup" }}{{ end }}
securityContext: {{ omit $context "enabled" | toJson }}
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

{{/* The volumes and mounts that files/backups.py needs. */}}
{{- define "raftcoord.backupVolumes" -}}
- {name: scripts, configMap: {name: {{ include "raftcoord.name" . }}-scripts}}
- {name: backup-certs, secret: {secretName: {{ include "raftcoord.secret" (list . "backups") }}, defaultMode: 288}}
{{- end }}

{{- define "raftcoord.backupMounts" -}}
- {name: scripts, mountPath: /chart, readOnly: true}
- {name: backup-certs, mountPath: /etc/raftcoord/backups, readOnly: true}
{{- end }}

{{- define "raftcoord.operatorVolume" -}}
{name: certs, secret: {secretName: {{ include "raftcoord.name" $ }}-tls-operator-kubernetes, defaultMode: 288}}
{{- end }}
