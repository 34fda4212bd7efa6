{{- /*
The commands that create or update the declared keyspaces, roles and users. The script can be repeated. It waits
while the cluster is unavailable (exit codes 4 and 5), because a restore can outlast all attempts of a job.
*/}}
{{- define "kvnode.declarations" -}}
kvctl() {
  until printf %s "${password-}" | command kvctl "$@" --timeout 30; do
    code=$?
    [ $code = 4 ] || [ $code = 5 ] || exit $code
    sleep 2
  done
}
until existing=$(kvctl etcd list); do sleep 2; done
{{- range $name, $keyspace := .Values.keyspaces }}
{{- if dig "create" true $keyspace }}
echo "$existing" | cut -d ' ' -f 1 | tail -n +2 | grep -qxF {{ $name }} || kvctl etcd create {{ $name }}
{{- with .options }}
kvctl etcd set {{ $name }}
{{- range $option, $value := . }} --{{ $option }}={{ toJson $value }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- range $name, $role := .Values.roles }}
kvctl role set {{ include "kvnode.shellWord" $name }}{{ if .operator }} --operator{{ end }}
{{- range $kind, $prefixes := pick $role "read" "write" "lock" }}
{{- range $prefixes }} --{{ $kind }} {{ include "kvnode.shellWord" . }}{{ end }}
{{- end }}
{{- end }}
{{- range $name, $user := .Values.users }}
kvctl user set {{ include "kvnode.shellWord" $name }}{{ range .roles }} {{ include "kvnode.shellWord" . }}{{ end }}
{{- if .passwordSecret }}
(password=${{ include "kvnode.passwordVariable" $name }}; kvctl user password {{ include "kvnode.shellWord" $name }})
{{- end }}
{{- end }}
{{- end }}

{{- define "kvnode.passwordVariable" -}}
PASSWORD_{{ sha256sum . | trunc 16 }}
{{- end }}

{{- if or .Values.keyspaces .Values.roles .Values.users }}
{{- $env := list }}
{{- range $name, $user := .Values.users }}
{{- with .passwordSecret }}
{{- $source := dict "secretKeyRef" (dict "name" . "key" "password") }}
{{- $env = append $env (dict "name" (include "kvnode.passwordVariable" $name) "valueFrom" $source) }}
{{- end }}
{{- end }}
{{- $command := list "/bin/sh" "-ec" (include "kvnode.declarations" .) }}
{{- $pod := include "kvnode.kvctlPod" (dict "root" . "command" $command "env" $env) }}
# This is not a hook, because an upgrade that repairs a cluster must not depend on that cluster. A job is
# immutable and runs once, so each revision has its own.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "kvnode.name" . }}-declare-{{ printf "%d %s" .Release.Revision $pod | sha256sum | trunc 8 }}
  labels:
    {{- include "kvnode.labels" . | nindent 4 }}
    app.kubernetes.io/component: declare
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
