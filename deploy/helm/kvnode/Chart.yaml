apiVersion: v2
name: kvnode
description: A replicated key-value store
type: application
version: 0.3.0
appVersion: 0.3.0
# Since 1.27, a StatefulSet creates a deleted volume claim again, which the replacement of a volume relies on.
kubeVersion: ">=1.27.0-0"
