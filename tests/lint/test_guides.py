"""Checks that the paths and identifiers which the contributors' guides name in backticks exist."""

from __future__ import annotations

import functools
import re

import pytest

from tests.support.source_files import ROOT, text_files

GUIDES = ("CONTRIBUTING.md", "docs/architecture.md", "tests/frozen/README.md")
DEFINED_ELSEWHERE = {
    *("Any", "TYPE_CHECKING", "fdatasync", "grpc.aio"),
    *("Args", "Returns", "Raises", "C901", "noqa", "mermaid", "nav"),
    *(".venv", "build/site"),
}
"""Names from Python and its libraries, the keywords of tools, and the directories that `make` creates."""
NAME = re.compile(r"`([\w./*]+)`(?:\s+(?:in|from)\s+`([\w/]+\.py)`)?")
"""A path or an identifier, and the file that the text gives for it. Commands and expressions do not match."""
DEFINITION = re.compile(
    r"^ *(?:(?:class|def|async def|service|rpc|message) (\w+)|(?:self\.|[\w.]+ )?(\w+)(?:: \S| = ))",
    re.MULTILINE,
)
"""A class, a function, a variable or a field, in Python or in a proto file. A mere mention does not match."""


@functools.cache
def definitions() -> dict[str, set[str]]:
    """Return the names that each file defines, by its path with a leading slash."""
    found: dict[str, set[str]] = {}
    for file in (*text_files(), *ROOT.glob("*/kvapi/v1/*.*")):  # `text_files` omits the API.
        text = file.read_text(encoding="utf-8") if file.suffix in (".py", ".proto") else ""
        found[f"/{file.relative_to(ROOT)}"] = {one or other for one, other in DEFINITION.findall(text)}
    return found


def files_at(path: str) -> list[str]:
    """Return the files of a path, which may omit its leading directories and the suffix of a module."""
    pattern = re.compile("/" + re.escape(path.rstrip("/")).replace(r"\*", "[^/]*") + r"(/|(\.py)?$)")
    return [file for file in definitions() if pattern.search(file)]


def exists(name: str, path: str) -> bool:
    """Return True if `name` is a path or a module, or if a single file defines all of its dotted parts.

    If `path` is not empty, that file must define the name.
    """
    parts = name.split(".")
    if path:
        return any(definitions()[file].issuperset(parts) for file in files_at(path))
    if name in DEFINED_ELSEWHERE or files_at(name) or files_at("/".join(parts)):
        return True
    in_module = files_at("/".join(parts[:-1])) if len(parts) > 1 else []
    return any(parts[-1] in definitions()[file] for file in in_module) or any(
        names.issuperset(parts) for names in definitions().values()
    )


def missing_names(text: str) -> list[str]:
    """Return the paths and identifiers in a text that do not exist."""
    return [name for name, path in dict.fromkeys(NAME.findall(text)) if not exists(name, path)]


@pytest.mark.parametrize("guide", GUIDES)
def test_guide_names_only_what_exists(guide: str) -> None:
    assert missing_names((ROOT / guide).read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("kvnode/absent.py", ""),
        ("shard/absent", ""),
        ("ABSENT_TABLE", ""),
        ("StateMachine.absent", ""),
        ("routing.coroutines.absent", ""),
        ("POLICIES", " in\n`kvnode/wiring.py`"),
    ],
)
def test_missing_name_is_found_in_each_notation(name: str, place: str) -> None:
    existing = "`shard/budget`, `KV.Revoke`, `kvnode.node`, `POLICIES` in `kvnode/api/auth/policy.py`"
    assert missing_names(f"See `{name}`{place}, {existing} and `make check`.") == [name]
