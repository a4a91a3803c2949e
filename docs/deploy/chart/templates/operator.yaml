{{- $name := print (include "raftcoord.prefix" $) "-operator" -}}
# A pod for an operator's commands, because the node names resolve only inside Kubernetes.
# Anyone who can exec into it can change the cluster. The audit log shows the name `kubernetes`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}, raftcoord-client: "true"}
    spec:
      {{- include "raftcoord.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1 # as process 1, sleep ignores SIGTERM
      containers:
        - name: operator
          {{- include "raftcoord.tool" . | nindent 10 }}
          command: [sleep, infinity]
          envFrom:
            - secretRef: {name: {{ include "raftcoord.prefix" $ }}-env, optional: true}
          env:
            - {name: RAFTCOORD_CREDENTIALS, value: /etc/raftcoord/certs}
            - {name: RAFTCOORD_CONFIG, value: /etc/raftcoord/config/cluster.yaml}
            - {name: LOGNAME, value: kubernetes} # `txn record` needs a name, and the user has none
          volumeMounts:
            - {name: temporary, mountPath: /tmp}
            - {name: config, mountPath: /etc/raftcoord/config, readOnly: true} # without subPath, it receives updates
            - {name: certs, mountPath: /etc/raftcoord/certs, readOnly: true}
      volumes:
        - {name: temporary, emptyDir: {}}
        - {name: config, configMap: {name: {{ include "raftcoord.prefix" $ }}}}
        - {{ include "raftcoord.operatorVolume" . }}
