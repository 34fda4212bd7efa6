# Scrapes the nodes of compose.yaml, which mounts monitoring/prometheus/alerts.yml next to this file.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvnode # The KvnodeDown alert selects this job name.
    static_configs:
      - targets: ["n1:9401", "n2:9401", "n3:9401"]
