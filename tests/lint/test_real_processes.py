"""Checks that tests with real processes use the transport, timeout and installation of the test run."""

from __future__ import annotations

import ast
from collections.abc import Callable

import pytest

from tests.support.source_files import ROOT, parse, place, python_files

FILES = [
    *python_files("tests/integration", "tests/nemesis", "tests/packaging", "tests/power"),
    ROOT / "tests/support/cluster.py",
]


def is_bare_uri(node: ast.AST) -> bool:
    """Return True for a cluster URI that does not come from the harness."""
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str) and node.value.startswith("kv://")
    return isinstance(node, ast.Attribute) and node.attr == "uri" and ast.unparse(node.value) != "harness"


def replaces_environment_in_checkout(node: ast.AST) -> bool:
    """Return True for a call that lists a new environment and keeps the working directory."""
    options = {keyword.arg: keyword.value for keyword in node.keywords} if isinstance(node, ast.Call) else {}
    return isinstance(options.get("env"), ast.Dict) and "cwd" not in options


def find(rule: Callable[[ast.AST], bool]) -> list[str]:
    """Return the source locations that break a rule."""
    return [place(file, node) for file in FILES for node in ast.walk(parse(file)) if rule(node)]


def test_clients_get_their_uri_from_the_harness() -> None:
    """A bare URI uses kvwire even in the grpcio run, and a 5 s timeout that a busy machine can exceed."""
    assert find(is_bare_uri) == [], "use harness.connect, harness.connect_sync or harness.uri"


def test_process_with_a_new_environment_starts_outside_the_checkout() -> None:
    """Without PYTHONSAFEPATH, Python imports the working directory's sources, not the compiled wheel."""
    assert find(replaces_environment_in_checkout) == [], (
        "pass cwd, or extend the environment with `os.environ | {...}`"
    )


@pytest.mark.parametrize(
    ("code", "is_rejected"),
    [
        ("kvclient.connect_sync(cluster.uri)", True),
        ("connect(f'{house.cluster.uri}?timeout=30')", True),
        ("connect(f'kv://{address}')", True),
        ("connect(harness.uri(cluster), credentials=admin)", False),
        ("Popen(command, env={'PATH': path})", True),
        ("Popen(command, env={'PATH': path}, cwd=directory)", False),
        ("Popen(command, env=os.environ | {'PATH': path})", False),
    ],
)
def test_rules_reject_only_what_they_describe(code: str, is_rejected: bool) -> None:
    """Each rule accepts the form that its message recommends."""
    nodes = ast.walk(ast.parse(code))
    assert any(is_bare_uri(node) or replaces_environment_in_checkout(node) for node in nodes) is is_rejected
