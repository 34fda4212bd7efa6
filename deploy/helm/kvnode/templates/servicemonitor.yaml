{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "kvnode.name" . }}
  labels: {{- toYaml (merge (include "kvnode.labels" . | fromYaml) .Values.serviceMonitor.labels) | nindent 4 }}
spec:
  # This gives the metrics the label job="kvnode", which the alert KvnodeDown selects.
  jobLabel: app.kubernetes.io/name
  # The headless service also lists the nodes that are not ready.
  selector:
    matchLabels:
      app.kubernetes.io/name: kvnode
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
{{- end }}
