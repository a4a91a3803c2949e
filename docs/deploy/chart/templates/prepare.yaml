{{- $prefix := include "raftcoord.prefix" . }}
{{- $name := print $prefix "-prepare" }}
{{- $issues := empty .Values.tls.issuerRef }}
{{- $hasStore := not (empty (include "raftcoord.hasStore" .)) }}
{{- $usesApi := or $issues $hasStore }}
{{- $certificates := ternary (include "raftcoord.certificates" . | fromYaml) dict $issues }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $plan := merge (pick .Values "cluster" "replicas" "repair" "repairNode" "skipCheck") (pick .Values.tls "generation" "revoke") }}
{{- $claims := list (print $prefix "-backups") }}
{{- range until 7 }}{{ $claims = append $claims (printf "data-%s-%d" $prefix .) }}{{ end }}
{{- $_ := set $plan "name" $prefix }}
{{- $_ := set $plan "release" .Release.Name }}
{{- $_ := set $plan "scope" (include "raftcoord.scope" .) }}
{{- $_ := set $plan "store" $hasStore }}
{{- $_ := set $plan "storeIsGuessed" (and (eq .Release.Revision 1) (not (kindIs "bool" .Values.backup.store))) }}
{{- $_ := set $plan "claims" $claims }}
{{- $_ := set $plan "founding" (include "raftcoord.founding" .) }}
{{- $_ := set $plan "found" (and $hasStore .Values.found (not .Values.repair) (not .Values.backup.existingClaim)) }}
{{- $_ := set $plan "pod" (include "raftcoord.nodePod" . | fromYaml | toJson | sha256sum) }}
{{- $_ := set $plan "certificates" $certificates }}
{{- $_ := set $plan "config" (include "raftcoord.config" (list (dict "Release" .Release "Values" (omit .Values "databases")) .Values.replicas)) }}
{{- if $usesApi }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  annotations: {{ toJson $hook }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  annotations: {{ toJson $hook }}
rules:
  {{- if $issues }}
  - {apiGroups: [""], resources: [secrets], verbs: [create]} # Kubernetes cannot limit this verb to names
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, update]
    resourceNames: {{ concat (keys $certificates | sortAlpha) (list (print $prefix "-authority") (print $prefix "-certs")) | toJson }}
  {{- end }}
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], verbs: [get, update], resourceNames: [{{ $plan.founding }}]}
  - {apiGroups: [""], resources: [serviceaccounts], verbs: [get], resourceNames: [{{ $prefix }}-backups]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get], resourceNames: {{ toJson $claims }}}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $prefix }}]}
  {{- if ne $prefix .Release.Name }}
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ .Release.Name }}-tls-node-0]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  annotations: {{ toJson $hook }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
---
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations: {{ merge (dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-failed") $hook | toJson }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}, raftcoord-client: "true"}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      {{- if $usesApi }}
      serviceAccountName: {{ $name }}
      {{- end }}
      automountServiceAccountToken: {{ $usesApi }}
      restartPolicy: Never
      containers:
        - name: prepare
          {{- include "raftcoord.tool" . | nindent 10 }}
          command: [python, -c, {{ .Files.Get "files/prepare.py" | toJson }}]
          env:
            - {name: PLAN, value: {{ toJson $plan | quote }}}
            - {name: RAFTCOORD_CREDENTIALS, value: /etc/raftcoord/certs}
          volumeMounts:
            - {name: temporary, mountPath: /tmp}
            - {name: certs, mountPath: /etc/raftcoord/certs, readOnly: true}
      volumes:
        - {name: temporary, emptyDir: {}}
        - name: certs
          secret: {secretName: {{ $prefix }}-tls-operator-kubernetes, defaultMode: 288, optional: true}
