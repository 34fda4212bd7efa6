"""Checks that the pure state machines depend only on their inputs."""

from __future__ import annotations

import ast

import pytest

from tests.lint.purity import banned_imports, set_iterations
from tests.support.source_files import parse, place, python_files

PURE = ("kvnode/protocol", "kvnode/shard")


def test_pure_modules_use_no_clock_io_or_global_randomness() -> None:
    """The simulator must control all three for the code in protocol/ and shard/."""
    found = [
        f"{place(file, node)} {what}"
        for file in python_files(*PURE)
        for what, node in banned_imports(parse(file))
    ]
    assert not found, "\n".join(found)


def test_pure_modules_do_not_iterate_over_sets() -> None:
    """Set order differs between processes, so the same seed would produce a different trace."""
    found = [
        f"{place(file, node)} {what}"
        for file in python_files(*PURE)
        for what, node in set_iterations(parse(file))
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("source", "findings"),
    [
        ("import time", 1),
        ("from asyncio import sleep", 1),
        ("import random\nrandom.random()", 1),
        ("from random import choice", 1),
        ("import random\ndef f(rng: random.Random): rng.random()", 0),
        ("import math", 0),
    ],
)
def test_rule_finds_only_banned_imports(source: str, findings: int) -> None:
    assert len(list(banned_imports(ast.parse(source)))) == findings


@pytest.mark.parametrize(
    ("source", "findings"),
    [
        ("for x in {1, 2}: pass", 1),
        ("for x in set(a): pass", 1),
        ("[x for x in a.keys() - b]", 1),
        ("def f(a: set[int]): return list(a)", 1),
        ("class A:\n  def f(self):\n    self.s: set[int] = set()\n    self.s.pop()", 1),
        ("def f(a: frozenset[int]): return [*a]", 1),
        ("def f(a: set[int]): return sorted(a)", 0),
        ("for x in {1: 2}: pass", 0),
        ("for x in {1: 2}.keys(): pass", 0),
        ("def f(a: set[int], x: int): return x in a", 0),
    ],
)
def test_rule_finds_only_set_iterations(source: str, findings: int) -> None:
    assert len(list(set_iterations(ast.parse(source)))) == findings
