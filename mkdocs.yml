# The documentation site. Build it with `make docs`, which first copies docs/ to `docs_dir` (tools/docs_site).
site_name: kvnode
site_description: A replicated key-value store in which every request chooses its consistency.
docs_dir: build/site-source
site_dir: build/site
dev_addr: 127.0.0.1:8000
strict: true # A broken link or anchor fails the build.

nav:
  - Get started:
      - Overview: index.md
      - Installation: install.md
      - Quick start: quickstart.md
      - Changelog: repository/CHANGELOG.md
  - Concepts:
      - Consistency levels: concepts/consistency.md
      - Shards and keys: concepts/shards.md
      - Transactions: concepts/transactions.md
      - Guarantees: guarantees.md
      - Performance: performance.md
      - Scaling and limits: scaling.md
      - Glossary: glossary.md
  - Using it:
      - Python SDK: sdk.md
      - Coming from redis-py or etcdctl: translation.md
      - Watches: watch.md
      - Locks, leases and expiry: locks.md
      - Recipes: recipes.md
      - Testing your application: testing.md
      - Command line: cli.md
      - etcd's API: etcd.md
      - Frameworks:
          - Django: frameworks/django.md
          - Celery: frameworks/celery.md
          - LangGraph: frameworks/langgraph.md
          - py-key-value and FastMCP: frameworks/key_value.md
          - limits: frameworks/limits.md
  - Operating:
      - Production checklist: operations/checklist.md
      - Under systemd:
          - Overview: operations/index.md
          - Install: operations/install.md
          - Configure a node: operations/configure.md
          - Schedule backups: operations/backups.md
          - Monitor the cluster: operations/monitor.md
          - Stop and start a node: operations/restart.md
          - Upgrade and roll back: operations/upgrade.md
          - Read the logs: operations/logs.md
          - Alert runbooks: operations/alerts.md
          - Troubleshooting: operations/troubleshooting.md
          - Free disk space: operations/disk_space.md
          - Replace a disk or a host: operations/disk_failure.md
          - Grow the cluster: operations/grow.md
          - Move to a new cluster: operations/new_cluster.md
          - Several nodes on one host: operations/several_nodes.md
          - Uninstall: operations/uninstall.md
      - Deploy:
          - Containers: containers.md
          - Kubernetes: kubernetes.md
          - Security: security.md
          - Load balancers: proxies.md
      - Maintain:
          - Slow nodes: partial_failures.md
          - Membership: members.md
          - Backup and restore: backup.md
          - Undo a mistake: recovery.md
          - Migrate from etcd: etcd_migration.md
      - Observe:
          - Observability: observability.md
          - The console: console.md
          - Latency: latency.md
          - Past incidents: history.md
          - OpenTelemetry: opentelemetry.md
          - Availability: availability.md
          - Game days: game_days.md
  - Reference:
      - Settings: reference/settings.md
      - kvctl: reference/kvctl.md
      - kvnode: reference/kvnode.md
      - Errors and exit codes: reference/errors.md
      - Metrics: metrics.md
      - gRPC API: reference/grpc.md
      - Python SDK:
          - Blocking client: reference/sdk/blocking.md
          - Client for asyncio: reference/sdk/asyncio.md
          - Types and helpers: reference/sdk/types.md
          - Exceptions: reference/sdk/exceptions.md
  - Internals:
      - Architecture: architecture.md
      - Design decisions: adr/index.md
      - Protocols:
          - Leader election: protocols/election.md
          - Replication: protocols/replication.md
          - Eventual writes: protocols/eventual.md
          - Two-phase commit: protocols/two_phase_commit.md
          - Membership: protocols/members.md
          - Splitting shards: protocols/split.md
          - Failure detection: protocols/failure_detection.md
          - Gossip: protocols/gossip.md
          - Storage: protocols/storage.md
          - Keyspaces: protocols/keyspaces.md
          - gRPC transport: protocols/wire.md
          - Peer API: reference/peer_grpc.md
      - Testing:
          - Test suites: repository/tests/index.md
          - Simulation: simulation.md
          - Mutation testing: mutants.md
          - Nemesis: nemesis.md
          - Fuzzing: fuzzing.md
          - Release evidence: evidence.md
      - Project:
          - Contributing: repository/CONTRIBUTING.md
          - Releasing: releasing.md
          - Security policy: repository/SECURITY.md

validation:
  invalid_links: true
  invalid_link_anchors: true

theme:
  name: material
  font: false # Web fonts would need the internet.
  icon:
    logo: lucide/database
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.tabs.sticky
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to light mode }

extra_css:
  - stylesheets/site.css

extra:
  polyfills:
    - assets/npm/iframe-worker.js # Without a local copy, the offline plugin loads this script from a CDN.

markdown_extensions:
  - sane_lists
  - tables
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # As on GitHub.

plugins:
  - search
  - offline # The site, with its search, also works when it is opened as a file.
