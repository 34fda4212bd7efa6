# An example Prometheus configuration. It scrapes three nodes that are configured with
#
#     [metrics]
#     listen = "127.0.0.1:9401"      # 9402, 9403 on the others
#
# and evaluates the rules in alerts.yml. To validate it, run: promtool check config prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvnode # The KvnodeDown alert selects this job name.
    scrape_timeout: 5s
    static_configs:
      - targets: ["127.0.0.1:9401", "127.0.0.1:9402", "127.0.0.1:9403"]
