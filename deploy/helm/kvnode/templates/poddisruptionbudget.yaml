{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kvnode.name" . }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  # Any two nodes may share a shard, however many nodes there are.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvnode.selector" . | nindent 6 }}
{{- end }}
