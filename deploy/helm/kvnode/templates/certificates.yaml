{{- if eq .Values.tls.mode "cert-manager" }}
{{- $name := include "kvnode.name" . }}
{{- $issuer := .Values.tls.certManager.issuerRef | default (dict "name" (printf "%s-ca" $name) "kind" "Issuer") }}
{{- if not .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }}-ca
  secretName: {{ $name }}-ca
  duration: 87600h
  # With a new key, a renewed CA would make nodes with old and new certificates reject each other.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  ca:
    secretName: {{ $name }}-ca
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-admin
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  commonName: admin
  secretName: {{ $name }}-admin-tls
  uris: ["kvnode:user:admin"]
  usages: [digital signature, client auth]
  duration: {{ .Values.tls.certManager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{- toYaml $issuer | nindent 4 }}
{{- range $index := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name $index }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $pod }}
  labels: {{- include "kvnode.labels" $ | nindent 4 }}
spec:
  commonName: {{ $pod }}
  secretName: {{ $pod }}-tls
  uris: ["kvnode:node:{{ $pod }}"]
  # The last name is for etcd's clients, which check the name that they call.
  dnsNames: [{{ $pod }}.node.kvnode, node.kvnode, {{ include "kvnode.serviceHost" $ }}]
  usages: [digital signature, server auth, client auth]
  duration: {{ $.Values.tls.certManager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{- toYaml $issuer | nindent 4 }}
{{- end }}
{{- end }}
