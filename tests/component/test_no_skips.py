"""With NO_SKIPS set, as in CI, a missing tool fails the run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.source_files import ROOT
from tools import proto


@pytest.mark.parametrize(("value", "code"), [("", 0), ("1", 1)])
def test_proto_check_without_npm_fails_only_with_no_skips(
    value: str, code: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The proto linter is installed with npm."""
    monkeypatch.setenv("NO_SKIPS", value)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(proto, "ENVIRONMENT", tmp_path)
    assert proto.check_style() == code


@pytest.mark.slow
@pytest.mark.parametrize(("value", "code"), [("", 0), ("1", 1)])
def test_skipped_test_fails_the_run_only_with_no_skips(
    value: str, code: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("NO_SKIPS", value)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "test_it.py").write_text("import pytest\ndef test_it(): pytest.skip('the tool is missing')\n")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest"], cwd=tmp_path, capture_output=True
    )
    assert done.returncode == code, done.stdout
