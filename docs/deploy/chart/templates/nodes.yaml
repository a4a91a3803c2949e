{{- $name := include "raftcoord.prefix" $ -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  # Headless: it gives each node a name. The nodes must find each other before any of them can be ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: peer, port: 7401}
    - {name: client, port: 7501}
    - {name: http, port: 7601, appProtocol: https} # a service mesh would infer the protocol from the name
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  annotations: # the hook compares it to detect a restart
    checksum/pod: {{ include "raftcoord.nodePod" . | fromYaml | toJson | sha256sum | quote }}
spec:
  serviceName: {{ $name }}
  replicas: {{ if .Values.repair }}0{{ else }}{{ .Values.replicas }}{{ end }}
  podManagementPolicy: Parallel # no node is ready without the others
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 0} # without it, `kubectl rollout status` does not wait for adopted pods
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template: # nothing here depends on `replicas`, so that scaling restarts no node
    {{- include "raftcoord.nodePod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}

{{- define "raftcoord.nodePod" -}}
{{- $name := include "raftcoord.prefix" . -}}
metadata:
  labels: {app.kubernetes.io/name: {{ $name }}}
  annotations:
    kubectl.kubernetes.io/default-container: node
    checksum/config: {{ include "raftcoord.config" (list . 3) | sha256sum }}
spec:
  {{- include "raftcoord.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  affinity:
    {{- $affinity := .Values.affinity | default dict }}
    {{- with $affinity }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- if not (hasKey $affinity "podAntiAffinity") }}
    podAntiAffinity: # two nodes on one machine would be lost together
      {{- if eq (.Values.podAntiAffinityPreset | default "hard") "soft" }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {app.kubernetes.io/name: {{ $name }}}
      {{- else }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
      {{- end }}
    {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {app.kubernetes.io/name: {{ $name }}}
  containers:
    - name: node
      {{- include "raftcoord.container" . | nindent 6 }}
      command:
        - sh
        - -ec
        - |
          until [ -e "$RAFTCOORD_CREDENTIALS" ]; do echo "waiting for the certificate of $NODE"; sleep 1; done
          exec raftcoord node run "$NODE" --no-founding
      env:
        - name: NODE
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: RAFTCOORD_CREDENTIALS # for read-only commands in this pod, such as `raftcoord status`
          value: /etc/raftcoord/certs/node.$(NODE)
      ports:
        - {name: peer, containerPort: 7401}
        - {name: client, containerPort: 7501}
        - {name: http, containerPort: 7601}
      startupProbe: # a node reads its ledger before it responds, which may take an hour here
        httpGet: {path: /livez, port: http, scheme: HTTPS}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 720
      livenessProbe: # not /readyz: without a majority no node is ready, and a restart would not help
        httpGet: {path: /livez, port: http, scheme: HTTPS}
        timeoutSeconds: 5
      readinessProbe: # the node has a leader and has caught up
        httpGet: {path: /readyz, port: http, scheme: HTTPS}
        periodSeconds: 2
        timeoutSeconds: 5
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/raftcoord}
        - {name: temporary, mountPath: /tmp}
        - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPathExpr: $(NODE).yaml, readOnly: true}
        - {name: certs, mountPath: /etc/raftcoord/certs}
    - name: copy-key
      {{- include "raftcoord.container" . | nindent 6 }}
      command: [sh, -c, {{ .Files.Get "files/copy-key.sh" | toJson }}]
      env:
        - name: NODE
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
      resources:
        requests: {cpu: 5m, memory: 8Mi}
        limits: {memory: 32Mi}
      volumeMounts:
        - {name: keys, mountPath: /secrets, readOnly: true}
        - {name: certs, mountPath: /etc/raftcoord/certs}
  volumes:
    - {name: temporary, emptyDir: {}}
    - {name: config, configMap: {name: {{ $name }}}}
    - {name: certs, emptyDir: {medium: Memory, sizeLimit: 16Mi}}
    - name: keys
      projected:
        defaultMode: 288 # 0440
        sources:
          {{- range $number := until 7 }}
          - secret:
              name: {{ $name }}-tls-node-{{ $number }}
              optional: true
              items:
                {{- range list "tls.crt" "tls.key" "ca.crt" "revoked" "tokens" }}
                - {key: {{ . }}, path: {{ $name }}-{{ $number }}/{{ . }}}
                {{- end }}
          {{- end }}
{{- end }}
