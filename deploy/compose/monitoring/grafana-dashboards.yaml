apiVersion: 1
providers:
  - name: kvnode
    type: file
    options:
      path: /etc/grafana/dashboards
