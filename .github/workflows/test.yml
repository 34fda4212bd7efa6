# Runs for each commit. Every step is a make target, so it runs locally in the same way.
name: test

on:
  push:
  pull_request:

permissions:
  contents: read

jobs:
  first-tier:
    runs-on: ubuntu-latest
    timeout-minutes: 20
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

  second-tier:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # The tests of the systemd units need root, namespaces and Debian's packages.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init
    env:
      PYTEST_ADDOPTS: --no-skips
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: make tools
      - run: make test-slow
