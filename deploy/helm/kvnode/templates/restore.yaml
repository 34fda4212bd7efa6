{{- if and .Release.IsInstall (or .Values.restore.url .Values.restore.file) }}
{{- $name := include "kvnode.name" . }}
{{- $restore := .Values.restore }}
{{- $backup := .Values.backup }}
{{- $mounts := list (dict "name" "restore-tmp" "mountPath" "/var/tmp") }}
{{- if $restore.file }}
{{- $mounts = append $mounts (dict "name" "backups" "mountPath" "/var/lib/kvnode-backup" "readOnly" true) }}
{{- end }}
{{- if $restore.identitySecret }}
{{- $mounts = append $mounts (dict "name" "identity" "mountPath" "/etc/kvnode/identity" "readOnly" true) }}
{{- end }}
{{- if $backup.caSecret }}
{{- $mounts = append $mounts (dict "name" "store-ca" "mountPath" "/etc/kvnode/store" "readOnly" true) }}
{{- end }}
{{- $inputs := dict "root" . "pod" (printf "%s-0" $name) "configMap" (printf "%s-restore" $name) "mounts" $mounts }}
{{- if $backup.caSecret }}
{{- $_ := set $inputs "env" (list (dict "name" "SSL_CERT_FILE" "value" "/etc/kvnode/store/ca.crt")) }}
{{- end }}
{{- with $backup.storeSecret }}
{{- $_ := set $inputs "envFrom" (list (dict "secretRef" (dict "name" .))) }}
{{- end }}
# The StatefulSet adopts this claim by its name. checks.yaml has verified that it does not exist yet.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  labels: {{- include "kvnode.selector" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "1"
    # The default policy would delete an existing claim before it creates this one.
    helm.sh/hook-delete-policy: hook-failed
spec: {{- include "kvnode.claim" .Values.persistence | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-restore
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  kvnode.toml: | {{- include "kvnode.settingsWithShards" . | trim | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "2"
    helm.sh/hook-output-log-policy: hook-failed
    # The job is kept, because its log says what to do next.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: 0
  template:
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: kvnode
          {{- include "kvnode.container" . | nindent 10 }}
          command: [kvnode, restore, --config, /etc/kvnode/config/kvnode.toml]
          args:
            - {{ $restore.url | default (printf "/var/lib/kvnode-backup/%s" $restore.file) | quote }}
            {{- with $restore.at }}
            - {{ printf "--at=%s" . | quote }}
            {{- end }}
            {{- if $restore.identitySecret }}
            - --identity=/etc/kvnode/identity/identity
            {{- end }}
          {{- include "kvnode.nodeInputs" $inputs | nindent 10 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-{{ $name }}-0
        - name: restore-tmp
          emptyDir: {}
        {{- with $backup.caSecret }}
        - name: store-ca
          secret:
            secretName: {{ quote . }}
        {{- end }}
        {{- if $restore.file }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ required "restore.file needs restore.claim, the volume claim that has the file" $restore.claim | quote }}
        {{- end }}
        {{- with $restore.identitySecret }}
        - name: identity
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- include "kvnode.nodeVolumes" $inputs | nindent 8 }}
{{- end }}
