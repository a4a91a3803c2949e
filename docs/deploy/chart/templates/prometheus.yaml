{{- $name := include "raftcoord.prefix" $ }}
{{- if .Values.prometheus.podMonitor }}
{{- $secret := print $name "-tls-observer-prometheus" }}
{{- /* The alerts need one job per cluster, whose name begins with raftcoord. */}}
{{- $job := list (dict "targetLabel" "job" "replacement" (printf "raftcoord/%s/%s" .Release.Namespace $name)) | toJson }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.prometheus.labels }}
spec:
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [{{ $name }}, {{ $name }}-resolver]}
  podMetricsEndpoints:
    - port: http
      interval: 5s
      scheme: https
      relabelings: {{ $job }}
      tlsConfig:
        serverName: localhost # every node certificate has this name
        ca: {secret: {name: {{ $secret }}, key: ca.crt}}
        cert: {secret: {name: {{ $secret }}, key: tls.crt}}
        keySecret: {name: {{ $secret }}, key: tls.key}
    - port: metrics
      interval: 5s
      relabelings: {{ $job }}
{{- end }}
{{- with .Values.prometheus.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $.Values.prometheus.labels }}
spec:
  groups: {{ required "pass the file's content: --set-file prometheus.rules=docs/monitoring/alerts.yml" (fromYaml .).groups | toJson }}
{{- end }}
