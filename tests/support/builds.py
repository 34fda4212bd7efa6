"""Provides other builds of kvnode than the one under test, as commands that start a playground's node."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASE_0_1 = "cca3f52c11b1268742ab4fb03164a7282e16abf0"
PREVIOUS = "89b41526af14fb6ed1d5ba607d56640ff081885d"
"""The earliest commit that supports this build's oldest cluster version. See tests/frozen/README.md."""


_MAIN = "import sys; from kvnode.__main__ import main; sys.exit(main())"
_ARGUMENTS = ["run", "--config", "{config}"]


def _node(prelude: str) -> list[str]:
    return [sys.executable, "-P", "-c", f"{prelude}; {_MAIN}", *_ARGUMENTS]


THIS_BUILD = [sys.executable, "-P", "-m", "kvnode", *_ARGUMENTS]
NEXT_RELEASE = _node("from kvnode import cluster_version as v; v.newest = lambda: v.MAX_SUPPORTED + 1")
"""This build with one more cluster version, so that there is an upgrade to finish."""
CHANGED_RULE = _node("from kvnode import rules; rules.EXPIRE_MAX += 1")
"""This build with a changed rule but the same cluster version."""


def build_of(commit: str, directory: Path) -> list[str]:
    """Export a commit into `directory`, and return the command that runs its node."""
    return [*python_of(commit, directory, _MAIN), *_ARGUMENTS]


def python_of(commit: str, directory: Path, script: str) -> list[str]:
    """Export a commit into `directory`, and return the command that runs a script with its sources."""
    archive = subprocess.run(["git", "archive", commit, "kvnode", "client"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"the history lacks commit {commit[:8]}: git fetch --unshallow")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    paths = [str(directory), str(directory / "client")]
    prelude = f"import sys; sys.path[:0] = {paths}; import kvnode; assert sys.path[0] in kvnode.__file__"
    return [sys.executable, "-P", "-c", f"{prelude}\n{script}"]
