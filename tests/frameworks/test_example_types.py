"""Checks the documented examples and other ordinary uses of the SDK with `mypy --strict` and pyright.

This module is here because many examples import the frameworks. Each checker runs once for all programs.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.doc_examples import Example, examples_of
from tests.support.source_files import ROOT

REFERENCE = ROOT / "docs" / "reference"
"""These generated pages have signatures and fragments of docstrings, which are not programs."""
GUIDES = sorted(page for page in (ROOT / "docs").rglob("*.md") if REFERENCE not in page.parents)
PAGES = [ROOT / "README.md", ROOT / "client" / "README.md", *GUIDES]
EXAMPLES = [example for page in PAGES for example in examples_of(page)]
USES = Path(__file__).with_name("typed_uses.py")
INSIDE = "import asyncio, kvclient\nasync def block(kv: kvclient.AsyncClient) -> None:\n"


def program(example: Example) -> str:
    """Return an example as a module that has the line numbers of its page."""
    if not example.is_inside:
        return "\n" * (example.line - 1) + example.code
    return "\n" * (example.line - 3) + INSIDE + textwrap.indent(example.code, "    ")


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with one module for each example, named after its page and line."""
    directory = tmp_path_factory.mktemp("programs")
    for example in EXAMPLES:
        name = re.sub(r"\W", "_", f"{example.page.relative_to(ROOT)}_{example.line}")
        (directory / f"{name}.py").write_text(program(example), encoding="utf-8")
    (directory / USES.name).write_bytes(USES.read_bytes())
    return directory


def run_checker(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", *arguments], cwd=directory, capture_output=True, text=True)


def test_examples_pass_mypy(programs: Path) -> None:
    """As for an installed package, the errors inside the SDK are left to its own check."""
    settings = f"mypy_path = {ROOT / 'client'}\nfollow_imports = silent\nfollow_imports_for_stubs = true\n"
    (programs / "mypy.ini").write_text(f"[mypy]\n{settings}")
    checked = run_checker(
        programs, "mypy", "--strict", f"--cache-dir={ROOT / 'build' / 'mypy-examples'}", "."
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_examples_pass_pyright(programs: Path) -> None:
    """With `--outputjson`, pyright's launcher does not ask PyPI for a newer version."""
    (programs / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT / "client")]}))
    checked = run_checker(programs, "pyright", "--outputjson", "--pythonpath", sys.executable)
    assert checked.stdout, checked.stderr
    report = json.loads(checked.stdout)
    problems = [
        f"{Path(found['file']).name}:{found['range']['start']['line'] + 1}: {found['message']}"
        for found in report["generalDiagnostics"]
    ]
    assert not problems, "\n".join(problems)
    assert report["summary"]["filesAnalyzed"] == len(EXAMPLES) + 1


def test_examples_do_not_silence_the_checkers() -> None:
    silenced = re.compile(r"\bcast\(|# *(type|mypy|pyright):")
    assert [f"{one.page}:{one.line}" for one in EXAMPLES if silenced.search(one.code)] == []


def test_every_python_block_is_an_example() -> None:
    """A block with another fence, or one inside a list, would be neither run nor checked."""
    fence = re.compile(r"^[ >]*(```|~~~)+ *py", re.MULTILINE)
    assert sum(len(fence.findall(page.read_text(encoding="utf-8"))) for page in PAGES) == len(EXAMPLES) > 0
