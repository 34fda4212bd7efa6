# Builds the files of a release from a tag, and creates a draft release. See docs/releasing.md.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python3 -m tools.release_notes "$GITHUB_REF_NAME"

  test:
    needs: check
    uses: ./.github/workflows/test.yml

  packages:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    container: python:3.14-bookworm
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: make dist
      - uses: actions/upload-artifact@v4
        with:
          name: deb-${{ matrix.runner }}
          path: dist/*.deb
      # These files are the same on both architectures. The job "wheels" provides the compiled wheels.
      - if: matrix.runner == 'ubuntu-24.04'
        uses: actions/upload-artifact@v4
        with:
          name: sources
          path: |
            dist/*.tar.gz
            dist/*-any.whl

  wheels:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        distribution:
          - { name: kvnode, directory: . }
          - { name: kvnode-client, directory: client }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install --constraint constraints.txt cibuildwheel
      - run: cibuildwheel --config-file pyproject.toml --output-dir dist ${{ matrix.distribution.directory }}
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.distribution.name }}-${{ matrix.runner }}
          path: dist/*.whl

  draft:
    needs: [test, packages, wheels]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      - run: helm package deploy/helm/kvnode --destination dist
      - run: cd dist && sha256sum -- * > SHA256SUMS
      - run: python3 -m tools.release_notes "$GITHUB_REF_NAME" > notes.md
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md dist/*
