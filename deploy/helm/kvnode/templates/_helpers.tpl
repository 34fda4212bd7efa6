{{/* The prefix of all object names. The nodes are named after their pods: PREFIX-0, PREFIX-1 and so on. */}}
{{- define "kvnode.name" -}}
{{ ternary .Release.Name (printf "%s-kvnode" .Release.Name) (contains "kvnode" .Release.Name) }}
{{- end }}

{{- define "kvnode.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "kvnode.clusterId" -}}
{{ .Values.cluster.id | default (printf "%s.%s" .Release.Namespace .Release.Name | trunc 63) }}
{{- end }}

{{/* The text that follows the name of a pod in its address. */}}
{{- define "kvnode.addressSuffix" -}}
.{{ include "kvnode.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.cluster.domain }}:7401
{{- end }}

{{/* The addresses of the first three pods, which exist for every value of `replicas`. */}}
{{- define "kvnode.endpoints" -}}
{{- range $index := until 3 }}
{{- if $index }},{{ end }}{{ include "kvnode.name" $ }}-{{ $index }}{{ include "kvnode.addressSuffix" $ }}
{{- end }}
{{- end }}

{{- define "kvnode.labels" -}}
app.kubernetes.io/name: kvnode
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The labels that select the nodes, and not the pods of jobs. */}}
{{- define "kvnode.selector" -}}
app.kubernetes.io/name: kvnode
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{/* The values that an upgrade must not change, as JSON. */}}
{{- define "kvnode.fixedValues" -}}
{{- toJson (dict
  "cluster.id" (include "kvnode.clusterId" .)
  "cluster.shards" (toString .Values.cluster.shards)
  "cluster.replicationFactor" (toString .Values.cluster.replicationFactor)
  "cluster.domain" .Values.cluster.domain
  "tls.mode" .Values.tls.mode
  "persistence.size" .Values.persistence.size
  "persistence.storageClass" .Values.persistence.storageClass) }}
{{- end }}

{{/*
The settings of all nodes that do not depend on `replicas`, as TOML. The first three pods are always the
bootstrap members, so that no node ever lists only itself.
*/}}
{{- define "kvnode.settings" -}}
{{- $settings := deepCopy (.Values.config | default dict) }}
{{- $own := dict
  "node" (dict "listen" "0.0.0.0:7401" "data_dir" "/var/lib/kvnode/data" "reset_when_removed" true)
  "metrics" (dict "listen" "0.0.0.0:9401") }}
{{- if eq .Values.tls.mode "none" }}
{{- $_ := set $own "security" (dict "allow_insecure" true) }}
{{- end }}
{{- range $section, $fields := mergeOverwrite $own $settings }}
[{{ $section }}]
{{- range $field, $value := $fields }}
{{ $field }} = {{ toJson $value }}
{{- end }}
{{ end }}
[cluster]
id = {{ include "kvnode.clusterId" . | quote }}
shards = {{ .Values.cluster.shards }}
replication_factor = {{ .Values.cluster.replicationFactor }}

[cluster.members]
{{- range $index := until 3 }}
{{- $pod := printf "%s-%d" (include "kvnode.name" $) $index }}
{{ $pod }} = "{{ $pod }}{{ include "kvnode.addressSuffix" $ }}"
{{- end }}
{{- end }}

{{/* The fields that all pod specifications share. They meet the Pod Security Standard "restricted". */}}
{{- define "kvnode.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- $required := dict
    "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
  {{- toYaml (mergeOverwrite $required (.Values.podSecurityContext | default dict)) | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "kvnode.container" -}}
image: {{ include "kvnode.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The specification of a volume claim. The argument has the fields `size` and `storageClass`. */}}
{{- define "kvnode.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .size }}
{{- end }}

{{/*
The template of a pod for kvctl. The argument has the field `root`, and `args` if the pod belongs to a job.
It may have `secret` to use instead of the admin's credentials, and `claim` to mount for backups.
*/}}
{{- define "kvnode.kvctlPod" -}}
{{- $root := .root }}
{{- $hasTls := ne $root.Values.tls.mode "none" -}}
metadata:
  labels:
    app.kubernetes.io/name: kvnode
    app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
    app.kubernetes.io/component: {{ if .args }}job{{ else }}admin{{ end }}
spec:
  {{- include "kvnode.pod" $root | nindent 2 }}
  {{- if .args }}
  restartPolicy: Never
  {{- end }}
  {{- if not .claim }}
  # Process 1 ignores SIGTERM unless it has a handler, and a deleted job must not go on changing the members.
  terminationGracePeriodSeconds: 1
  {{- end }}
  containers:
    - name: kvctl
      {{- include "kvnode.container" $root | nindent 6 }}
      {{- if .args }}
      command: [kvctl]
      args: {{- toYaml .args | nindent 8 }}
      {{- else }}
      command: [sleep, infinity]
      {{- end }}
      env:
        - name: KVCTL_ENDPOINTS
          value: {{ include "kvnode.endpoints" $root }}
        {{- if $hasTls }}
        - name: KVCLIENT_CREDENTIALS
          value: /etc/kvnode/credentials
        {{- end }}
      resources: {{- toYaml $root.Values.jobs.resources | nindent 8 }}
      {{- if or $hasTls .claim }}
      volumeMounts:
        {{- if $hasTls }}
        - {name: credentials, mountPath: /etc/kvnode/credentials, readOnly: true}
        {{- end }}
        {{- if .claim }}
        - {name: backups, mountPath: /var/lib/kvnode-backup}
        {{- end }}
  volumes:
    {{- if $hasTls }}
    - name: credentials
      secret:
        secretName: {{ .secret | default (printf "%s-admin-tls" (include "kvnode.name" $root)) }}
        defaultMode: 288 # 0440
    {{- end }}
    {{- with .claim }}
    - name: backups
      persistentVolumeClaim:
        claimName: {{ . }}
    {{- end }}
      {{- end }}
{{- end }}
