{{- if .Values.admin.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "kvnode.name" . }}-admin
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: kvnode
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
      app.kubernetes.io/component: admin
  template:
    {{- include "kvnode.kvctlPod" (dict "root" .) | nindent 4 }}
{{- end }}
