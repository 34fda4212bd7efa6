{{/* The prefix of all object names. The nodes are named after their pods: PREFIX-0, PREFIX-1 and so on. */}}
{{- define "kvnode.name" -}}
{{ ternary .Release.Name (printf "%s-kvnode" .Release.Name) (contains "kvnode" .Release.Name) }}
{{- end }}

{{- define "kvnode.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* An ID has at most 63 characters. The hash keeps the releases of a namespace with a long name apart. */}}
{{- define "kvnode.clusterId" -}}
{{- $id := printf "%s.%s" .Release.Namespace .Release.Name }}
{{- if gt (len $id) 63 }}
{{- $id = printf "%s-%s" (trunc 54 $id) (sha256sum $id | trunc 8) }}
{{- end }}
{{- .Values.cluster.id | default $id }}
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

{{/*
The initial number of shards. Without the value, an installed release keeps its number, and a new one gets that of
`kvcommon.hashing.automatic_shards`. The nodes cannot choose it, because only three of them bootstrap.
*/}}
{{- define "kvnode.shards" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvnode.name" .) }}
{{- $fixed := dig "metadata" "annotations" "kvnode/fixed-values" "{}" $installed | fromJson }}
{{- $replicas := int .Values.replicas }}
{{- $automatic := ternary 1 (mul 2 $replicas) (le $replicas (int .Values.cluster.replicationFactor)) }}
{{- .Values.cluster.shards | default (get $fixed "cluster.shards") | default $automatic }}
{{- end }}

{{/* The values that an upgrade must not change, as JSON. */}}
{{- define "kvnode.fixedValues" -}}
{{- toJson (dict
  "cluster.id" (include "kvnode.clusterId" .)
  "cluster.shards" (include "kvnode.shards" .)
  "cluster.replicationFactor" (toString .Values.cluster.replicationFactor)
  "cluster.domain" .Values.cluster.domain
  "tls.mode" .Values.tls.mode
  "persistence.size" .Values.persistence.size
  "persistence.storageClass" .Values.persistence.storageClass) }}
{{- end }}

{{/* The name at which clients reach the ready nodes. */}}
{{- define "kvnode.serviceHost" -}}
{{ include "kvnode.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.cluster.domain }}
{{- end }}

{{/* A value as TOML. Helm's toToml would write integers as floats, because values are parsed as JSON. */}}
{{- define "kvnode.toml" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{- $items = append $items (printf "%s = %s" (toJson $key) (include "kvnode.toml" $value)) }}
{{- end }}
{{- end }}
{{- printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . }}
{{- range . }}
{{- $items = append $items (include "kvnode.toml" .) }}
{{- end }}
{{- printf "[%s]" (join ", " $items) }}
{{- else }}
{{- toJson . }}
{{- end }}
{{- end }}

{{/* The chart's own settings and those of the value `config` by section, as JSON. */}}
{{- define "kvnode.sections" -}}
{{- $own := dict
  "node" (dict "listen" "0.0.0.0:7401" "data_dir" "/var/lib/kvnode/data" "reset_when_removed" true)
  "metrics" (dict "listen" "0.0.0.0:9401") }}
{{- if eq .Values.tls.mode "none" }}
{{- $_ := set $own "security" (dict "allow_insecure" true) }}
{{- end }}
{{- range $name, $keyspace := .Values.keyspaces }}
{{- $fields := dict
  "listen" (printf "0.0.0.0:%d" (int .port))
  "advertise" (printf "%s:%d" (include "kvnode.serviceHost" $) (int .port))
  "access" .access }}
{{- if .tlsSecret }}
{{- $_ := set $fields "cert_file" (printf "/etc/kvnode/keyspaces/%s/tls.crt" $name) }}
{{- $_ := set $fields "key_file" (printf "/etc/kvnode/keyspaces/%s/tls.key" $name) }}
{{- end }}
{{- if .clientCaSecret }}
{{- $_ := set $fields "client_ca_file" (printf "/etc/kvnode/keyspaces/%s/ca.crt" $name) }}
{{- end }}
{{- range $field, $value := $fields }}
{{- if $value }}
{{- $_ := merge $own (dict "etcd" (dict $field (dict $name $value))) }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson (mergeOverwrite $own (deepCopy (.Values.config | default dict))) }}
{{- end }}

{{/* The ports of a service that clients use. */}}
{{- define "kvnode.clientPorts" -}}
- {name: grpc, port: 7401, targetPort: grpc, appProtocol: tcp}
{{- range dig "etcd" "listen" dict (include "kvnode.sections" . | fromJson) }}
{{- with . }}
{{- $port := toString . | splitList ":" | last | int }}
- {name: etcd-{{ $port }}, port: {{ $port }}, targetPort: {{ $port }}, appProtocol: tcp}
{{- end }}
{{- end }}
{{- end }}

{{/*
The settings of all nodes that do not depend on `replicas`, as TOML. The first three pods are always the
bootstrap members, so that no node ever lists only itself.
*/}}
{{- define "kvnode.settings" -}}
{{- range $section, $fields := include "kvnode.sections" . | fromJson }}
[{{ $section }}]
{{- range $field, $value := $fields }}
{{- if not (kindIs "invalid" $value) }}
{{ $field }} = {{ include "kvnode.toml" $value }}
{{- end }}
{{- end }}
{{ end }}
[cluster.members]
{{- range $index := until 3 }}
{{- $pod := printf "%s-%d" (include "kvnode.name" $) $index }}
{{ $pod }} = "{{ $pod }}{{ include "kvnode.addressSuffix" $ }}"
{{- end }}

[cluster]
id = {{ include "kvnode.clusterId" . | quote }}
replication_factor = {{ .Values.cluster.replicationFactor }}
{{- end }}

{{/* The same with `cluster.shards`, which may depend on `replicas`. It matters only to a new cluster. */}}
{{- define "kvnode.settingsWithShards" -}}
{{ include "kvnode.settings" . }}
shards = {{ include "kvnode.shards" . }}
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
The environment and the mounts of a container that reads a node's settings. The argument has the field `root`.
A job also passes `pod`, the name of the node that it acts as, and may pass further `envFrom` and `mounts`.
*/}}
{{- define "kvnode.nodeInputs" -}}
{{- $values := .root.Values }}
{{- $hasTls := ne $values.tls.mode "none" }}
{{- $hasZone := and $values.zones.enabled (not .pod) -}}
env:
  - name: POD_NAME
    {{- if .pod }}
    value: {{ .pod }}
    {{- else }}
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
    {{- end }}
  - name: KVNODE_NODE__NAME
    value: $(POD_NAME)
  - name: KVNODE_NODE__ADVERTISE
    value: $(POD_NAME){{ include "kvnode.addressSuffix" .root }}
  {{- if $hasTls }}
  - name: KVNODE_SECURITY__CREDENTIALS
    value: /etc/kvnode/tls/$(POD_NAME)
  {{- end }}
  {{- if $hasZone }}
  # The node reads the setting node.zone from the file of that name in this directory.
  - name: CREDENTIALS_DIRECTORY
    value: /etc/kvnode/zone
  {{- end }}
  {{- with concat ($values.extraEnv | default list) (.env | default list) }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with concat ($values.extraEnvFrom | default list) (.envFrom | default list) }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - {name: data, mountPath: /var/lib/kvnode}
  - {name: config, mountPath: /etc/kvnode/config, readOnly: true}
  {{- if $hasTls }}
  - {name: tls, mountPath: /etc/kvnode/tls, readOnly: true}
  {{- end }}
  {{- if include "kvnode.keyspaceSecrets" . }}
  - {name: keyspaces, mountPath: /etc/kvnode/keyspaces, readOnly: true}
  {{- end }}
  {{- if $hasZone }}
  - {name: zone, mountPath: /etc/kvnode/zone, readOnly: true}
  {{- end }}
  {{- with concat ($values.extraVolumeMounts | default list) (.mounts | default list) }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/*
The volumes for `kvnode.nodeInputs` other than `data` and `zone`. The argument has the same fields, and
`configMap`.
*/}}
{{- define "kvnode.nodeVolumes" -}}
{{- $name := include "kvnode.name" .root -}}
- name: config
  configMap:
    name: {{ .configMap }}
{{- if ne .root.Values.tls.mode "none" }}
# All pods share one template, so each mounts the secrets of all possible nodes and uses its own.
- name: tls
  projected:
    defaultMode: 288 # 0440
    sources:
      {{- range $index := until (int .root.Values.replicasMax) }}
      - secret:
          name: {{ $name }}-{{ $index }}-tls
          optional: true
          items:
            {{- range list "ca.crt" "tls.crt" "tls.key" }}
            - {key: {{ . }}, path: {{ $name }}-{{ $index }}/{{ . }}}
            {{- end }}
      {{- end }}
{{- end }}
{{- with include "kvnode.keyspaceSecrets" . }}
- name: keyspaces
  projected:
    defaultMode: 288 # 0440
    sources: {{- trim . | nindent 6 }}
{{- end }}
{{- with .root.Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The sources of the keyspaces' TLS files. A job starts without them, so that it can report a missing one. */}}
{{- define "kvnode.keyspaceSecrets" -}}
{{- range $name, $keyspace := .root.Values.keyspaces }}
{{- range $file, $secret := dict "tls.crt" .tlsSecret "tls.key" .tlsSecret "ca.crt" .clientCaSecret }}
{{- if $secret }}
- secret:
    name: {{ quote $secret }}
    optional: {{ not (empty $.pod) }}
    items: [{key: {{ $file }}, path: {{ $name }}/{{ $file }}}]
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The template of a pod for kvctl. The argument has the field `root`, and `command` if the pod belongs to a job.
It may have `secret` to use instead of the admin's credentials, `claim` to mount for backups, `env`, `envSecret`,
`isGraceful` if the command needs time to clean up, `usesStore` if it calls the object store, and `component`
if a Deployment runs the command.
*/}}
{{- define "kvnode.kvctlPod" -}}
{{- $root := .root }}
{{- $hasTls := ne $root.Values.tls.mode "none" }}
{{- $storeCa := and .usesStore $root.Values.backup.caSecret -}}
metadata:
  labels:
    app.kubernetes.io/name: kvnode
    app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
    app.kubernetes.io/component: {{ .component | default (ternary "admin" "job" (empty .command)) }}
spec:
  {{- include "kvnode.pod" $root | nindent 2 }}
  {{- if and .command (not .component) }}
  restartPolicy: Never
  {{- end }}
  {{- with and .usesStore $root.Values.backup.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  {{- if not .isGraceful }}
  # Process 1 ignores SIGTERM unless it has a handler, and a deleted job must not go on changing the cluster.
  terminationGracePeriodSeconds: 1
  {{- end }}
  containers:
    - name: kvctl
      {{- include "kvnode.container" $root | nindent 6 }}
      command: {{- toYaml (.command | default (list "sleep" "infinity")) | nindent 8 }}
      workingDir: /tmp
      env:
        - name: HOME
          value: /tmp
        - name: KVCTL_ENDPOINTS
          value: {{ include "kvnode.endpoints" $root }}
        {{- if $hasTls }}
        - name: KVCLIENT_CREDENTIALS
          value: /etc/kvnode/credentials
        {{- end }}
        {{- if $storeCa }}
        - name: SSL_CERT_FILE
          value: /etc/kvnode/store/ca.crt
        {{- end }}
        {{- with .env }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .envSecret }}
      envFrom:
        - secretRef: {name: {{ quote . }}}
      {{- end }}
      resources: {{- toYaml $root.Values.jobs.resources | nindent 8 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- if $hasTls }}
        - {name: credentials, mountPath: /etc/kvnode/credentials, readOnly: true}
        {{- end }}
        {{- if $storeCa }}
        - {name: store-ca, mountPath: /etc/kvnode/store, readOnly: true}
        {{- end }}
        {{- if .claim }}
        - {name: backups, mountPath: /var/lib/kvnode-backup}
        {{- end }}
  volumes:
    - name: tmp
      emptyDir: {}
    {{- if $hasTls }}
    - name: credentials
      secret:
        secretName: {{ .secret | default (printf "%s-admin-tls" (include "kvnode.name" $root)) | quote }}
        defaultMode: 288 # 0440
    {{- end }}
    {{- with $storeCa }}
    - name: store-ca
      secret:
        secretName: {{ quote . }}
    {{- end }}
    {{- with .claim }}
    - name: backups
      persistentVolumeClaim:
        claimName: {{ quote . }}
    {{- end }}
{{- end }}

{{/* A text as one word of a shell script in a container's command, in which Kubernetes expands "$". */}}
{{- define "kvnode.shellWord" -}}
'{{ . | replace "'" "'\\''" | replace "$" "$$" }}'
{{- end }}
