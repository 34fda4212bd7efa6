"""Checks that the code which applies log entries takes its limits from `kvnode.rules` (invariant 37)."""

from __future__ import annotations

import ast
import re

from tests.support.source_files import ROOT

WITHOUT_EFFECT = {
    "KEYSPACE_INDEXES_SIZE_BYTES_MAX",  # Entries never use the index of a history.
    "SEQUENCED_WRITES_PER_SHARD_MAX",  # This list serves only queries, and is not replicated.
}


def test_state_machine_uses_no_limit_that_builds_may_differ_in() -> None:
    sources: dict[str, str] = {}
    remaining = ["kvnode.shard.state_machine"]
    while remaining:
        module = remaining.pop()
        path = ROOT / f"{module.replace('.', '/')}.py"
        if module not in sources and module != "kvnode.limits" and path.exists():
            sources[module] = path.read_text()
            for node in ast.walk(ast.parse(sources[module])):
                if isinstance(node, ast.ImportFrom) and node.module:
                    assert node.module != "kvnode.limits"
                    remaining += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    assert set(re.findall(r"\blimits\.([A-Z_]+)", "".join(sources.values()))) == WITHOUT_EFFECT
