{{- $name := print .Release.Name "-prepare" }}
{{- $issues := empty .Values.tls.issuerRef }}
{{- $certificates := ternary (include "raftcoord.certificates" . | fromYaml) dict $issues }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $plan := merge (pick .Values "cluster" "replicas" "repair" "repairNode") (pick .Values.tls "generation" "revoke") }}
{{- $_ := set $plan "release" .Release.Name }}
{{- $_ := set $plan "certificates" $certificates }}
{{- $_ := set $plan "config" (include "raftcoord.config" (list (dict "Release" .Release "Values" (omit .Values "databases")) .Values.replicas)) }}
{{- if $issues }}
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
  - {apiGroups: [""], resources: [secrets], verbs: [create]} # Kubernetes cannot limit this verb to names
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, update]
    resourceNames: {{ concat (keys $certificates | sortAlpha) (list (print .Release.Name "-authority") (print .Release.Name "-certs")) | toJson }}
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
  annotations: {{ merge (dict "helm.sh/hook-weight" "1") $hook | toJson }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}, raftcoord-client: "true"}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      {{- if $issues }}
      serviceAccountName: {{ $name }}
      {{- end }}
      automountServiceAccountToken: {{ $issues }}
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
          secret: {secretName: {{ .Release.Name }}-tls-operator-kubernetes, defaultMode: 288, optional: true}
