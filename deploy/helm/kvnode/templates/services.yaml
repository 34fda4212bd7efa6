{{- $name := include "kvnode.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  labels:
    {{- include "kvnode.labels" . | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # A node becomes ready only after its peers have reached it by name.
  publishNotReadyAddresses: true
  selector: {{- include "kvnode.selector" . | nindent 4 }}
  ports:
    {{- include "kvnode.clientPorts" . | nindent 4 }}
    - {name: metrics, port: 9401, targetPort: metrics, appProtocol: http}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvnode.labels" . | nindent 4 }}
    app.kubernetes.io/component: client
spec:
  selector: {{- include "kvnode.selector" . | nindent 4 }}
  ports:
    {{- include "kvnode.clientPorts" . | nindent 4 }}
