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
{{- $sections := include "kvnode.sections" . | fromJson }}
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
{{- range $user, $fields := .Values.users }}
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

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $wanted := include "kvnode.fixedValues" $ | fromJson }}
{{- range $key, $value := dig "metadata" "annotations" "kvnode/fixed-values" "{}" . | fromJson }}
{{- if ne $value (get $wanted $key) }}
{{- fail (printf "%s cannot change from %q to %q: keep the value, or restore a backup into a new release" $key $value (get $wanted $key)) }}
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
