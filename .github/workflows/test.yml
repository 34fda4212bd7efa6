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
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test PYTHON=python
      - run: make demo
      - run: make test ONLY="wire fuzz unit-slow unit-compiled simulator"
      - name: Run real clusters on the compiled wheel
        run: |
          export PYTHONSAFEPATH=1 PATH="$PWD/.venv-wheel/bin:$PWD/.venv/bin:$PATH"
          python -m pytest -q -o pythonpath= -m smoke tests/integration tests/packaging/test_compiled.py

  all-groups:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # Some tests need root, namespaces or Debian's packages.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init
    env:
      CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The history decides which groups run completely, and has the previous protos.
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run ${{ github.ref_type == 'tag' && '--all' || '' }}
      - uses: actions/upload-artifact@v4
        if: always() && github.ref_type != 'tag' # The release workflow publishes every artifact.
        with:
          name: test-results
          path: build/test-results
