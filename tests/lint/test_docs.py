"""Checks that the documentation refers only to test paths that exist."""

from __future__ import annotations

import re

import pytest

from tests.support.source_files import ROOT, place, text_files

TESTS = ROOT / "tests"
SUITES = "|".join(sorted(path.name for path in TESTS.iterdir() if path.is_dir()))
TEST_PATH = re.compile(rf"(?<![\w/.-])tests/[\w/.*-]*|(?<=`)(?:{SUITES})/[\w/.*-]*|(?<![\w/])test_[\w*]+\.py")
"""A path from the repository's root, a path from `tests/` in backticks, or the bare name of a test module."""


def missing_paths(line: str) -> list[str]:
    """Return the test paths in a line that match no file or directory."""
    paths = [path.rstrip("./") for path in TEST_PATH.findall(line)]
    return [path for path in paths if not any(ROOT.glob(_pattern(path)))]


def _pattern(path: str) -> str:
    if path.startswith("test_"):
        return f"tests/**/{path}"
    return path if path.startswith("tests") else f"tests/{path}"


def test_documents_name_only_test_paths_that_exist() -> None:
    """The changelog describes the past, so it is exempt."""
    found = [
        f"{place(file, number)} {path}"
        for file in text_files()
        if file.suffix == ".md" and file.name != "CHANGELOG.md"
        for number, line in enumerate(file.read_text(encoding="utf-8").splitlines(), 1)
        for path in missing_paths(line)
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    "path", ["tests/unit/absent", "unit/absent/test_log.py", "golden/absent_*.txt", "test_absent.py"]
)
def test_missing_path_is_found_in_each_notation(path: str) -> None:
    """The check reports the missing path and accepts the existing paths on the same line."""
    assert missing_paths(f"See `{path}`, `lint/test_*.py`, `test_docs.py` and tests/sim/.") == [path]
