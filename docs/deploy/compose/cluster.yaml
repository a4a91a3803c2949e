# The cluster that compose.yaml runs. The host names are those of its services.
cluster: shop
data_dir: /var/lib/raftcoord
tls: certs

nodes:
  - {name: n1, peer: "n1:7401", client: "n1:7501", http: "n1:7601", listen: 0.0.0.0}
  - {name: n2, peer: "n2:7401", client: "n2:7501", http: "n2:7601", listen: 0.0.0.0}
  - {name: n3, peer: "n3:7401", client: "n3:7501", http: "n3:7601", listen: 0.0.0.0}

# Your databases, named like their Django aliases.
# The variables come from raftcoord.env.
resources:
  - {name: default, url: "postgresql://${PGUSER}:${PGPASSWORD}@${PGHOST}:${PGPORT}/orders"}
  - {name: stock, url: "postgresql://${PGUSER}:${PGPASSWORD}@${PGHOST}:${PGPORT}/stock"}
