{{- if and .Release.IsUpgrade .Values.jobs.checkSettings }}
{{- $name := printf "%s-check-settings" (include "kvnode.name" .) }}
{{- $inputs := dict "root" . "pod" (printf "%s-0" (include "kvnode.name" .)) "configMap" $name }}
# Checks the new settings with the new image, environment and mounts, before Helm changes any other object.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  kvnode.toml: | {{- include "kvnode.settingsWithShards" . | trim | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with .Values.extraInitContainers }}
      initContainers: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: kvnode
          {{- include "kvnode.container" . | nindent 10 }}
          command: [kvnode, config, check, --config, /etc/kvnode/config/kvnode.toml]
          {{- include "kvnode.nodeInputs" $inputs | nindent 10 }}
          resources: {{- toYaml .Values.jobs.resources | nindent 12 }}
      volumes:
        - name: data
          emptyDir: {}
        {{- include "kvnode.nodeVolumes" $inputs | nindent 8 }}
{{- end }}
