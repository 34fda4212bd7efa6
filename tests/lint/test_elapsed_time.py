"""Checks that no test asserts on elapsed real time, since a busy machine can delay any process.

Assert on events or counts instead, use a virtual clock, or measure in benchmarks/. A wait that only guards
against a hang should raise an exception, as `harness.until` does.
"""

from __future__ import annotations

import ast
import re

import pytest

from tests.support.source_files import parse, place, python_files

CLOCK = re.compile(r"time\.time(_ns)?|(time\.)?(monotonic|perf_counter|process_time|thread_time)(_ns)?")
NUMERIC_FUNCTIONS = ("abs", "int", "max", "min", "round")


def count_readings(node: ast.AST, variables: dict[str, int]) -> int:
    """Return how many clock readings an expression combines. Two readings make a duration."""
    if isinstance(node, ast.Name):
        return variables.get(node.id, 0)
    if isinstance(node, ast.Call) and CLOCK.fullmatch(ast.unparse(node.func)):
        return 1
    if isinstance(node, ast.Call) and ast.unparse(node.func) not in NUMERIC_FUNCTIONS:
        return 0
    if isinstance(node, ast.BinOp | ast.Compare | ast.Call | ast.Tuple | ast.NamedExpr):
        return sum(count_readings(child, variables) for child in ast.iter_child_nodes(node))
    return 0


def find_elapsed_time_assertions(tree: ast.Module) -> set[int]:
    """Return the lines of the assertions that compare a duration, or two clock readings."""
    lines = set()
    for function in (
        node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ):
        variables: dict[str, int] = {}
        statements = (node for node in ast.walk(function) if isinstance(node, ast.Assign | ast.Assert))
        for statement in sorted(statements, key=lambda node: node.lineno):
            if isinstance(statement, ast.Assert):
                comparisons = (node for node in ast.walk(statement.test) if isinstance(node, ast.Compare))
                if any(count_readings(comparison, variables) > 1 for comparison in comparisons):
                    lines.add(statement.lineno)
                continue
            target = statement.targets[0]
            value = statement.value
            pairs = [(target, value)]
            if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
                pairs = list(zip(target.elts, value.elts, strict=False))
            variables |= {
                ast.unparse(name): count_readings(expression, variables) for name, expression in pairs
            }
    return lines


def test_tests_do_not_assert_on_elapsed_time() -> None:
    """The rule applies to helper modules too."""
    files = [file for file in python_files("tests") if CLOCK.search(file.read_text())]
    found = [
        place(file, line) for file in files for line in sorted(find_elapsed_time_assertions(parse(file)))
    ]
    assert not found, "these assertions depend on the speed of the machine:\n" + "\n".join(found)


@pytest.mark.parametrize(
    ("body", "is_rejected"),
    [
        ("began = time.monotonic(); assert time.monotonic() - began < 1", True),
        ("began = time.perf_counter(); took = time.perf_counter() - began; assert ok and took < 1", True),
        ("began, n = time.time(), 0; worst = max(n, time.time() - began); assert worst == approx(1)", True),
        ("deadline = time.monotonic() + 5; assert time.monotonic() < deadline", True),
        ("began = loop.time(); assert loop.time() - began < 1", False),
        ("began = time.monotonic(); assert done, time.monotonic() - began > 1", False),
        ("assert gate.enter(time.monotonic() + 1) == gate.enter(time.monotonic() + 2)", False),
    ],
)
def test_rule_rejects_real_durations_only(body: str, is_rejected: bool) -> None:
    """An event loop's clock may be virtual, and a deadline passed to the product is not a measurement."""
    assert bool(find_elapsed_time_assertions(ast.parse(f"def test(): {body}"))) is is_rejected
