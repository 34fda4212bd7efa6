"""Checks that the code which applies log entries takes its limits from `kvnode.rules` (invariant 37)."""

from __future__ import annotations

import ast
import re

from tests.support.source_files import ROOT

WITHOUT_EFFECT = {
    "SEQUENCED_WRITES_PER_SHARD_MAX",  # This list serves only queries, and is not replicated.
}
_BOUND = re.compile(r"^(\w*_(?:MAX|MIN|MS|COST|BYTES|WORK|DEFAULT|PER_\w+))\b.* = \W*\d", re.MULTILINE)
LOCAL_BOUNDS = {
    "protocol.lease_clock": "STEP_MAX _READING_AGE_MAX",
    "protocol.two_phase_commit.locks": "WORK_COUNTED_MIN UNSORTED_LOCKS_MAX HOLDERS_PER_UNIT _MASKS_PER_UNIT",
    "protocol.two_phase_commit.sorted_masks": "RUN_KEYS_MAX",
    "protocol.raft.decoded": "SIZE_BYTES_MAX _OBJECT_BYTES",
    "protocol.counter_value": "NUMBER_MIN NUMBER_MAX DIGITS_MAX",
    "shard.changed_keys": "BLOCK_KEYS_MAX BLOCK_OVERHEAD_BYTES",
    "shard.event_buffer": (
        "ORDINAL_MAX EVENT_OVERHEAD_BYTES _TIME_SIZE_BYTES BLOCK_SIZE_BYTES_MIN BLOCK_SIZE_BYTES_MAX"
    ),
    "shard.eventual_writes": "_RECENT_OVERHEAD_BYTES",
    "shard.expiry": "LOOKAHEAD_MS",
    "shard.keyspace.change_index": (
        "SEGMENT_CHANGES_MAX _SEGMENT_SIZE_BYTES_MAX _KEY_OVERHEAD_BYTES _KEYS_PER_UNIT"
    ),
    "shard.keyspace.evaluate": "COUNTS_CACHED_MAX",
    "shard.keyspace.history": "COLLECT_BATCH_SIZE_BYTES COLLECT_BATCHES_MAX",
    "shard.keyspace.request_limits": (
        "_ALL_OPERATIONS_MIN _REQUEST_OVERHEAD_BYTES _OPERATION_OVERHEAD_BYTES _TRANSPORT_SLACK_BYTES"
    ),
    "shard.keyspace.view": "KEYS_COUNTED_PER_ROW _PASSED_KEYS_MIN",
    "shard.leases": "_TTL_MS_STORED_MAX",
    "shard.prepared_transactions": "_KEPT_VALUES_SIZE_BYTES_MAX",
    "shard.row_layout": "_COUNTED_LINK_WORK",
    "shard.row_validation": "_KEY_SIZE_BYTES_MAX",
    "shard.rows": "_ROW_COST _TOMBSTONE_COST",
    "shard.sequences": "_NUMBER_MAX",
    "shard.space_budget": "ENTRY_OVERHEAD_BYTES",
    "shard.state_machine": "_ENTRY_COST",
}
"""The bounds outside `kvnode.rules`. Each has no effect on an entry, or a frozen log reaches it."""


def sources_of_state_machine() -> dict[str, str]:
    """Return the source of each module that the state machine imports, directly or not."""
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
    return sources


def test_state_machine_uses_no_limit_that_builds_may_differ_in() -> None:
    sources = "".join(sources_of_state_machine().values())
    assert set(re.findall(r"\blimits\.([A-Z_]+)", sources)) == WITHOUT_EFFECT


def test_state_machine_has_no_unreviewed_bound_of_its_own() -> None:
    """A new bound belongs in `kvnode.rules` if any row or result depends on it."""
    found = {
        module.removeprefix("kvnode."): " ".join(names)
        for module, source in sources_of_state_machine().items()
        if module.startswith(("kvnode.shard.", "kvnode.protocol.")) and (names := _BOUND.findall(source))
    }
    assert found == LOCAL_BOUNDS
