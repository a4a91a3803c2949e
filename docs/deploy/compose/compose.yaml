# Three nodes with TLS, the resolver and the example shop on one machine. docs/operations/containers.md has the steps.
#
# To change credentials, run `raftcoord certs` through the service `certs`. The nodes read the changed files within seconds:
#
#   docker compose run --rm certs revoke client:shop
#
# To get a file, such as a token for the dashboard: docker compose cp certs:/etc/raftcoord/certs/FILE .
#
# The nodes create a ledger only in a new installation. If all three have lost their volumes, restore the newest backup:
#
#   docker compose stop n1 n2 n3
#   docker compose run --rm restore
#   docker compose up -d
#   docker compose run --rm operator node add n2
#   docker compose run --rm operator node add n3
#
# `docker compose down --volumes` deletes the ledger, its backups and the authority.
name: raftcoord

x-config: &config ./cluster.yaml:/etc/raftcoord/cluster.yaml:ro

x-service: &service
  image: &image raftcoord:0.14.0
  user: "10001:10001"
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    certs: {condition: service_completed_successfully}

x-shop: &shop
  <<: *service
  image: shop
  env_file: [raftcoord.env]
  environment:
    RAFTCOORD_URL: raftcoord://n1,n2,n3
    RAFTCOORD_CREDENTIALS: /etc/raftcoord/certs/client.shop.pem
    HOME: /tmp # gunicorn writes there
  volumes: ["shop-certs:/etc/raftcoord/certs:ro"]
  depends_on:
    found: {condition: service_completed_successfully}

services:
  # Issues the missing certificates and exits. They are in volumes, because user 10001 cannot read your private files.
  certs:
    image: *image
    user: "0:0"
    network_mode: none
    entrypoint: [sh, /certs.sh]
    command: [init]
    volumes:
      - *config
      - ./certs.sh:/certs.sh:ro
      - authority:/etc/raftcoord/certs
      - founding:/var/lib/raftcoord
      - n1-certs:/roles/node.n1
      - n2-certs:/roles/node.n2
      - n3-certs:/roles/node.n3
      - resolver-certs:/roles/resolver
      - shop-certs:/roles/client.shop
      - operator-certs:/roles/operator

  n1:
    <<: *service
    command: [node, run, n1, --no-founding]
    volumes: [*config, "n1-certs:/etc/raftcoord/certs:ro", "n1:/var/lib/raftcoord"]
    ports: ["127.0.0.1:7601:7601"] # the dashboard

  n2:
    <<: *service
    command: [node, run, n2, --no-founding]
    volumes: [*config, "n2-certs:/etc/raftcoord/certs:ro", "n2:/var/lib/raftcoord"]

  n3:
    <<: *service
    command: [node, run, n3, --no-founding]
    volumes: [*config, "n3-certs:/etc/raftcoord/certs:ro", "n3:/var/lib/raftcoord"]

  # Creates the ledger once, if `certs` has created a new authority and there are no backups.
  found:
    <<: *service
    restart: "no"
    depends_on: [n1, n2, n3]
    entrypoint: [sh, -ec]
    command:
      - |
        [ -e /var/lib/raftcoord/pending ] || exit 0
        backups=$$(ls -I lost+found /var/lib/raftcoord-backups)
        [ -n "$$backups" ] || raftcoord found
        rm /var/lib/raftcoord/pending
        sync /var/lib/raftcoord
    volumes:
      - *config
      - operator-certs:/etc/raftcoord/certs:ro
      - founding:/var/lib/raftcoord
      - backups:/var/lib/raftcoord-backups:ro

  resolver:
    <<: *service
    command: [resolver, run, --metrics, "0.0.0.0:9465"]
    env_file: [raftcoord.env]
    volumes: [*config, "resolver-certs:/etc/raftcoord/certs:ro"]
    depends_on:
      found: {condition: service_completed_successfully}

  web:
    <<: *shop
    command: [gunicorn, shop.wsgi, --bind, "0.0.0.0:8000", --threads, "8"]
    ports: ["127.0.0.1:8000:8000"]

  # Runs undos and tasks, even while the web process is down. Without Django, the command is `raftcoord worker MODULE`.
  worker:
    <<: *shop
    command: [python, manage.py, raftcoord_worker]

  # Backs up the ledger, and deletes its backups that are two days old. Run it from cron: docker compose run --rm backup
  backup:
    <<: *service
    profiles: [backup]
    restart: "no"
    depends_on: {}
    network_mode: none
    command: [backup, /var/lib/raftcoord-backups, --keep-days, "2"]
    volumes: [*config, "n1:/var/lib/raftcoord", "backups:/var/lib/raftcoord-backups"]

  # Restores the newest backup to n1. It needs the network to check that the nodes are stopped.
  restore:
    <<: *service
    profiles: [restore]
    restart: "no"
    depends_on: {}
    entrypoint: [raftcoord, restore, --ahead, "5"] # all clients have this machine's clock
    command: [/var/lib/raftcoord-backups]
    volumes: [*config, "n1:/var/lib/raftcoord", "backups:/var/lib/raftcoord-backups:ro"]

  # For commands: docker compose run --rm operator status
  operator:
    <<: *service
    profiles: [operator]
    restart: "no"
    depends_on: {}
    command: [status]
    env_file: [raftcoord.env]
    volumes: [*config, "operator-certs:/etc/raftcoord/certs:ro"]

volumes:
  n1:
  n2:
  n3:
  authority:
  founding:
  backups:
  n1-certs:
  n2-certs:
  n3-certs:
  resolver-certs:
  shop-certs:
  operator-certs:
