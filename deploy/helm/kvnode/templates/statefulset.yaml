{{- $name := include "kvnode.name" . }}
{{- $hasTls := ne .Values.tls.mode "none" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
  annotations:
    kvnode/fixed-values: {{ include "kvnode.fixedValues" . | quote }}
    # Unlike spec.replicas, this still gives the number of members after `kubectl scale`.
    kvnode/replicas: {{ .Values.replicas | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No node is ready without a majority, so the pods must not wait for each other to start.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels: {{- include "kvnode.selector" . | nindent 6 }}
  # Nothing in this template may depend on `replicas`, or scaling would restart the pods.
  template:
    metadata:
      labels: {{- toYaml (merge (include "kvnode.selector" . | fromYaml) (.Values.podLabels | default dict)) | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: kvnode
        checksum/settings: {{ include "kvnode.settings" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      {{- $term := dict
        "topologyKey" .Values.antiAffinity.topologyKey
        "labelSelector" (dict "matchLabels" (include "kvnode.selector" . | fromYaml)) }}
      {{- if eq .Values.antiAffinity.mode "required" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list $term) | nindent 12 }}
      {{- else if eq .Values.antiAffinity.mode "preferred" }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
      {{- end }}
      # If an upgrade removed this field, Kubernetes would keep the name of the account that Helm deletes.
      serviceAccountName: {{ ternary $name "default" (not (empty .Values.zones.enabled)) }}
      {{- $spread := .Values.topologySpreadConstraints | default list }}
      {{- if and .Values.zones.enabled (not $spread) }}
      {{- $spread = list (dict
        "topologyKey" .Values.zones.label
        "maxSkew" 1
        "whenUnsatisfiable" "ScheduleAnyway"
        "labelSelector" $term.labelSelector) }}
      {{- end }}
      {{- with $spread }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        - name: wait
          {{- include "kvnode.container" . | nindent 10 }}
          command: [/bin/sh, /etc/kvnode/config/wait.sh]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/kvnode/config, readOnly: true}
            {{- if $hasTls }}
            - {name: tls, mountPath: /etc/kvnode/tls, readOnly: true}
            {{- end }}
        {{- if .Values.zones.enabled }}
        - name: zone
          {{- include "kvnode.container" . | nindent 10 }}
          command: [/opt/kvnode/bin/python, /etc/kvnode/config/zone.py, $(NODE_NAME), {{ quote .Values.zones.label }}]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/kvnode/config, readOnly: true}
            - {name: kubernetes-api, mountPath: /etc/kvnode/kubernetes-api, readOnly: true}
            - {name: zone, mountPath: /etc/kvnode/zone}
        {{- end }}
        {{- with .Values.extraInitContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      containers:
        - name: kvnode
          {{- include "kvnode.container" . | nindent 10 }}
          command: [kvnode, run, --config, /etc/kvnode/config/kvnode.toml]
          {{- include "kvnode.nodeInputs" (dict "root" .) | nindent 10 }}
          ports:
            - {name: grpc, containerPort: 7401}
            - {name: metrics, containerPort: 9401}
          # The startup probe covers only the start of Python, because /livez succeeds during a WAL replay.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        {{- include "kvnode.nodeVolumes" (dict "root" . "configMap" $name) | nindent 8 }}
        {{- if .Values.zones.enabled }}
        - name: zone
          emptyDir: {}
        # Only the init container mounts this token.
        - name: kubernetes-api
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
  # The claims are retained. With `whenScaled: Delete`, `kubectl scale` would delete data.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec: {{- include "kvnode.claim" .Values.persistence | nindent 8 }}
