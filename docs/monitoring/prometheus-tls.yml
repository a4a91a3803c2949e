# A Prometheus for a cluster with TLS, such as those in docs/deploy.
#
# Run `raftcoord certs issue observer:prometheus`. Copy that file and authorities.crt to certs/ next to this file, and let the
# Prometheus user own them. Do not use a .token file as credentials_file: it also contains a certificate, so Prometheus rejects it
# and can show the token in its error.
global:
  evaluation_interval: 5s # the default of a minute would miss a short time without a leader
scrape_configs:
  - job_name: raftcoord
    scrape_interval: 5s
    scheme: https
    tls_config:
      ca_file: certs/authorities.crt
      cert_file: certs/observer.prometheus.pem
      key_file: certs/observer.prometheus.pem
      # Every node certificate has this name, so a target can be any address of a node, such as the IP address of its pod.
      server_name: localhost
    static_configs:
      # The http addresses of the nodes. On Kubernetes: raftcoord-0.raftcoord.NAMESPACE.svc:7601, and so on.
      - targets: ["n1:7601", "n2:7601", "n3:7601"]
      # The --metrics addresses of resolvers and participants, which use plain HTTP.
      - targets: ["resolver:9465"]
        labels: {__scheme__: http}
rule_files: [alerts.yml]
