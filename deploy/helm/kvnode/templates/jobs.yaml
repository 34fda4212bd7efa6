{{- $name := include "kvnode.name" . }}
{{- $sync := list "kvctl" "node" "sync" "--wait" (toString (int .Values.jobs.membersTimeoutSeconds)) }}
{{- range $index := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name $index }}
{{- $sync = append $sync (printf "%s=%s%s" $pod $pod (include "kvnode.addressSuffix" $)) }}
{{- end }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $before := dig "metadata" "annotations" "kvnode/replicas" "" $live }}
{{- $mayShrink := and .Release.IsUpgrade (or (not $before) (gt (int $before) (int .Values.replicas))) }}
# Removes members before Helm deletes their pods. It also adds members, because a rollback must undo a removal
# that failed halfway, and the add job of the earlier revision has already run.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-sync-members
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    # Other upgrades must work while the cluster is down. A rollback may start from any size.
    helm.sh/hook: {{ ternary "pre-upgrade,pre-rollback" "pre-rollback" $mayShrink }}
    helm.sh/hook-weight: "4"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # This also limits a pod that cannot start. The margin lets kvctl report its own timeout first.
  activeDeadlineSeconds: {{ add (int .Values.jobs.membersTimeoutSeconds) 60 }}
  template:
    {{- include "kvnode.kvctlPod" (dict "root" . "command" $sync) | nindent 4 }}
{{- /*
An unfinished job must not undo what this revision does. The job above outlives a Helm command that times out, and
would remove members. Helm also leaves the other jobs of a failed revision behind, which would add members or
declare outdated permissions. They may belong to the current revision, so they stop only after the checks.
*/}}
{{- range dig "items" list (lookup "batch/v1" "Job" .Release.Namespace "") }}
{{- $isRemoval := and (not $mayShrink) (eq .metadata.name (printf "%s-sync-members" $name)) }}
{{- $isOfRevision := regexMatch (printf "^%s-(add|declare)-[0-9a-f]{8}$" $name) .metadata.name }}
{{- if or $isRemoval (and $isOfRevision (not (dig "status" "completionTime" "" .))) }}
---
# Helm deletes the unfinished job to create this one of the same name, which completes without a pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .metadata.name }}
  labels: {{- include "kvnode.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: {{ ternary "0" "3" $isRemoval | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  completions: 0
  # If Helm is interrupted, a rollback may need this name again.
  ttlSecondsAfterFinished: 60
  template:
    {{- include "kvnode.kvctlPod" (dict "root" $ "command" (list "kvctl" "--version")) | nindent 4 }}
{{- end }}
{{- end }}
{{- /*
A change that keeps a pod from starting halts the rolling update at the last pod. If only that pod is down, the
next update needs no health check: it replaces the same pod first, and stops no other until that one is ready.
*/}}
{{- $status := dig "status" dict $live }}
{{- $isHalted := false }}
{{- if and $before (not $mayShrink) (ne (get $status "currentRevision") (get $status "updateRevision")) }}
{{- $ready := 0 }}
{{- range $index := until (int $before) }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $index) }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp)) }}
{{- end }}
{{- $isHalted = and (not $isReady) (eq (int $ready) $index) }}
{{- $ready = add $ready (ternary 1 0 $isReady) }}
{{- end }}
{{- end }}
{{- if and .Release.IsUpgrade .Values.jobs.requireHealthy (not $isHalted) }}
---
# With Parallel pod management, a rolling update waits only for the pods that it has already replaced. It
# would stop the last pod even if the first one is down.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check-health
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "2"
    helm.sh/hook-output-log-policy: hook-failed
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    {{- $command := list "kvctl" "health" "--wait" (toString (int .Values.jobs.healthTimeoutSeconds)) }}
    {{- include "kvnode.kvctlPod" (dict "root" . "command" $command) | nindent 4 }}
{{- end }}
{{- if gt (int .Values.replicas) 3 }}
{{- $pod := include "kvnode.kvctlPod" (dict "root" . "command" (concat $sync (list "--only" "add"))) }}
---
# Invites the pods after the first three. It is not a hook, because `--wait` runs those only after the pods
# are ready. A job is immutable and runs once, so each revision has its own.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-add-{{ printf "%d %s" .Release.Revision $pod | sha256sum | trunc 8 }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
