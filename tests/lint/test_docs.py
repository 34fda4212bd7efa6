"""Checks the documentation's test paths and links, and the length of its invariants."""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest

from tests.support.source_files import ROOT, place, text_files

TESTS = ROOT / "tests"
SUITES = "|".join(sorted(path.name for path in TESTS.iterdir() if path.is_dir()))
TEST_PATH = re.compile(rf"(?<![\w/.-])tests/[\w/.*-]*|(?<=`)(?:{SUITES})/[\w/.*-]*|(?<![\w/])test_[\w*]+\.py")
"""A path from the repository's root, a path from `tests/` in backticks, or the bare name of a test module."""
INVARIANT_WORDS_MAX = 65


def missing_paths(line: str) -> list[str]:
    """Return the test paths in a line that match no file or directory."""
    paths = [path.rstrip("./") for path in TEST_PATH.findall(line)]
    return [path for path in paths if not any(ROOT.glob(_pattern(path)))]


def _pattern(path: str) -> str:
    if path.startswith("test_"):
        return f"tests/**/{path}"
    return path if path.startswith("tests") else f"tests/{path}"


def test_documents_name_only_test_paths_that_exist() -> None:
    found = [
        f"{place(file, number)} {path}"
        for file in text_files()
        if file.suffix == ".md"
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


@functools.cache
def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a page."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(page: Path) -> list[str]:
    """Return the relative links of a page whose file or heading does not exist."""
    text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    broken = []
    for path, anchor in re.findall(r"\]\(([^)#:\s]*)(?:#([^)]*))?\)", text):
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors_of(target)):
            broken.append(f"{path}#{anchor}")
    return broken


def test_relative_links_resolve() -> None:
    pages = [file for file in text_files() if file.suffix == ".md"]
    found = [f"{page.relative_to(ROOT)} {link}" for page in pages for link in broken_links(page)]
    assert not found, "\n".join(found)


def test_link_check_reports_missing_files_and_headings(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# The `first` step\n[a](#the-first-step) [b](page.md#second) [c](absent.md)")
    assert broken_links(page) == ["page.md#second", "absent.md#"]


def words_of_invariants(page: str) -> dict[int, int]:
    """Return the number of words in each numbered item of the section "Invariants"."""
    section = page.partition("\n## Invariants\n")[2].partition("\n#")[0]
    _, *items = re.split(r"^(\d+)\. ", section, flags=re.MULTILINE)
    return {int(number): len(text.split()) for number, text in zip(items[::2], items[1::2], strict=True)}


def test_invariants_are_short() -> None:
    """Give a further claim a new number at the end, and move a condition to the table of limits."""
    words = words_of_invariants((ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8"))
    assert words
    assert {number: count for number, count in words.items() if count > INVARIANT_WORDS_MAX} == {}


def test_words_of_an_invariant_are_counted_across_lines_and_paragraphs() -> None:
    page = "\n## Invariants\n\n1. One [two](a.md)\n   three.\n\n   Four.\n2. One.\n## Next\n3. No."
    assert words_of_invariants(page) == {1: 4, 2: 1}
