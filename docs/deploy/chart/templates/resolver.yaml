{{- if .Values.databases }}
{{- $name := print (include "raftcoord.prefix" $) "-resolver" -}}
# The resolver finishes the branches that crashed programs leave prepared. With two, one machine can fail.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}, raftcoord-client: "true"}
      annotations:
        checksum/config: {{ include "raftcoord.config" (list . .Values.replicas) | sha256sum }}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
      containers:
        - name: resolver
          {{- include "raftcoord.tool" . | nindent 10 }}
          args: [resolver, run, --metrics, "{{ .Values.listen | replace "::" "[::]" }}:9465"]
          ports:
            - {name: metrics, containerPort: 9465} # plain HTTP, without credentials
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          envFrom:
            - secretRef: {name: {{ include "raftcoord.prefix" $ }}-env, optional: true}
          volumeMounts:
            - {name: temporary, mountPath: /tmp}
            - {name: config, mountPath: /etc/raftcoord/cluster.yaml, subPath: cluster.yaml, readOnly: true}
            {{- range $number, $each := .Values.databases }}
            - {name: certs-{{ $number }}, mountPath: /etc/raftcoord/certs/resolver.{{ .name }}, readOnly: true}
            {{- end }}
      volumes:
        - {name: temporary, emptyDir: {}}
        - {name: config, configMap: {name: {{ include "raftcoord.prefix" $ }}}}
        {{- range $number, $each := .Values.databases }}
        - name: certs-{{ $number }}
          secret: {secretName: {{ include "raftcoord.secret" (list $ (print "resolver-" .name)) }}, defaultMode: 288}
        {{- end }}
{{- end }}
