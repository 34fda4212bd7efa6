# Tests every commit. Every step is a make target, so it also runs locally.
name: test

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call: # The release workflow tests each tag.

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
        with:
          fetch-depth: 0 # The protos are compared with their previous version.
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test PYTHON=python
      - run: make demo

  both-tiers:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # Some tests of either tier need root, namespaces or Debian's packages.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init
    env:
      NO_SKIPS: "1"
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: make tools
      - run: make test
      - run: make test-slow
