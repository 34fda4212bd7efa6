# Enable with `make setup && pre-commit install`. The hooks run the tools in .venv, so they use the same
# pinned versions as CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        files: ^((kvnode|client)/.*\.pyi?|pyproject\.toml)$
        pass_filenames: false
      - id: unasync
        name: synchronous client is up to date
        entry: .venv/bin/python tools/unasync.py --check
        language: system
        files: ^(client/kvclient/_a?sync/|tools/unasync\.py$)
        pass_filenames: false
      - id: proto
        name: protos are compatible, and client/kvapi is up to date
        entry: .venv/bin/python tools/proto.py check
        language: system
        files: ^(protos/|client/kvapi/|tools/proto\.py$)
        pass_filenames: false
