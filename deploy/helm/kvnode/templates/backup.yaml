{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "kvnode.name" .) }}
{{- $backup := .Values.backup }}
{{- $target := $backup.url | default "/var/lib/kvnode-backup" }}
{{- $command := list "kvctl" "backup" (ternary "follow" "save" $backup.continuous) $target }}
{{- with ternary $backup.keepFor (int $backup.keep) $backup.continuous }}
{{- $command = concat $command (list "--keep" (toString .)) }}
{{- end }}
{{- range $backup.encryptTo }}
{{- $command = concat $command (list "--encrypt-to" .) }}
{{- end }}
{{- $template := dict
  "root" .
  "command" $command
  "isGraceful" true
  "usesStore" true
  "secret" $backup.credentialsSecret
  "envSecret" $backup.storeSecret
  "claim" (ternary ($backup.existingClaim | default $name) "" (empty $backup.url)) }}
{{- if $backup.continuous }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  # Only one process may write a continuous backup.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: kvnode
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
      app.kubernetes.io/component: backup
  template: {{- include "kvnode.kvctlPod" (set $template "component" "backup") | nindent 4 }}
{{- else }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int .Values.backup.timeoutSeconds }}
      template: {{- include "kvnode.kvctlPod" $template | nindent 8 }}
{{- end }}
{{- if not (or $backup.url $backup.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "kvnode.claim" .Values.backup | nindent 2 }}
---
# Only mounts the claim. Many storage classes bind a claim when a pod first uses it, so `--wait` would
# otherwise wait until the first scheduled backup.
{{- $pod := include "kvnode.kvctlPod" (dict "root" . "command" (list "kvctl" "--version") "claim" $name) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "kvnode.name" . }}-bind-{{ sha256sum $pod | trunc 8 }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
