{{- if and .Release.IsInstall .Values.restore.file }}
{{- $name := include "kvnode.name" . }}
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
  kvnode.toml: | {{- include "kvnode.settings" . | trim | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "2"
    # The job is kept, because its log says what to do next.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: 0
  template:
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "kvnode.container" . | nindent 10 }}
          command: [kvnode, restore, --config, /etc/kvnode/config/kvnode.toml]
          args:
            - {{ printf "/var/lib/kvnode-backup/%s" .Values.restore.file | quote }}
            - --node.name={{ $name }}-0
            - --node.advertise={{ $name }}-0{{ include "kvnode.addressSuffix" . }}
            {{- if ne .Values.tls.mode "none" }}
            # A restore only needs to know that TLS is on, and does not read the certificates.
            - --security.credentials=/etc/kvnode/tls/{{ $name }}-0
            {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvnode}
            - {name: backups, mountPath: /var/lib/kvnode-backup, readOnly: true}
            - {name: config, mountPath: /etc/kvnode/config, readOnly: true}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-{{ $name }}-0
        - name: backups
          persistentVolumeClaim:
            claimName: {{ required "restore.file needs restore.claim, the volume claim that has the file" .Values.restore.claim }}
        - name: config
          configMap:
            name: {{ $name }}-restore
{{- end }}
