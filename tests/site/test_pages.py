"""Tests that the site shows the pages as a code host does, and that mistakes in them fail the build."""

from __future__ import annotations

import difflib
import re
import shutil
import subprocess
import sys
from pathlib import Path

import markdown
import pytest

from tests.site.outline import Outline, outline_of
from tests.support.source_files import ROOT
from tools.docs_site import dialect, pages


def test_each_page_has_the_structure_and_text_that_it_has_on_github(site: Path) -> None:
    differences = []
    for source in (*pages.DOCS.rglob("*.md"), *(ROOT / name for name in pages.PROJECT_PAGES)):
        if source.is_dir():
            continue
        expected = Outline(dialect.GITHUB.render(source.read_text(encoding="utf-8"))).words
        actual = outline_of((site / pages.site_path(source)).with_suffix(".html")).words
        if actual != expected:
            differences.append(
                " ".join(difflib.unified_diff(expected, actual, str(source), n=6, lineterm=""))
            )
    assert not differences, "\n\n".join(difference[:600] for difference in differences)


@pytest.mark.parametrize(
    "text",
    [
        "Text:\n- one\n  - nested\n    more\n- two\n",
        "1. one\n\n   second paragraph\n2. two\n   - nested\n",
        "Text:\n| a |\n|---|\n| `x\\|y` |\n",
    ],
)
def test_conversion_keeps_the_meaning_of_lists_and_tables(text: str) -> None:
    def rendered(source: str) -> list[str]:
        return Outline(markdown.markdown(source, extensions=["sane_lists", "tables"])).words

    expected = Outline(dialect.GITHUB.render(text)).words
    assert rendered(text) != expected
    assert rendered(dialect.convert(text, str)) == expected


def test_fences_with_instructions_for_tests_are_highlighted(site: Path) -> None:
    assert "```python async\nawait" in (pages.DOCS / "sdk.md").read_text(encoding="utf-8")
    assert '<code><span class="k">await</span>' in re.sub(
        r"<a [^>]*></a>", "", (site / "sdk.html").read_text()
    )


def test_linked_source_file_becomes_a_page(site: Path) -> None:
    assert 'mkdocs.yml.html"' in (site / "repository/CONTRIBUTING.html").read_text()
    assert "site_name:" in outline_of(site / "repository/mkdocs.yml.html").words


def test_link_to_a_missing_file_fails_the_build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "page.md").write_text("[a link](absent.py)")
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    monkeypatch.setattr(pages, "DOCS", tmp_path)
    monkeypatch.setattr(pages, "PROJECT_PAGES", ())
    with pytest.raises(pages.SiteError, match=r"links to absent\.py"):
        pages.collect()


@pytest.mark.parametrize(("anchor", "is_valid"), [("the-first-step--a_b", True), ("absent", False)])
def test_build_accepts_only_the_anchors_that_github_has(anchor: str, is_valid: bool, tmp_path: Path) -> None:
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    source = tmp_path / "build" / "site-source"
    source.mkdir(parents=True)
    (source / "index.md").write_text(f"# The `first` step & a_b\n\n[A link](index.md#{anchor})\n")
    command = [sys.executable, "-m", "zensical", "build"]
    built = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (built.returncode == 0) == is_valid, built.stderr
    assert ("anchor does not exist" in built.stdout + built.stderr) != is_valid


def test_navigation_must_list_exactly_the_pages_that_exist() -> None:
    with pytest.raises(pages.SiteError, match=r"do not exist: absent\.md"):
        pages.check_navigation([{"Part": [{"Title": "absent.md"}]}], {})
    with pytest.raises(pages.SiteError, match=r"add these pages .* sdk\.md"):
        pages.check_navigation(["index.md"], {"index.md": b""})
