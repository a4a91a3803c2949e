{{- if include "raftcoord.hasStore" . }}
{{- $name := include "raftcoord.prefix" . }}
{{- $store := print $name "-backups" -}}
# The hook treats volumes that are older than this object as those of an earlier installation, so it comes first.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $store }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $store }}
rules:
  - {apiGroups: [""], resources: [configmaps], verbs: [get, update], resourceNames: [{{ include "raftcoord.founding" . }}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $store }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $store }}}
subjects: [{kind: ServiceAccount, name: {{ $store }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-backup-scripts
data:
  {{- (.Files.Glob "files/*.py").AsConfig | nindent 2 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $store }}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: {{ $store }}}
  ports: [{name: backups, port: 7701, appProtocol: https}]
---
# The only pod that mounts the backups. The jobs reach it over the network, from any zone.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $store }}
  labels: {app.kubernetes.io/name: {{ $store }}}
spec:
  replicas: {{ if eq .Values.repair "recover" }}0{{ else }}1{{ end }} # a recovery must not wait for a volume that may be lost too
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $store }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $store }}, raftcoord-client: "true"}
      annotations:
        kubectl.kubernetes.io/default-container: store
        checksum/script: {{ .Files.Get "files/backups.py" | sha256sum | quote }}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      serviceAccountName: {{ $store }}
      terminationGracePeriodSeconds: 1 # a job repeats an interrupted transfer
      initContainers:
        - name: found # in this pod, because backups show that there has been a ledger
          {{- include "raftcoord.tool" . | nindent 10 }}
          command: [python, -u, /chart/prepare.py, found]
          env:
            - {name: FOUNDING, value: {{ include "raftcoord.founding" . }}}
            - {name: RAFTCOORD_CREDENTIALS, value: /etc/raftcoord/certs}
            - {name: RAFTCOORD_CONFIG, value: /etc/raftcoord/config/{{ $name }}-0.yaml} # it lists the founders
          volumeMounts:
            - {name: scripts, mountPath: /chart, readOnly: true}
            - {name: config, mountPath: /etc/raftcoord/config, readOnly: true}
            - {name: certs, mountPath: /etc/raftcoord/certs, readOnly: true}
            - {name: backups, mountPath: /var/lib/raftcoord-backups}
      containers:
        - name: store
          {{- include "raftcoord.tool" . | nindent 10 }}
          command: [python, /chart/backups.py, serve]
          env:
            - {name: LISTEN, value: {{ quote .Values.listen }}}
            - {name: KEEP_DAYS, value: {{ quote .Values.backup.keepDays }}}
          ports:
            - {name: backups, containerPort: 7701}
          volumeMounts:
            {{- include "raftcoord.backupMounts" . | nindent 12 }}
            - {name: backups, mountPath: /var/lib/raftcoord-backups}
            - {name: temporary, mountPath: /tmp}
      volumes:
        {{- include "raftcoord.backupVolumes" . | nindent 8 }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ include "raftcoord.backupClaim" . }}}}
        - {name: temporary, emptyDir: {}}
        - {name: config, configMap: {name: {{ $name }}}}
        - {{ include "raftcoord.operatorVolume" . }}
{{- end }}
