"""Checks that compiled modules avoid the patterns that mypyc miscompiles. See `compiled.py`."""

from __future__ import annotations

import ast

import pytest

from tests.lint.compiled import changed_by_mypyc
from tests.sim.compiled import PERIODIC, SIMULATOR
from tests.support.source_files import ROOT, parse, place
from tools.compiled import PACKAGES

MODULES = [ROOT / package / module for package, modules in PACKAGES.items() for module in modules]
MODULES += [ROOT / module for module in (*PERIODIC, *SIMULATOR)]


def test_compiled_modules_avoid_miscompiled_patterns() -> None:
    """The simulator runs on both builds, but it may never reach the case in which they differ."""
    assert len(MODULES) > 60
    found = [
        f"{place(file, node)}: {what}" for file in MODULES for what, node in changed_by_mypyc(parse(file))
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("source", "findings"),
    [
        ("async def f():\n    await g()", 2),
        ("def f(name, /, **fields): ...", 1),
        ("def f(name, **fields): ...", 0),
        ("def f():\n    with lock:\n        yield 1", 1),
        ("def f():\n    try:\n        yield from g()\n    finally:\n        done()", 1),
        ("@contextmanager\ndef f():\n    with lock:\n        yield 1", 0),
        ("def f():\n    with lock:\n        pass\n    yield 1", 0),
        ("for one in rest:\n    rest = rest[1:]", 1),
        ("for number in range(count):\n    if number:\n        count = 1", 1),
        ("for one in rest:\n    rest.append(one)", 0),
        ("for one in list(rest):\n    rest = []", 0),
        ("match x:\n    case [first, *others]: ...", 1),
        ("match x:\n    case [first, second]: ...", 0),
    ],
)
def test_rule_finds_miscompiled_patterns_and_accepts_similar_code(source: str, findings: int) -> None:
    assert len(list(changed_by_mypyc(ast.parse(source)))) == findings
