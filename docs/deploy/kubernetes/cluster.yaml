# The cluster that raftcoord.yaml runs. Its nodes are called like their pods. `kubectl apply -k` makes a ConfigMap of this file.
# Then ./restart lets the nodes read it.
cluster: shop
data_dir: /var/lib/raftcoord

# In a cluster with IPv6 write `listen: "::"`, with the quotes.
#
# Names of the headless service. Programs in other namespaces need the long ones, such as raftcoord-0.raftcoord.NAMESPACE.svc.
nodes:
  - name: raftcoord-0
    peer: raftcoord-0.raftcoord:7401
    client: raftcoord-0.raftcoord:7501
    http: raftcoord-0.raftcoord:7601
    listen: 0.0.0.0
  - name: raftcoord-1
    peer: raftcoord-1.raftcoord:7401
    client: raftcoord-1.raftcoord:7501
    http: raftcoord-1.raftcoord:7601
    listen: 0.0.0.0
  - name: raftcoord-2
    peer: raftcoord-2.raftcoord:7401
    client: raftcoord-2.raftcoord:7501
    http: raftcoord-2.raftcoord:7601
    listen: 0.0.0.0

# Your databases, named like their Django aliases.
# The variables come from the Secret raftcoord-env, which the nodes do not need.
resources:
  - {name: default, url: "postgresql://${PGUSER}:${PGPASSWORD}@${PGHOST}:${PGPORT}/orders"}
  - {name: stock, url: "postgresql://${PGUSER}:${PGPASSWORD}@${PGHOST}:${PGPORT}/stock"}

# `raftcoord certs init` creates this directory next to this file, and ./apply-certs copies its files to the pods.
tls: certs
