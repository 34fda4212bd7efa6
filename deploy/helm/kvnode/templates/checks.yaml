{{- /* Refuses values that would harm the cluster. `lookup` finds nothing under `helm template`. */}}
{{- $name := include "kvnode.name" . }}
{{- $replicas := int .Values.replicas }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,44}$" $name) }}
{{- fail (printf "the name %s must start with a letter and have at most 45 letters, digits and hyphens: choose another release name" $name) }}
{{- end }}
{{- if gt $replicas (int .Values.replicasMax) }}
{{- fail (printf "replicas is %d, but replicasMax is %v: raise replicasMax first, which restarts the pods" $replicas .Values.replicasMax) }}
{{- end }}
{{- if and .Release.IsInstall (lt $replicas (int .Values.cluster.replicationFactor)) }}
{{- fail (printf "cluster.replicationFactor is %v, but replicas is only %d: raise replicas" .Values.cluster.replicationFactor $replicas) }}
{{- end }}
{{- if hasKey (.Values.config | default dict) "cluster" }}
{{- fail "config.cluster is not allowed: use the values below cluster, and replicas" }}
{{- end }}
{{- if dig "node" "data_dir" "" (.Values.config | default dict) }}
{{- fail "config.node.data_dir is not allowed, because the nodes would start without their data: remove it" }}
{{- end }}
{{- range $section, $fields := .Values.config }}
{{- range $key := prepend (keys $fields) $section }}
{{- if not (regexMatch "^[A-Za-z0-9_-]+$" $key) }}
{{- fail (printf "the key %q below config is not the name of a section or a setting: write a.b as {a: {b: VALUE}}" $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- $sections := include "kvnode.sections" . | fromJson }}

{{- /* These values may be secrets. The schema does not check them, because its errors repeat the value. */}}
{{- if or (dig "tracing" "otlp_headers" "" $sections) (regexMatch "//[^/]*@" (dig "tracing" "otlp_endpoint" "" $sections | toString)) }}
{{- fail "config.tracing must not have credentials, because a ConfigMap would show them: set KVNODE_TRACING__OTLP_HEADERS from a secret with extraEnvFrom" }}
{{- end }}
{{- range $key, $url := dict "backup.url" .Values.backup.url "restore.url" .Values.restore.url }}
{{- if and $url (not (regexMatch `^(s3|gs|az)://[\w.-]+(/[^?#@%\\/]+)*/?$` $url)) }}
{{- fail (printf "%s is not of the form s3://BUCKET/PATH: put credentials and the endpoint into the secret backup.storeSecret" $key) }}
{{- end }}
{{- end }}
{{- range .Values.backup.encryptTo }}
{{- if not (regexMatch "^age1[02-9ac-hj-np-z]{58}$" .) }}
{{- fail "backup.encryptTo has an entry that is not a public key: use the output of age-keygen -y" }}
{{- end }}
{{- end }}
{{- range $section, $port := dict "node" 7401 "metrics" 9401 }}
{{- if not (has (dig $section "listen" "" $sections) (list (printf "0.0.0.0:%d" $port) (printf "[::]:%d" $port))) }}
{{- fail (printf "config.%s.listen must be 0.0.0.0:%d or [::]:%d, which the services and probes use: remove it" $section $port $port) }}
{{- end }}
{{- end }}
{{- $owners := dict "7401" "kvnode's own API" "9401" "the metrics" }}
{{- range $keyspace, $listen := dig "etcd" "listen" dict $sections }}
{{- with $listen }}
{{- $port := toString . | splitList ":" | last }}
{{- with get $owners $port }}
{{- fail (printf "the keyspace %s has the same port as %s: choose another port than %s" $keyspace . $port) }}
{{- end }}
{{- $_ := set $owners $port (printf "the keyspace %s" $keyspace) }}
{{- end }}
{{- end }}
{{- $roles := .Values.roles | default dict }}
{{- if or (hasKey $roles "admin") (hasKey (.Values.users | default dict) "admin") }}
{{- fail "the user and the role admin are built in, and cannot be declared: choose another name" }}
{{- end }}
{{- range $user, $fields := .Values.users }}
{{- range without .roles "admin" }}
{{- if not (hasKey $roles .) }}
{{- fail (printf "the user %s has the unknown role %s: declare that role below roles" $user .) }}
{{- end }}
{{- end }}
{{- if and .passwordSecret (not (contains "/" $user)) }}
{{- fail (printf "the user %s cannot have a password: only the users of a keyspace, named KEYSPACE/NAME, have one" $user) }}
{{- end }}
{{- end }}
{{- if and .Values.restore.url .Values.restore.file }}
{{- fail "restore.url and restore.file exclude each other: remove one of them" }}
{{- end }}
{{- if and .Values.prometheusRule.enabled (not .Values.serviceMonitor.enabled) }}
{{- fail "prometheusRule needs the labels that the ServiceMonitor gives the metrics: set serviceMonitor.enabled" }}
{{- end }}

{{- /* A job whose secret is missing neither starts nor fails. Every namespace has kube-root-ca.crt. */}}
{{- $secrets := list }}
{{- if and .Release.IsInstall (or .Values.restore.url .Values.restore.file) }}
{{- $secrets = list (list .Values.backup.storeSecret "") (list .Values.backup.caSecret "ca.crt") (list .Values.restore.identitySecret "identity") }}
{{- else if and .Release.IsUpgrade .Values.jobs.checkSettings }}
{{- if .Values.backup.enabled }}
{{- $secrets = list (list .Values.backup.storeSecret "") (list .Values.backup.caSecret "ca.crt") (list .Values.backup.credentialsSecret "") }}
{{- end }}
{{- range .Values.users }}
{{- $secrets = append $secrets (list .passwordSecret "password") }}
{{- end }}
{{- end }}
{{- if and $secrets (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") }}
{{- range $secrets }}
{{- if first . }}
{{- $data := dig "data" dict (lookup "v1" "Secret" $.Release.Namespace (first .)) }}
{{- if not $data }}
{{- fail (printf "the secret %s does not exist or is empty: create it first" (first .)) }}
{{- else if and (last .) (not (get $data (last .))) }}
{{- fail (printf "the secret %s has no key %s: add that key" (first .) (last .)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $wanted := include "kvnode.fixedValues" $ | fromJson }}
{{- range $key, $value := dig "metadata" "annotations" "kvnode/fixed-values" "{}" . | fromJson }}
{{- if ne $value (get $wanted $key) }}
{{- $advice := ternary "and run kvctl split" "or restore a backup into a new release" (eq $key "cluster.shards") }}
{{- fail (printf "%s cannot change from %q to %q: keep the value, %s" $key $value (get $wanted $key) $advice) }}
{{- end }}
{{- end }}
{{- end }}

{{- if .Release.IsInstall }}
{{- range dig "items" list (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "") }}
{{- if regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name }}
{{- $ordinal := .metadata.name | splitList "-" | last | int }}
{{- if or $.Values.restore.url $.Values.restore.file }}
{{- fail (printf "the volume claim %s exists, but a restore needs new volumes: choose another release name, or, if the claim is left from a failed restore, run: kubectl --namespace %s delete job/%s-restore pvc/%s" .metadata.name $.Release.Namespace $name .metadata.name) }}
{{- else if ge $ordinal $replicas }}
{{- fail (printf "the volume claim %s is left from an earlier installation and may hold data: install with at least %d replicas, or delete the claim if its node was removed" .metadata.name (add1 $ordinal)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
