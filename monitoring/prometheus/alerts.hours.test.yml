# Tests the alerts that take hours to fire, with fewer evaluations. Run: promtool test rules alerts.hours.test.yml
rule_files:
  - alerts.yml

evaluation_interval: 5m

tests:
  - name: a certificate near its end, a damaged row, and backups that have stopped
    interval: 5m
    input_series:
      - series: kvnode_certificate_expires_seconds{instance="a"}
        values: "86400x170"
      - series: kvnode_certificate_warning_seconds{instance="a"}
        values: "2592000x170"
      - series: kvnode_certificate_expires_seconds{instance="b"}  # A one-day certificate with a third of its life left.
        values: "28800x170"
      - series: kvnode_certificate_warning_seconds{instance="b"}
        values: "17280x170"
      - series: kvnode_repairs_total{instance="b"}
        values: "0x6 1x164"
      - series: kvnode_last_backup_timestamp_seconds{instance="a"}
        values: "0x170"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - labels: '{alertname="KvnodeCertificateExpires", instance="a"}'
            value: 1
          - labels: '{alertname="KvnodeRowCorrupt", instance="b"}'
            value: 1
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 14h
        exp_samples:
          - labels: '{alertname="KvnodeCertificateExpires", instance="a"}'
            value: 1
          - labels: '{alertname="KvnodeBackupTooOld"}'
            value: 1

  - name: no backup at all, then one that a node has not heard of, and then a time in the future
    interval: 5m
    input_series:
      - series: kvnode_last_backup_timestamp_seconds{instance="a"}
        values: "0x179 54000x11 900000x12"
      - series: kvnode_last_backup_timestamp_seconds{instance="b"}
        values: "0x204"
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvnodeBackupTooOld", alertstate="firing"})
        eval_time: 14h
        exp_samples:
          - value: 1
      - expr: count(ALERTS{alertname="KvnodeBackupTooOld"})
        eval_time: 15h30m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvnodeBackupTooOld", alertstate="firing"})
        eval_time: 17h
        exp_samples:
          - value: 1

  - name: no continuous backup, then one that stalls
    interval: 1m
    input_series:
      - series: kvnode_last_cut_timestamp_seconds{instance="a"}
        values: "0x19 1200+60x19 2340x40"
    promql_expr_test:
      - expr: count(ALERTS{alertname="KvnodeContinuousBackupStalled"})
        eval_time: 15m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvnodeContinuousBackupStalled"})
        eval_time: 40m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvnodeContinuousBackupStalled", alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - value: 1
