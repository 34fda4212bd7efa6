"""Keeps these tests out of environments without the frameworks. `make test ONLY=frameworks` runs them."""

from __future__ import annotations

from importlib.util import find_spec

if find_spec("django") is None:
    collect_ignore_glob = ["*"]
