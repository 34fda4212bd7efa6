# Tests every commit. Every step also runs locally.
name: test

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call: # The release workflow tests each tag.

permissions:
  contents: read

jobs:
  each-python:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test PYTHON=python
      - run: make demo
      - run: make test ONLY="wire fuzz unit-slow unit-compiled simulator directed"
      - name: Run real clusters on the compiled wheel
        run: |
          export PYTHONSAFEPATH=1 PATH="$PWD/.venv-wheel/bin:$PWD/.venv/bin:$PATH"
          python -m pytest -q -o pythonpath= -m smoke tests/integration tests/packaging/test_compiled.py

  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make demo PYTHON=python
      - run: make setup
      - run: >-
          .venv/bin/python -m pytest -q tests/integration/test_without_linux.py
          tests/integration/test_without_posix.py tests/integration/test_pytest_plugin.py

  windows:
    runs-on: windows-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: Vampire/setup-wsl@v6
        with:
          distribution: Ubuntu-24.04
          additional-packages: python3-venv
      - name: Install the server in WSL
        shell: wsl-bash {0}
        run: |
          python3 -m venv /opt/uv && /opt/uv/bin/pip install --constraint constraints.txt uv
          /opt/uv/bin/uv venv /opt/kvnode # This downloads the Python that .python-version names.
          /opt/uv/bin/uv pip install --python /opt/kvnode --constraint constraints.txt .
      - run: >-
          pip install --constraint constraints.txt "./client[cli]" hdrhistogram
          pytest pytest-asyncio pytest-timeout
      - name: Run the SDK, kvctl and the fixtures on Windows, against a node in WSL
        shell: bash
        env:
          KVTESTING_URL: kv://127.0.0.1:7401
          MSYS_NO_PATHCONV: "1"
        run: |
          wsl --exec /opt/kvnode/bin/kvnode run --preset local --node.data_dir /var/tmp/kvnode &
          for _ in $(seq 60); do kvctl --endpoints 127.0.0.1:7401 put ready yes && break; sleep 1; done
          python -m pytest -q --noconftest tests/integration/test_without_posix.py

  all-groups:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # Some tests need root, namespaces or Debian's packages.
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    env:
      # The Kubernetes node of these tests needs cgroup v1, which the runners do not have.
      PYTEST_ADDOPTS: --deselect tests/kubernetes/test_guide.py --deselect tests/kubernetes/test_failures.py
      CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The history decides which group has its turn, and has the previous protos.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run ${{ github.ref_type == 'tag' && '--all' || '' }}
      - uses: actions/upload-artifact@v4
        if: always() && github.ref_type != 'tag' # The release workflow publishes every artifact.
        with:
          name: test-results
          path: build/test-results
