{{- if .Values.prometheusRule.enabled }}
{{- $name := include "kvnode.name" . }}
{{- $hours := .Values.prometheusRule.backupAgeHoursMax }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- toYaml (merge (include "kvnode.labels" . | fromYaml) .Values.prometheusRule.labels) | nindent 4 }}
spec:
  groups:
    - name: {{ $name }}
      rules:
        - alert: KvnodeBackupTooOld
          expr: >-
            abs(time() - max by (namespace, service) (kvnode_last_backup_timestamp_seconds{
            namespace="{{ .Release.Namespace }}", service="{{ $name }}-headless"})) > {{ $hours }} * 3600
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: no backup of {{ $name }} has succeeded in the last {{ $hours }} hours
            description: Check the logs of the jobs of the CronJob {{ $name }}-backup.
            runbook: docs/kubernetes.md#back-up
        {{- if and .Values.backup.enabled .Values.backup.continuous }}
        - alert: KvnodeContinuousBackupStalled
          expr: >-
            abs(time() - max by (namespace, service) (kvnode_last_cut_timestamp_seconds{
            namespace="{{ .Release.Namespace }}", service="{{ $name }}-headless"})) > 300
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: the last restorable cut of {{ $name }} is {{ "{{ $value | humanizeDuration }}" }} old
            description: Check the logs of the Deployment {{ $name }}-backup.
            runbook: docs/kubernetes.md#back-up
        {{- end }}
        - alert: KvnodeTombstoneRetentionHalfUsed
          expr: >-
            max by (namespace, service) (kvnode_tombstone_retention_ratio{
            namespace="{{ .Release.Namespace }}", service="{{ $name }}-headless"}) >= 0.5
          labels: {severity: warning}
          annotations:
            summary: a shard has used at least half of its memory of deletions for absent members
            description: >-
              Once it is exhausted, the eventual writes of those members may be quarantined. `kvctl health`
              names the members. Reconnect or remove them.
            runbook: docs/operations/alerts.md#the-memory-of-deletions-is-running-out
        - alert: KvnodeWritesQuarantined
          expr: >-
            max by (namespace, service) (kvnode_quarantined_writes{
            namespace="{{ .Release.Namespace }}", service="{{ $name }}-headless"}) > 0
          labels: {severity: warning}
          annotations:
            summary: acknowledged eventual writes are in quarantine
            description: >-
              The writes were older than the deletions that their shard remembers, and took no effect. Save
              them with `kvctl quarantine export`, and then run `kvctl quarantine discard`.
            runbook: docs/operations/alerts.md#eventual-writes-are-quarantined
{{- end }}
