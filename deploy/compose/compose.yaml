# Three kvnode nodes with mutual TLS. docs/containers.md explains how to build the image and use this file.
name: kvnode

x-container: &container
  image: ${IMAGE:-kvnode:0.3.0}
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-node: &node
  <<: *container
  # The image's default command would run a single node without TLS.
  command: [run]
  restart: unless-stopped
  depends_on:
    certificates:
      condition: service_completed_successfully
  # This repeats the image's health check, which an image in the OCI format does not have.
  healthcheck:
    test: [CMD, kvnode-ready]
    interval: 5s
    timeout: 5s
    start_period: 60s

x-settings: &settings
  KVNODE_NODE__LISTEN: 0.0.0.0:7401
  KVNODE_NODE__DATA_DIR: /var/lib/kvnode/data
  KVNODE_CLUSTER__ID: ${CLUSTER_ID:-compose}
  KVNODE_CLUSTER__MEMBERS: '{"n1": "n1:7401", "n2": "n2:7401", "n3": "n3:7401"}'
  KVNODE_SECURITY__CREDENTIALS: /etc/kvnode/tls
  KVNODE_METRICS__LISTEN: 0.0.0.0:9401
  KVNODE_TRACING__OTLP_ENDPOINT: ${OTLP_ENDPOINT:-}

services:
  n1:
    <<: *node
    environment:
      <<: *settings
      KVNODE_NODE__NAME: n1
      KVNODE_NODE__ADVERTISE: n1:7401
    ports: ["127.0.0.1:7401:7401"]
    volumes: ["n1-data:/var/lib/kvnode", "n1-tls:/etc/kvnode/tls:ro"]

  n2:
    <<: *node
    environment:
      <<: *settings
      KVNODE_NODE__NAME: n2
      KVNODE_NODE__ADVERTISE: n2:7401
    ports: ["127.0.0.1:7402:7401"]
    volumes: ["n2-data:/var/lib/kvnode", "n2-tls:/etc/kvnode/tls:ro"]

  n3:
    <<: *node
    environment:
      <<: *settings
      KVNODE_NODE__NAME: n3
      KVNODE_NODE__ADVERTISE: n3:7401
    ports: ["127.0.0.1:7403:7401"]
    volumes: ["n3-data:/var/lib/kvnode", "n3-tls:/etc/kvnode/tls:ro"]

  # This service creates the certificates at the first start, and then exits. It alone sees the CA's key.
  # The files are in volumes and not on the host, so they have the same owner under rootless and rootful engines.
  certificates:
    <<: *container
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    network_mode: none
    tmpfs: [/tmp]
    # Podman 4.3 ignores an empty entry point, so env runs the command.
    entrypoint: [env]
    command:
      - sh
      - -ec
      - |
        # The CA is put in place last, so an interrupted run starts over.
        if [ ! -d /pki/authority ]; then
          kvctl cert new /tmp/pki n1=n1:7401 n2=n2:7401 n3=n3:7401 --host localhost --host 127.0.0.1 \
            > /tmp/log 2>&1 || { cat /tmp/log; exit 1; }
          cd /tmp/pki
          chown -R 10001:10001 admin n1 n2 n3
          cp -a admin n1 n2 n3 /pki
          cp -aT authority /pki/authority.new
          sync -f /pki
          mv /pki/authority.new /pki/authority
        fi
        kvctl cert list /pki
    volumes:
      - pki:/pki
      - admin-tls:/pki/admin
      - n1-tls:/pki/n1
      - n2-tls:/pki/n2
      - n3-tls:/pki/n3

  # This service runs kvctl as the user admin: docker compose run --rm kvctl status
  kvctl:
    <<: *container
    profiles: [tools]
    entrypoint: [kvctl]
    command: [status]
    tmpfs: [/tmp]
    environment:
      KVCTL_ENDPOINTS: n1:7401,n2:7401,n3:7401
      KVCLIENT_CREDENTIALS: /etc/kvnode/tls
    volumes: ["admin-tls:/etc/kvnode/tls:ro"]

  otel-collector:
    image: otel/opentelemetry-collector:0.131.0
    profiles: [monitoring]
    restart: unless-stopped
    command: [--config=/etc/otelcol/config.yaml]
    volumes: ["./monitoring/otel-collector.yaml:/etc/otelcol/config.yaml:ro,z"]

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - prometheus-data:/prometheus
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ../../monitoring/prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro,z

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    restart: unless-stopped
    # Visitors can view the dashboard without logging in, and there is no admin with a default password.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/kvnode.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./monitoring/grafana-datasources.yaml:/etc/grafana/provisioning/datasources/kvnode.yaml:ro,z
      - ./monitoring/grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/kvnode.yaml:ro,z
      - ../../monitoring/grafana:/etc/grafana/dashboards:ro,z

volumes:
  pki:
  admin-tls:
  n1-tls:
  n2-tls:
  n3-tls:
  n1-data:
  n2-data:
  n3-data:
  prometheus-data:
