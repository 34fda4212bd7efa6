{{- $name := include "kvnode.name" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "kvnode.labels" . | nindent 4 }}
data:
  kvnode.toml: |
    {{- include "kvnode.settingsWithShards" . | trim | nindent 4 }}

    # The first three pods cannot bootstrap a second cluster while one of these pods has data or is down.
    [cluster.seeds]
    {{- range $index := untilStep 3 (int .Values.replicas) 1 }}
    {{ $name }}-{{ $index }} = "{{ $name }}-{{ $index }}{{ include "kvnode.addressSuffix" $ }}"
    {{- end }}
  # The init container runs this script. The kubelet updates the mounted files while it waits.
  wait.sh: |
    wait_for() {
      eval "$1" || echo "$2"
      until eval "$1"; do sleep 1; done
    }
    trap 'exit 1' TERM
    wait_for 'grep -q "^$POD_NAME = " /etc/kvnode/config/kvnode.toml' \
      "$POD_NAME is not part of the release {{ .Release.Name }}. To add it, run helm upgrade with --set replicas=$((${POD_NAME##*-} + 1))."
    {{- if ne .Values.tls.mode "none" }}
    wait_for 'test -s "/etc/kvnode/tls/$POD_NAME/tls.crt"' \
      {{- if eq .Values.tls.mode "secrets" }}
      "$POD_NAME has no certificate. Issue one with kvctl cert node, and store it in the secret $POD_NAME-tls."
      {{- else }}
      "$POD_NAME has no certificate yet. If this persists, run: kubectl describe certificate $POD_NAME"
      {{- end }}
    {{- end }}
  {{- if .Values.zones.enabled }}
  # An init container runs this script, which copies a label of the Kubernetes node to the setting node.zone.
  zone.py: |
    import json
    import ssl
    import sys
    from pathlib import Path
    from urllib.request import Request, urlopen

    node, label = sys.argv[1:]
    access = Path("/etc/kvnode/kubernetes-api")
    headers = {"Authorization": f"Bearer {(access / 'token').read_text()}"}
    request = Request(f"https://kubernetes.default.svc/api/v1/nodes/{node}", headers=headers)
    with urlopen(request, timeout=30, context=ssl.create_default_context(cafile=access / "ca.crt")) as response:
        zone = json.load(response)["metadata"].get("labels", {}).get(label)
    if not zone:
        sys.exit(f"The Kubernetes node {node} has no label {label}. Add that label, or correct zones.label.")
    Path("/etc/kvnode/zone/node.zone").write_text(zone)
  {{- end }}
