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
          - sim MINUTES=60
          - nemesis MINUTES=20
          - fuzz SECONDS=1200
          - fuzz-wire SECONDS=600
          - properties
          - mutants
          - newest
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }} PYTHON=python

  debian:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        target:
          - test-all
          - etcd-compat
          - celery-suite
          - etcd-differential SEEDS=200
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The history has the previous protos.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD"
      - run: make tools
      - run: make ${{ matrix.target }}
