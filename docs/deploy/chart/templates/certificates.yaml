{{- if .Values.tls.issuerRef }}
{{- if lookup "v1" "Secret" .Release.Namespace (print (include "raftcoord.prefix" $) "-authority") }}
{{- fail "tls.issuerRef would replace this installation's authority, and disconnect its nodes. Leave it unset" }}
{{- end }}
{{- if or .Values.tls.revoke (ne (int .Values.tls.generation) 1) }}
{{- fail "tls.revoke and tls.generation need the chart's authority. With tls.issuerRef, cert-manager renews certificates" }}
{{- end }}
{{- range $name, $each := include "raftcoord.certificates" . | fromYaml }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
spec:
  secretName: {{ $name }}
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: 2880h
  renewBefore: 1080h # before raftcoord's warning, which begins 30 days ahead
  commonName: {{ quote .principal }}
  uris: [raftcoord://{{ $.Values.cluster }}/{{ replace ":" "/" .principal }}]
  {{- with .hosts }}
  dnsNames: {{ toJson . }}
  {{- end }}
  usages: [digital signature, client auth{{ if .hosts }}, server auth{{ end }}]
{{- end }}
{{- end }}
