{{- $name := include "raftcoord.prefix" $ -}}
# Pods that use raftcoord need the label raftcoord-client: "true". Pods in other namespaces need an additional policy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
      ports: [{port: 7401}, {port: 7501}, {port: 7601}]
    - from:
        - podSelector:
            matchLabels: {raftcoord-client: "true"}
      ports: [{port: 7501}, {port: 7601}]
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ .Values.prometheus.namespace }}}
      ports: [{port: 7601}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-resolver
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}-resolver}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ .Values.prometheus.namespace }}}
      ports: [{port: 9465}]
{{- if include "raftcoord.hasStore" . }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-backups
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}-backups}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [{{ $name }}-backup, {{ $name }}-repair]}
      ports: [{port: 7701}]
{{- end }}
