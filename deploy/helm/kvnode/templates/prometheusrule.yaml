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
{{- end }}
