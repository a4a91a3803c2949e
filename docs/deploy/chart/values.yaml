# docs/operations/containers.md has the procedures.
#
# If an installation fails, correct the values and repeat it. Then delete any node's pod that still has the old values.
# If an upgraded node does not start, upgrade again with corrected values.
# To roll back, choose a revision from `helm history`, because the previous one may be one that the chart refused.
# If the chart refuses a rollback and Helm then blocks upgrades, roll back to the revision that is deployed.
# With Argo CD or `helm template`, set backup.store=true, because the chart cannot look up what is installed.
# With `kubectl apply`, delete job/PREFIX-prepare before each change, because Kubernetes cannot update a job's pod.
enabled: true # for a parent chart's `condition: raftcoord.enabled`
# Names begin with the release's name. That PREFIX has at most 30 characters, and cannot change.
nameOverride: "" # makes it RELEASE-NAME; a new subchart needs one, so that its names differ from its parent's
fullnameOverride: "" # replaces it

image:
  repository: raftcoord # built from docs/deploy/Containerfile
  tag: "" # the default is the chart's version
  pullSecrets: [] # names of Secrets

cluster: raftcoord # the name in the ledger and in the certificates; it cannot change
replicas: 3
founders: 3 # the number of nodes that created the ledger; later ones need `raftcoord node add`
found: true # a new installation creates the ledger, once

clients: [app] # each gets the Secret PREFIX-tls-client-NAME
participants: [] # each gets the Secret PREFIX-tls-participant-NAME
databases: [] # `resources` of cluster.yaml, for the resolver; ${VARIABLES} come from the Secret PREFIX-env
settings: {} # other settings of cluster.yaml, such as retention_hours
listen: 0.0.0.0 # "::" for IPv6

storage: {size: 20Gi, className: ""} # a block device or a local disk, because nodes refuse NFS; it cannot change
resources:
  requests: {cpu: 500m, memory: 256Mi}
  limits: {memory: 1Gi}
nodeSelector: {}
tolerations: []
podAntiAffinityPreset: hard # each node needs its own machine; `soft` allows a trial on one
affinity: {} # for the nodes; a podAntiAffinity replaces the preset
podSecurityContext:
  enabled: true # false omits the three ids, for a cluster that assigns them, such as OpenShift
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
skipCheck: "" # the code that a refusal prints; it permits only that change

tls:
  generation: 1 # raise it to renew all certificates
  revoke: [] # such as client:reports; a name that is still in use keeps its current certificate
  # A cert-manager issuer that replaces the chart's authority, such as {kind: Issuer, name: ca}.
  # It must provide ca.crt. The chart does not revoke its certificates.
  issuerRef: {}

# The backup pod needs its Role and certificate, and connections to DNS, the nodes and the Kubernetes API server.
# The backup and restore jobs need DNS, port 7701 of that pod, and temporary disk space of twice the ledger's size.
# To back up now: kubectl create job backup-1 --from=cronjob/PREFIX-backup
backup:
  # true: one pod holds the backups, for nodes in any zone. It also creates the ledger.
  # false: the jobs mount the backups' claim, and you run `raftcoord found` in a new installation.
  # auto: Helm keeps what is installed. If it finds nothing, this is true unless you set found=false or existingClaim.
  store: auto
  schedule: "17 * * * *"
  keepDays: 2
  size: 50Gi # two days of hourly backups can take seven times the ledger's size
  className: "" # the default is storage.className; it cannot change
  accessModes: [ReadWriteOnce] # [ReadWriteMany] to mount it on other machines too; it cannot change
  existingClaim: ""

# `restore` or `recover` stops all nodes, and runs that command on one node's volume.
# A recovery of five nodes can need more steps:
# - If two nodes still have their volumes, continue from the one with the higher `applied` value in `raftcoord status`.
#   Check in the job's log that the recovery has succeeded. Then delete the other node's volume claim before you clear
#   `repair`, so that it does not return with its old data.
# - If you continue from node 3 or 4, the first three nodes do not have its address. Also set founders=5, and restart
#   the other pods before `raftcoord node add`.
repair: ""
repairNode: 0
repairOptions: [] # such as --ahead=5

prometheus:
  namespace: monitoring # the network policy admits it
  podMonitor: false
  rules: "" # --set-file prometheus.rules=docs/monitoring/alerts.yml
  labels: {} # those that your Prometheus selects
