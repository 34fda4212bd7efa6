# Alerts for a kvnode cluster. What each metric means: docs/metrics.md. The bounds suit nodes in one data centre with SSDs and the
# default configuration; critical ones deserve a page, warnings a look in the morning.
#
# Check: promtool check rules alerts.yml; and what they do: promtool test rules alerts.test.yml
groups:
  - name: kvnode-ratios
    rules:
      # The share of requests that failed for want of the cluster. Comparisons that failed, lost races and wrong requests are
      # answers, and no failures.
      - record: kvnode:request_errors:ratio_rate5m
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[5m]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn"}[5m]))
      - record: kvnode:request_errors:ratio_rate30m
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[30m]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn"}[30m]))
      - record: kvnode:request_errors:ratio_rate1h
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[1h]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn"}[1h]))
      - record: kvnode:request_errors:ratio_rate6h
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[6h]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|range|txn"}[6h]))

  - name: kvnode
    rules:
      - alert: KvnodeDown
        expr: up{job="kvnode"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: >-
            The process has ended, its machine is away, or its event loop does not answer (/metrics says 503 then). The others
            serve as long as a majority of each shard is up. Look at kvctl status and the node's log; start it again.
          runbook: docs/operations.md#a-node-is-down-or-failed-in-others-eyes

      - alert: KvnodeRestartsOften
        expr: delta(kvnode_incarnation[30m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} was started {{ $value | humanize }} times in half an hour"
          description: >-
            It crashes, or its watchdog finds it stuck, and it is started again; or somebody restarts it. A unit that fails six
            times in ten minutes stays down by itself, a slower loop only shows here. The journal has what each life ended with.
          runbook: docs/operations.md#a-node-was-started-often

      - alert: KvnodePeerFailed
        expr: max by (peer) (kvnode_peer_state{state="FAILED"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} is FAILED in the eyes of another node"
          description: >-
            kvctl events says who found out, when and why. If only some nodes see it so, a link is broken and not the node:
            compare kvctl liveness at each of them.
          runbook: docs/operations.md#a-node-is-down-or-failed-in-others-eyes

      - alert: KvnodeShardWithoutLeader
        expr: sum by (shard) (kvnode_shard_leader) < 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "shard {{ $labels.shard }} has no leader"
          description: >-
            Strong requests to it fail with NO_LEADER. An election takes about a second: after this long a majority of its
            replicas is not up, or cannot reach each other. kvctl topology names the replicas, kvctl status which of them answer.
          runbook: docs/operations.md#a-shard-has-no-leader-or-changes-it-often

      - alert: KvnodeElectionsOften
        expr: sum by (shard) (increase(kvnode_elections_won_total[15m])) > 4
        labels: { severity: warning }
        annotations:
          summary: "shard {{ $labels.shard }} changed its leader {{ $value | humanize }} times in 15 minutes"
          description: >-
            Each costs its writers a second or two. kvctl availability names the causes: leaders whose event loop or disk
            stalls (see KvnodeEventLoopLag, KvnodeFsyncSlow), or a link that comes and goes.
          runbook: docs/operations.md#a-shard-has-no-leader-or-changes-it-often

      - alert: KvnodeErrorBudgetBurnsFast
        expr: kvnode:request_errors:ratio_rate5m > 14.4 * 0.001 and kvnode:request_errors:ratio_rate1h > 14.4 * 0.001
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail"
          description: >-
            At this rate the errors that 99.9 % permits for 30 days are used up in two days. kvctl stats --duration 10 shows which
            node and which outcome; kvctl trace list the requests themselves.
          runbook: docs/latency.md

      - alert: KvnodeErrorBudgetBurns
        expr: kvnode:request_errors:ratio_rate30m > 6 * 0.001 and kvnode:request_errors:ratio_rate6h > 6 * 0.001
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail, for hours"
          description: >-
            At this rate the errors that 99.9 % permits for 30 days are used up in five days. By outcome:
            sum by (outcome) (rate(kvnode_requests_total[30m])).
          runbook: docs/latency.md

      - alert: KvnodeWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (le)
          (rate(kvnode_request_duration_seconds_bucket{operation=~"put|delete",consistency="strong"}[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the 99th percentile of strong writes is {{ $value | humanizeDuration }}"
          description: >-
            kvctl latency shows in which stage the time goes, kvctl trace explain why the slowest were slow. Usual causes: a
            disk (KvnodeFsyncSlow), a busy event loop (KvnodeEventLoopLag), locks of long transactions.
          runbook: docs/latency.md

      - alert: KvnodeReadsSlow
        expr: >-
          histogram_quantile(0.99, sum by (le)
          (rate(kvnode_request_duration_seconds_bucket{operation="get",consistency="strong"}[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the 99th percentile of strong reads is {{ $value | humanizeDuration }}"
          description: >-
            A strong read waits for a heartbeat round to a majority, and for transactions that have locked its key; kvctl latency
            shows which (read_index, lock_wait).
          runbook: docs/latency.md

      - alert: KvnodeFsyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(kvnode_wal_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the 99th percentile of fsync is {{ $value | humanizeDuration }}"
          description: >-
            Every strong write waits for the fsync of its leader and of one more replica. What else writes to this disk? Is it
            about to fail (SMART, the kernel's log)? kvctl transfer-leader moves leaderships away meanwhile.
          runbook: docs/latency.md

      - alert: KvnodeDiskStalled
        expr: max_over_time(kvnode_wal_wait_seconds[1m]) > 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: a write of the log has been waiting for {{ $value | humanizeDuration }}"
          description: >-
            The disk hangs. The node gives its leaderships up by itself and takes part again when the disk moves. See the
            kernel's log; if it lasts, stop the node and replace the disk.
          runbook: docs/operations.md#a-disk-hangs-fills-up-or-is-full

      - alert: KvnodeDiskNearlyFull
        expr: kvnode_disk_free_bytes < 2 * 1024 ^ 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left"
          description: >-
            When nothing is left, writes are refused. Free space, enlarge the disk or storage.quota_bytes, or delete keys.
          runbook: docs/operations.md#a-disk-hangs-fills-up-or-is-full

      - alert: KvnodeDiskFillsUp
        expr: predict_linear(kvnode_disk_free_bytes[1h], 6 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: at this rate the disk is full within six hours"
          description: >-
            kvnode_wal_size_bytes and kvnode_store_size_bytes say whether it is this node that grows. A log that grows waits for
            flushes, or for a follower that lags; a store, for keys to be deleted.
          runbook: docs/operations.md#a-disk-hangs-fills-up-or-is-full

      - alert: KvnodeStoreNearlyFull
        expr: kvnode_store_used_bytes / kvnode_store_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the store uses {{ $value | humanizePercentage }} of its limit"
          description: >-
            At the limit, writes that add data are rejected. Delete keys, or give the node more space.
          runbook: docs/operations.md#the-store-is-full

      - alert: KvnodeStoreFull
        expr: kvnode_store_full == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is full and rejects writes that add data"
          description: >-
            Reads, deletes and expiry still work. Delete keys, or give the node more space; writes resume by themselves.
          runbook: docs/operations.md#the-store-is-full

      - alert: KvnodeOutOfSpace
        expr: kvnode_out_of_space == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no disk space left and refuses writes"
          description: >-
            Reads go on, and writes by itself once there is space: free some on the data directory's file system, or raise
            storage.quota_bytes.
          runbook: docs/operations.md#a-disk-hangs-fills-up-or-is-full

      - alert: KvnodeFollowerLags
        expr: max by (instance, peer) (kvnode_replication_lag_entries) > 4096
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} is {{ $value | humanize }} log entries behind"
          description: >-
            It is slow or away; behind replication.entries_retained entries it needs a snapshot. As long as it lags, a majority
            has one node less to spare. Look at its disk, its event loop and its network.
          runbook: docs/operations.md#a-follower-is-behind

      - alert: KvnodeReplicaStale
        expr: max by (instance) (kvnode_shard_staleness_seconds) > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} may be {{ $value | humanizeDuration }} behind"
          description: >-
            Bounded reads there are passed on to leaders, eventual ones see old values. It does not hear a leader, or applies
            more slowly than is written (kvnode_shard_apply_lag_entries).
          runbook: docs/operations.md#a-follower-is-behind

      - alert: KvnodeQueueNearlyFull
        expr: kvnode_queue_fill_ratio > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: queue {{ $labels.queue }} is {{ $value | humanizePercentage }} full"
          description: >-
            Beyond that, requests are refused as OVERLOADED. More load than the cluster takes, or something it waits for: a
            majority (proposals, reads, eventual), a leader (leader, forwards), long transactions (locks, transactions).
          runbook: docs/operations.md#a-queue-is-nearly-full

      - alert: KvnodeTransactionStuck
        expr: kvnode_transaction_oldest_seconds > 30
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a transaction has held locks for {{ $value | humanizeDuration }}"
          description: >-
            Its anchor cannot be asked: is that shard without a leader? kvctl txn list names it, kvctl txn resolve ends it as
            its anchor says.
          runbook: docs/operations.md#a-transaction-is-stuck

      - alert: KvnodeEventLoopLag
        expr: kvnode_event_loop_lag_recent_seconds > 0.3
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: its event loop was late by {{ $value | humanizeDuration }}"
          description: >-
            Everything in the node waits so long now and then; from 0.6 s on, others suspect it. Is its processor shared, does it
            swap, are its values or ranges very large? kvnode_gc_pause_seconds shows Python's own part.
          runbook: docs/latency.md

      - alert: KvnodeClockSkew
        expr: kvnode_clock_ahead_seconds > 0.25 or increase(kvnode_clock_rejected_total[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the cluster's clocks disagree"
          description: >-
            Somebody's clock is ahead of this machine's. Eventual writes may be ordered wrongly by so much; above
            clock.skew_ms_max messages' stamps are refused. Check NTP on every node: the one for which this alert does not
            fire is the one that is ahead.
          runbook: docs/operations.md#the-clocks-disagree

      - alert: KvnodeWireRefuses
        expr: sum by (instance, limit) (increase(kvnode_grpc_rejected_total[10m])) > 10
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanize }} calls or connections ran into the limit {{ $labels.limit }}"
          description: >-
            A client that floods, is too slow, or sends too much. The node's log names it ("closed the connection from ...").
          runbook: docs/operations.md#a-limit-of-the-transport-refuses

      - alert: KvnodeCertificateExpires
        expr: kvnode_certificate_expires_seconds < kvnode_certificate_warning_seconds
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.kind }} {{ $labels.user }} ends in {{ $value | humanizeDuration }}"
          description: >-
            From then on its holder is refused. Renew a certificate by `kvctl cert renew`, an authority by `kvctl cert rotate`, a
            token by `kvctl token new`.
          runbook: docs/operations.md#a-certificate-ends

      - alert: KvnodeRowDamaged
        expr: kvnode_corrupt_shards > 0 or increase(kvnode_repairs_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a stored row has failed its checksum"
          description: >-
            The node repairs the shard from another replica by itself, but its disk or its memory has changed data. Check both.
          runbook: docs/operations.md#a-stored-row-is-damaged

      - alert: KvnodeBackupTooOld
        expr: count(kvnode_node_info) unless on () (time() - max(kvctl_backup_last_success_timestamp_seconds) < 13 * 3600)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: No good backup is known that is younger than 13 hours
          description: >-
            Two runs of kvnode-backup.service have failed or not taken place, or node_exporter does not show its backup.prom.
          runbook: docs/operations.md#back-up
