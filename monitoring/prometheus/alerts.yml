# Prometheus alerts for a kvnode cluster. The metrics are described in docs/metrics.md. The thresholds suit
# nodes in one data center with SSDs and the default configuration. Critical alerts should page an operator,
# and warnings can wait for working hours.
#
# To validate the rules, run `promtool check rules alerts.yml` and `promtool test rules *.test.yml`.
groups:
  - name: kvnode-ratios
    rules:
      # The share of requests that failed because of the cluster. Failed comparisons, conflicts and invalid
      # requests do not count as errors.
      - record: kvnode:request_errors:ratio_rate5m
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[5m]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream"}[5m]))
      - record: kvnode:request_errors:ratio_rate30m
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[30m]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream"}[30m]))
      - record: kvnode:request_errors:ratio_rate1h
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[1h]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream"}[1h]))
      - record: kvnode:request_errors:ratio_rate6h
        expr: >-
          sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream",outcome=~"CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"}[6h]))
          / sum(rate(kvnode_requests_total{operation=~"put|get|delete|deleteprefix|increment|range|txn|operation|grant|renew|revoke|leases|etcd_range|etcd_put|etcd_deleterange|etcd_txn|etcd_rangestream"}[6h]))

  - name: kvnode
    rules:
      - alert: KvnodeDown
        expr: up{job="kvnode"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: >-
            The process has exited, its host is unreachable, or its event loop is stuck and /metrics returns
            503. The cluster keeps serving while a majority of each shard's replicas is up. Check `kvctl
            status` and the node's log, then restart the node.
          runbook: docs/operations/alerts.md#a-node-is-down-or-unreachable

      - alert: KvnodeRestartsOften
        expr: delta(kvnode_incarnation[30m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value | humanize }} times in 30 minutes"
          description: >-
            The node is crashing, being killed by its watchdog, or being restarted manually. systemd stops
            restarting a unit that fails six times in ten minutes, but only this alert detects a slower crash
            loop. Check the journal for the reason of each exit.
          runbook: docs/operations/alerts.md#a-node-restarts-often

      - alert: KvnodePeerFailed
        expr: max by (peer) (kvnode_peer_state{state="FAILED"}) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} is reported as FAILED by another node"
          description: >-
            Run `kvctl events` to see which node detected the failure, when and why. If only some nodes report
            it, a network link is down and the node itself may be healthy. Compare kvnode_peer_state across
            the nodes.
          runbook: docs/operations/alerts.md#a-node-is-down-or-unreachable

      - alert: KvnodeShardWithoutLeader
        expr: sum by (shard) (kvnode_shard_leader) < 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "shard {{ $labels.shard }} has no leader"
          description: >-
            Strong requests to this shard fail with NO_LEADER. An election takes about a second, so a majority
            of the replicas is probably down or partitioned. Run `kvctl topology` to list the replicas and
            `kvctl status` to see which of them respond.
          runbook: docs/operations/alerts.md#a-shard-has-no-leader-or-frequent-elections

      - alert: KvnodeElectionsOften
        expr: sum by (shard) (increase(kvnode_elections_won_total[15m])) > 4
        labels: { severity: warning }
        annotations:
          summary: "shard {{ $labels.shard }} changed leader {{ $value | humanize }} times in 15 minutes"
          description: >-
            Each election blocks the shard's writes for a second or two. Run `kvctl availability` to see the
            causes. Common ones are a flapping network link and a leader whose event loop or disk stalls (see
            KvnodeEventLoopLag and KvnodeFsyncSlow).
          runbook: docs/operations/alerts.md#a-shard-has-no-leader-or-frequent-elections

      - alert: KvnodeErrorBudgetBurnsFast
        expr: kvnode:request_errors:ratio_rate5m > 14.4 * 0.001 and kvnode:request_errors:ratio_rate1h > 14.4 * 0.001
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests are failing"
          description: >-
            At this rate, the 30-day error budget of a 99.9 % objective is used up in two days. Run `kvctl
            stats --duration 10` to see the errors by node and outcome, and `kvctl trace list` to see
            individual requests.
          runbook: docs/latency.md

      - alert: KvnodeErrorBudgetBurns
        expr: kvnode:request_errors:ratio_rate30m > 6 * 0.001 and kvnode:request_errors:ratio_rate6h > 6 * 0.001
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests have been failing for hours"
          description: >-
            At this rate, the 30-day error budget of a 99.9 % objective is used up in five days. To see the
            errors by outcome, query sum by (outcome) (rate(kvnode_requests_total[30m])).
          runbook: docs/latency.md

      - alert: KvnodeWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (le)
          (rate(kvnode_request_duration_seconds_bucket{operation=~"put|delete|increment|grant|revoke|etcd_put|etcd_deleterange|etcd_txn",consistency="strong"}[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the p99 latency of strong writes is {{ $value | humanizeDuration }}"
          description: >-
            Run `kvctl latency` to find the slow stage and `kvctl trace explain` to analyze the slowest
            requests. Common causes are a slow disk (KvnodeFsyncSlow, KvnodeWritesThrottled), a busy event
            loop (KvnodeEventLoopLag) and locks held by long transactions.
          runbook: docs/latency.md

      # The seconds waited per second are the average number of writes that are waiting.
      - alert: KvnodeWritesThrottled
        expr: >-
          sum by (instance) (rate(kvnode_request_stage_duration_seconds_sum{stage="write_throttle"}[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} throttles writes because its disk cannot keep up"
          description: >-
            The node accepts writes only as fast as it can flush them. Give its disk more operations per
            second, or reduce the rate of writes.
          runbook: docs/operations/alerts.md#writes-are-throttled

      - alert: KvnodeReadsSlow
        expr: >-
          histogram_quantile(0.99, sum by (le)
          (rate(kvnode_request_duration_seconds_bucket{operation="get",consistency="strong"}[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the p99 latency of strong reads is {{ $value | humanizeDuration }}"
          description: >-
            A strong read waits for a heartbeat round to a majority (stage read_index) and for transactions
            that have locked its key (stage lock_wait). Run `kvctl latency` to see which stage is slow.
          runbook: docs/latency.md

      - alert: KvnodeFsyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(kvnode_wal_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the p99 latency of fsync is {{ $value | humanizeDuration }}"
          description: >-
            Every strong write waits for an fsync on a majority of replicas, including the leader. Check for
            other writers on this disk, and check SMART data and the kernel log for hardware errors.
            A node whose disk is much slower than those of its peers gives up its leaderships by itself.
          runbook: docs/latency.md

      - alert: KvnodeDegraded
        expr: max_over_time(kvnode_degraded[1m]) == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is much slower than its peers; the cause is: {{ $labels.cause }}"
          description: >-
            The node has given up its leaderships, but the cluster is slow if it loses another node. Run
            `kvctl health` to see the delays. `kvctl node cordon` keeps leaders off the node during a repair.
          runbook: docs/partial_failures.md

      - alert: KvnodeDiskStalled
        expr: max_over_time(kvnode_wal_wait_seconds[1m]) > 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: a WAL write has been blocked for {{ $value | humanizeDuration }}"
          description: >-
            The disk is stalled. The node gives up leadership automatically and rejoins when the disk
            recovers. Check the kernel log. If the stall persists, stop the node and replace the disk.
          runbook: docs/operations/alerts.md#a-disk-is-stalled-or-running-out-of-space

      - alert: KvnodeDiskNearlyFull
        expr: kvnode_disk_free_bytes < 2 * 1024 ^ 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left"
          description: >-
            The node rejects writes when it runs out of space. Free some space, enlarge the disk, raise
            storage.quota_bytes, or delete keys.
          runbook: docs/operations/alerts.md#a-disk-is-stalled-or-running-out-of-space

      - alert: KvnodeDiskFillsUp
        expr: predict_linear(kvnode_disk_free_bytes[1h], 6 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the disk will be full within six hours at the current rate"
          description: >-
            Check kvnode_wal_size_bytes and kvnode_store_size_bytes to see whether kvnode is using the space.
            The WAL grows when flushes are slow or a follower lags. If the store grows, delete keys or add
            space.
          runbook: docs/operations/alerts.md#a-disk-is-stalled-or-running-out-of-space

      - alert: KvnodeStoreNearlyFull
        expr: kvnode_store_used_bytes / kvnode_store_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the store uses {{ $value | humanizePercentage }} of its limit"
          description: >-
            At the limit, writes that add data are rejected. Delete keys, or give the node more space.
          runbook: docs/operations/disk_space.md#the-store-is-full

      - alert: KvnodeStoreFull
        expr: kvnode_store_full == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is full and rejects writes that add data"
          description: >-
            Reads, deletes and expiry still work. Delete keys, or give the node more space. Writes then resume
            automatically.
          runbook: docs/operations/disk_space.md#the-store-is-full

      - alert: KvnodeOutOfSpace
        expr: kvnode_out_of_space == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is out of disk space and rejects all writes"
          description: >-
            Reads still work. Free space in the data directory's file system, or raise storage.quota_bytes.
            Writes then resume automatically.
          runbook: docs/operations/alerts.md#a-disk-is-stalled-or-running-out-of-space

      - alert: KvnodeFollowerLags
        expr: max by (instance, peer) (kvnode_replication_lag_entries) > 4096
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} is {{ $value | humanize }} log entries behind"
          description: >-
            The follower is slow or unreachable, so its shards tolerate one failure fewer. If it misses more
            than the retained WAL (replication.wal_retention_bytes), it needs a snapshot. Check its disk,
            event loop and network.
          runbook: docs/operations/alerts.md#a-follower-is-lagging

      - alert: KvnodeReplicaStale
        expr: max by (instance) (kvnode_shard_staleness_seconds) > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} may lag behind its leaders by {{ $value | humanizeDuration }}"
          description: >-
            This node forwards bounded reads to the leaders and returns old values for eventual reads. Either
            it cannot reach a leader, or it applies entries too slowly. Check kvnode_shard_apply_lag_entries.
          runbook: docs/operations/alerts.md#a-follower-is-lagging

      - alert: KvnodeQueueNearlyFull
        expr: kvnode_queue_fill_ratio > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $labels.instance }}: queue {{ $labels.queue }} is {{ $value | humanizePercentage }} full
          description: >-
            When the queue is full, requests are rejected as OVERLOADED. Either the load is too high or the
            queue is blocked. The proposals, reads and eventual queues wait for a majority. The leader and
            forwards queues wait for a leader. The locks and transactions queues wait for long transactions.
          runbook: docs/operations/alerts.md#a-queue-is-nearly-full

      - alert: KvnodeTransactionStuck
        expr: kvnode_transaction_oldest_seconds > 30
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a transaction has held locks for {{ $value | humanizeDuration }}"
          description: >-
            One of the transaction's shards is probably unreachable, so check that each has a leader. Run `kvctl
            txn list` to find the transaction and `kvctl txn resolve` to apply the anchor's decision.
          runbook: docs/operations/alerts.md#a-transaction-is-stuck

      - alert: KvnodeEventLoopLag
        expr: kvnode_event_loop_lag_recent_seconds > 0.3
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the event loop stalled for {{ $value | humanizeDuration }}"
          description: >-
            A stall delays every request on the node, and peers suspect the node after 0.6 s. Check for CPU
            contention, swapping, and very large values or ranges. kvnode_gc_pause_seconds shows the pauses
            that Python's garbage collector causes.
          runbook: docs/latency.md

      - alert: KvnodeClockSkew
        expr: kvnode_clock_ahead_seconds > 0.25 or increase(kvnode_clock_rejected_total[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: clock skew detected in the cluster"
          description: >-
            Another node's clock is ahead of this node's. Eventual writes may be misordered by up to the skew,
            and timestamps more than clock.skew_ms_max ahead are rejected. Check NTP on every node. The node
            for which this alert does not fire is the one that is ahead.
          runbook: docs/operations/alerts.md#clock-skew-is-too-large

      - alert: KvnodeGrpcLimitExceeded
        expr: sum by (instance, limit) (increase(kvnode_grpc_rejected_total[10m])) > 10
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $labels.instance }}: {{ $value | humanize }} calls or connections exceeded the limit {{
            $labels.limit }}
          description: >-
            A client is sending too many requests or too much data, or is too slow. The node's log has the
            addresses of the connections that it closed.
          runbook: docs/operations/alerts.md#a-grpc-limit-is-exceeded

      - alert: KvnodeCertificateExpires
        expr: kvnode_certificate_expires_seconds < kvnode_certificate_warning_seconds
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $labels.instance }}: {{ $labels.kind }} {{ $labels.user }} expires in {{ $value |
            humanizeDuration }}
          description: >-
            An expired credential is rejected. Renew a certificate with `kvctl cert renew`, rotate a CA with
            `kvctl cert rotate`, or create a token with `kvctl token new`.
          runbook: docs/operations/alerts.md#a-certificate-is-about-to-expire

      - alert: KvnodeRowCorrupt
        expr: kvnode_corrupt_shards > 0 or increase(kvnode_repairs_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a stored row has failed its checksum"
          description: >-
            The node repairs the shard from another replica automatically. The corruption points to a faulty
            disk or faulty memory, so check both.
          runbook: docs/operations/alerts.md#a-stored-row-is-corrupt

      - alert: KvnodeTombstoneRetentionHalfUsed
        expr: max(kvnode_tombstone_retention_ratio) >= 0.5
        labels: { severity: warning }
        annotations:
          summary: a shard has used at least half of its memory of deletions for absent members
          description: >-
            Once it is exhausted, the eventual writes of those members may be quarantined. `kvctl health`
            names the members. Reconnect or remove them.
          runbook: docs/operations/alerts.md#the-memory-of-deletions-is-running-out

      - alert: KvnodeWritesQuarantined
        expr: max(kvnode_quarantined_writes) > 0
        labels: { severity: warning }
        annotations:
          summary: acknowledged eventual writes are in quarantine
          description: >-
            The writes were older than the deletions that their shard remembers, and took no effect. Save
            them with `kvctl quarantine export`, and then run `kvctl quarantine discard`.
          runbook: docs/operations/alerts.md#eventual-writes-are-quarantined

      - alert: KvnodeBackupTooOld
        expr: abs(time() - max(kvnode_last_backup_timestamp_seconds)) > 13 * 3600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "no backup has succeeded in the last 13 hours"
          description: >-
            No backup was stored and verified in that time, or the cluster has never had one. Check the
            journal of kvnode-backup.service, or the log of the CronJob.
          runbook: docs/operations/backups.md#schedule-backups

      # The alert ends after a week, because nothing else shows that a continuous backup was stopped on purpose.
      - alert: KvnodeContinuousBackupStalled
        expr: (time() - max(kvnode_last_cut_timestamp_seconds > 0) > 300) < 7 * 86400
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "the last restorable cut is {{ $value | humanizeDuration }} old"
          description: >-
            The continuous backup has stopped, fails, or is waiting for a new base. Check the journal of
            kvnode-continuous-backup.service, or the log of the Deployment.
          runbook: docs/operations/backups.md#back-up-continuously
