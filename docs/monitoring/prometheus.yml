# A Prometheus for the cluster that `raftcoord init --http` writes. Put the http addresses of your nodes here, and
# those of --metrics for participants and the resolver. For a cluster with TLS, use prometheus-tls.yml.
global:
  evaluation_interval: 5s # the default of a minute would not notice a short time without a leader
scrape_configs:
  - job_name: raftcoord
    scrape_interval: 5s
    static_configs:
      - targets: ["127.0.0.1:7601", "127.0.0.1:7602", "127.0.0.1:7603"]
rule_files: [alerts.yml]
