# Tests the alerts on synthetic series. Run: promtool test rules alerts.test.yml
rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: a node that cannot be scraped
    interval: 15s
    input_series:
      - series: up{job="kvnode", instance="a"}
        values: "1 1 0x20"
      - series: up{job="kvnode", instance="b"}
        values: "1x30"
    alert_rule_test:
      - eval_time: 1m
        alertname: KvnodeDown
        exp_alerts: []
      - eval_time: 3m
        alertname: KvnodeDown
        exp_alerts:
          - exp_labels: { severity: critical, job: kvnode, instance: a }
            exp_annotations:
              summary: a cannot be scraped
              description: >-
                The process has exited, its host is unreachable, or its event loop is stuck and /metrics
                returns 503. The cluster keeps serving while a majority of each shard's replicas is up. Check
                `kvctl status` and the node's log, then restart the node.
              runbook: docs/operations/alerts.md#a-node-is-down-or-unreachable

  - name: a node that crashes every three minutes, one that was upgraded, one that is left alone
    interval: 1m
    input_series:
      - series: kvnode_incarnation{instance="a"}
        values: "7x10 8 8 8 9 9 9 10 10 10 11 11 11 12 12 12 13 13 13 14 14 14"
      - series: kvnode_incarnation{instance="b"}
        values: "3x10 4x30"
      - series: kvnode_incarnation{instance="c"}
        values: "1x40"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples:
          - labels: '{alertname="KvnodeRestartsOften", instance="a"}'
            value: 1

  - name: a shard that loses its leader, and another that keeps it
    interval: 15s
    input_series:
      - series: kvnode_shard_leader{shard="0", instance="a"}
        values: "1x8 0x12"
      - series: kvnode_shard_leader{shard="0", instance="b"}
        values: "0x20"
      - series: kvnode_shard_leader{shard="1", instance="a"}
        values: "0x20"
      - series: kvnode_shard_leader{shard="1", instance="b"}
        values: "1x20"
    promql_expr_test:
      - expr: count by (alertname, shard) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, shard) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="KvnodeShardWithoutLeader", shard="0"}'
            value: 1

  - name: an outage of five minutes burns the budget fast; comparisons that fail burn nothing
    interval: 1m
    input_series:
      - series: kvnode_requests_total{operation="put", consistency="strong", outcome="OK", instance="a"}
        values: "0+6000x60 360000+3000x20"
      - series: kvnode_requests_total{operation="put", consistency="strong", outcome="NO_LEADER", instance="a"}
        values: "0x60 0+3000x20"
      - series: kvnode_requests_total{operation="put", consistency="strong", outcome="COMPARE_FAILED", instance="a"}
        values: "0+6000x80"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 59m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname="KvnodeErrorBudgetBurnsFast", alertstate="firing"})
        eval_time: 68m
        exp_samples:
          - labels: '{alertname="KvnodeErrorBudgetBurnsFast"}'
            value: 1

  - name: a slow disk, and a busy event loop
    interval: 1m
    input_series:
      - series: kvnode_wal_fsync_duration_seconds_bucket{instance="a", le="0.1"}
        values: "0+10x40"
      - series: kvnode_wal_fsync_duration_seconds_bucket{instance="a", le="0.25"}
        values: "0+1000x40"
      - series: kvnode_wal_fsync_duration_seconds_bucket{instance="a", le="+Inf"}
        values: "0+1000x40"
      - series: kvnode_wal_fsync_duration_seconds_bucket{instance="b", le="0.1"}
        values: "0+1000x40"
      - series: kvnode_wal_fsync_duration_seconds_bucket{instance="b", le="0.25"}
        values: "0+1000x40"
      - series: kvnode_wal_fsync_duration_seconds_bucket{instance="b", le="+Inf"}
        values: "0+1000x40"
      - series: kvnode_event_loop_lag_recent_seconds{instance="b"}
        values: "0.01x20 0.5x20"
      - series: kvnode_degraded{instance="a", cause="disk"}
        values: "0x20 1x20"
      - series: kvnode_degraded{instance="b", cause="network"}
        values: "0x29 1 0x10"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - labels: '{alertname="KvnodeFsyncSlow", instance="a"}'
            value: 1
          - labels: '{alertname="KvnodeDegraded", instance="a"}'
            value: 1
          - labels: '{alertname="KvnodeEventLoopLag", instance="b"}'
            value: 1

  - name: a disk that will be full, one that is, and clocks that disagree
    interval: 5m
    input_series:
      - series: kvnode_disk_free_bytes{instance="a"}
        values: "107374182400-4294967296x24"
      - series: kvnode_disk_free_bytes{instance="b"}
        values: "107374182400x24"
      - series: kvnode_disk_free_bytes{instance="c"}
        values: "1073741824x24"
      - series: kvnode_out_of_space{instance="c"}
        values: "0x12 1x12"
      - series: kvnode_clock_ahead_seconds{instance="b"}
        values: "0x12 0.4x12"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 100m
        exp_samples:
          - labels: '{alertname="KvnodeDiskFillsUp", instance="a"}'
            value: 1
          - labels: '{alertname="KvnodeDiskNearlyFull", instance="c"}'
            value: 1
          - labels: '{alertname="KvnodeOutOfSpace", instance="c"}'
            value: 1
          - labels: '{alertname="KvnodeClockSkew", instance="b"}'
            value: 1

  - name: a store that is nearly full, one that is full, and one with room
    interval: 5m
    input_series:
      - series: kvnode_store_used_bytes{instance="a"}
        values: "85x4"
      - series: kvnode_store_limit_bytes{instance="a"}
        values: "100x4"
      - series: kvnode_store_used_bytes{instance="b"}
        values: "75x4"
      - series: kvnode_store_limit_bytes{instance="b"}
        values: "100x4"
      - series: kvnode_store_full{instance="c"}
        values: "1x4"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="KvnodeStoreNearlyFull", instance="a"}'
            value: 1
          - labels: '{alertname="KvnodeStoreFull", instance="c"}'
            value: 1

  - name: sustained write throttling, but not a burst or another stage
    interval: 1m
    input_series:
      - series: kvnode_request_stage_duration_seconds_sum{instance="a", operation="put", stage="write_throttle"}
        values: "0+600x20"
      - series: kvnode_request_stage_duration_seconds_sum{instance="b", operation="put", stage="write_throttle"}
        values: "0+600x2 1200x17"
      - series: kvnode_request_stage_duration_seconds_sum{instance="b", operation="put", stage="wal_queue"}
        values: "0+600x20"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="KvnodeWritesThrottled", instance="a"}'
            value: 1

  - name: the memory of deletions runs out, and writes stay quarantined until they are discarded
    interval: 1m
    input_series:
      - series: kvnode_tombstone_retention_ratio{instance="a", shard="0"}
        values: "0.49 0.5 1 0 0"
      - series: kvnode_tombstone_retention_ratio{instance="b", shard="0"}
        values: "0x4"
      - series: kvnode_quarantined_writes{instance="a", shard="0"}
        values: "0 0 0 1 0"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="KvnodeTombstoneRetentionHalfUsed"}'
            value: 1
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="KvnodeWritesQuarantined"}'
            value: 1
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
