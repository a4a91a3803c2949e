# Limits the connections to the nodes and the resolver. It has no effect unless your network plugin enforces policies.
# Give each pod that uses raftcoord the label raftcoord-client: "true". Pods in other namespaces also need a namespaceSelector.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftcoord
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftcoord}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: raftcoord}
      ports: [{port: 7401}, {port: 7501}, {port: 7601}]
    - from:
        - podSelector:
            matchLabels: {raftcoord-client: "true"}
      ports: [{port: 7501}, {port: 7601}]
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring} # the namespace of Prometheus
      ports: [{port: 7601}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftcoord-resolver
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftcoord-resolver}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: 9465}]
