{{/* The prefix of all names and labels. It depends on no lookup, so that every tool renders the same names. */}}
{{- define "raftcoord.prefix" -}}
{{ .Values.fullnameOverride | default (list .Release.Name .Values.nameOverride | compact | uniq | join "-") }}
{{- end }}

{{/* The prefix of a subchart's values. */}}
{{- define "raftcoord.scope" -}}
{{ range dir .Template.BasePath | splitList "/charts/" | rest }}{{ . }}.{{ end }}
{{- end }}

{{/*
Not empty unless there is a sign of an earlier installation. Under `helm template` and Argo CD, lookup finds nothing.
There, the only signs are found=false, backup.existingClaim and --is-upgrade (whose revision is 1).
*/}}
{{- define "raftcoord.isNew" -}}
{{- $name := include "raftcoord.prefix" . }}
{{- if not (or
  (not .Values.found)
  .Values.backup.existingClaim
  (and .Release.IsUpgrade (eq .Release.Revision 1))
  (lookup "v1" "Secret" .Release.Namespace (print $name "-tls-node-0"))
  (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (print $name "-backups"))
  (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name))
) }}true{{ end }}
{{- end }}

{{/* Not empty if backups go through the store's pod. Otherwise, the jobs mount the backups' claim. */}}
{{- define "raftcoord.hasStore" -}}
{{- if kindIs "bool" .Values.backup.store }}
{{- if .Values.backup.store }}true{{ end }}
{{- else if or
  (lookup "v1" "ConfigMap" .Release.Namespace (include "raftcoord.founding" .))
  (lookup "v1" "ConfigMap" .Release.Namespace (print (include "raftcoord.prefix" .) "-backup-scripts"))
  (include "raftcoord.isNew" .)
}}true{{ end }}
{{- end }}

{{- define "raftcoord.backupClaim" -}}
{{ .Values.backup.existingClaim | default (print (include "raftcoord.prefix" .) "-backups") }}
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
{{- $host := printf "%s-%d.%s" (include "raftcoord.prefix" $) . (include "raftcoord.prefix" $) }}
  - {name: {{ include "raftcoord.prefix" $ }}-{{ . }}, peer: "{{ $host }}:7401", client: "{{ $host }}:7501", http: "{{ $host }}:7601", listen: {{ quote $.Values.listen }}}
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
{{ include "raftcoord.prefix" (first .) }}-tls-{{ last . | replace "_" "-" }}
{{- end }}

{{/* The principal and host names of each TLS Secret, as YAML. */}}
{{- define "raftcoord.certificates" -}}
{{- $principals := list "operator:kubernetes" }}
{{- range .Values.clients }}{{ $principals = append $principals (print "client:" .) }}{{ end }}
{{- range .Values.participants }}{{ $principals = append $principals (print "participant:" .) }}{{ end }}
{{- range .Values.databases }}{{ $principals = append $principals (print "resolver:" .name) }}{{ end }}
{{- if .Values.prometheus.podMonitor }}{{ $principals = append $principals "observer:prometheus" }}{{ end }}
{{- range $principals }}
{{ include "raftcoord.secret" (list $ (replace ":" "-" .)) }}: {principal: {{ quote . }}, hosts: []}
{{- end }}
{{- range until (int .Values.replicas) }}
{{- $host := printf "%s-%d.%s" (include "raftcoord.prefix" $) . (include "raftcoord.prefix" $) }}
{{ include "raftcoord.prefix" $ }}-tls-node-{{ . }}:
  principal: node:{{ include "raftcoord.prefix" $ }}-{{ . }}
  hosts: [{{ $host }}, {{ $host }}.{{ $.Release.Namespace }}.svc, localhost]
{{- end }}
{{- if include "raftcoord.hasStore" . }}
{{ include "raftcoord.secret" (list $ "backups") }}:
  principal: node:backups # only this role's certificates are valid for a server
  hosts: [{{ include "raftcoord.prefix" . }}-backups]
{{- end }}
{{- end }}

{{/* The settings of every pod. */}}
{{- define "raftcoord.pod" -}}
enableServiceLinks: false
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not (hasKey .Values "nameOverride") }}{{/* --reuse-values can keep stored values that lack the ids */}}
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

{{/* The volumes and mounts through which a job reaches the backups. */}}
{{- define "raftcoord.backupVolumes" -}}
{{- if include "raftcoord.hasStore" . -}}
- {name: scripts, configMap: {name: {{ include "raftcoord.prefix" . }}-backup-scripts}}
- {name: backup-certs, secret: {secretName: {{ include "raftcoord.secret" (list . "backups") }}, defaultMode: 288}}
{{- else -}}
- {name: backups, persistentVolumeClaim: {claimName: {{ include "raftcoord.backupClaim" . }}}}
{{- end }}
{{- end }}

{{- define "raftcoord.backupMounts" -}}
{{- if include "raftcoord.hasStore" . -}}
- {name: scripts, mountPath: /chart, readOnly: true}
- {name: backup-certs, mountPath: /etc/raftcoord/backups, readOnly: true}
{{- else -}}
- {name: backups, mountPath: /var/lib/raftcoord-backups}
{{- end }}
{{- end }}

{{- define "raftcoord.operatorVolume" -}}
{name: certs, secret: {secretName: {{ include "raftcoord.prefix" $ }}-tls-operator-kubernetes, defaultMode: 288}}
{{- end }}
