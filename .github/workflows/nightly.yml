# Searches for new bugs with random inputs. Every step is a make target, so it also runs locally.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target:
          - sim-soak MINUTES=60
          - nemesis MINUTES=20
          - fuzz SECONDS=1200
          - fuzz-wire SECONDS=600
          - properties
          - mutants
          - etcd-differential SEEDS=200
          - newest
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: make ${{ matrix.target }} PYTHON=python

  etcd-compat:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo env "PATH=$PATH" make tools
      - run: sudo apt-get install --yes postgresql golang-go golang-etcd-server-dev && sudo chown -R "$USER" build
      - run: make etcd-compat PYTHON=python
