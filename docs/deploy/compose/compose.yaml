# Three nodes with TLS, the resolver and a worker on one machine. docs/operations/deploy.md has the steps.
#
# To change credentials, run `raftcoord certs` through the service `certs`, and make the nodes reload:
#
#   docker compose run --rm certs revoke client:shop
#   for node in n1 n2 n3; do docker compose exec $node sh -c 'kill -HUP 1'; done
#
# To get a file, such as a token for the dashboard: docker compose cp certs:/etc/raftcoord/certs/FILE .
# `docker compose down --volumes` deletes the ledger and the authority.
name: raftcoord

x-config: &config ./cluster.yaml:/etc/raftcoord/cluster.yaml:ro

x-service: &service
  image: &image raftcoord:0.3.0
  user: "10001:10001"
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    certs: {condition: service_completed_successfully}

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
      - node-certs:/roles/node
      - resolver-certs:/roles/resolver
      - client-certs:/roles/client
      - operator-certs:/roles/operator

  n1:
    <<: *service
    command: [node, run, n1]
    volumes: [*config, "node-certs:/etc/raftcoord/certs:ro", "n1:/var/lib/raftcoord"]
    ports: ["127.0.0.1:7601:7601"] # the dashboard

  n2:
    <<: *service
    command: [node, run, n2]
    volumes: [*config, "node-certs:/etc/raftcoord/certs:ro", "n2:/var/lib/raftcoord"]

  n3:
    <<: *service
    command: [node, run, n3]
    volumes: [*config, "node-certs:/etc/raftcoord/certs:ro", "n3:/var/lib/raftcoord"]

  resolver:
    <<: *service
    command: [resolver, run, --metrics, "0.0.0.0:9465"]
    env_file: [raftcoord.env]
    volumes: [*config, "resolver-certs:/etc/raftcoord/certs:ro"]

  # Runs undos and tasks, and sends the messages in the outbox. Replace the image, the module and the topic.
  # Your application's other services need the same user, environment and volumes.
  worker:
    <<: *service
    profiles: [worker]
    image: shop
    entrypoint: [raftcoord]
    # With $$, raftcoord expands the variable itself, so a password does not appear in the process list.
    command: [worker, shop.payments, --to, "orders=$${ORDERS_TARGET}"]
    env_file: [raftcoord.env]
    environment:
      RAFTCOORD_CONFIG: /etc/raftcoord/cluster.yaml
      RAFTCOORD_CREDENTIALS: /etc/raftcoord/certs/client.worker.pem
    volumes: [*config, "client-certs:/etc/raftcoord/certs:ro"]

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
  node-certs:
  resolver-certs:
  client-certs:
  operator-certs:
