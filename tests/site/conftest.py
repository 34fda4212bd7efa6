"""Builds the documentation site once for all tests of this directory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import program
from tests.support.source_files import ROOT


@pytest.fixture(scope="session")
def site() -> Path:
    """Build the site as `make docs` does, and return its directory."""
    pytest.importorskip("zensical", reason="Zensical is not installed: make test ONLY=site")
    program("npm")
    subprocess.run([sys.executable, "-m", "tools.docs_site", "build"], cwd=ROOT, check=True)
    return ROOT / "build" / "site"
