# The chart's values for the example shop.
cluster: shop
clients: [shop]

# The databases, named like their Django aliases. The variables come from the Secret raftcoord-env.
databases:
  - {name: default, url: "postgresql://${PGUSER}:${PGPASSWORD}@${PGHOST}:${PGPORT}/orders"}
  - {name: stock, url: "postgresql://${PGUSER}:${PGPASSWORD}@${PGHOST}:${PGPORT}/stock"}
