"""Tests that this build gives the frozen logs the same effects as the build that wrote them (invariant 37).

If a test here fails, read tests/frozen/README.md before you change anything in that directory.
"""

from __future__ import annotations

import re
import zlib

import pytest

from kvcommon import key_text
from kvnode import cluster_version, rules
from kvnode.codec.messages import Command
from kvnode.protocol import counter_value
from kvnode.shard import evaluate, row_layout, version
from kvnode.shard.growth import COMMANDS
from kvnode.shard.keyspace import evaluate as keyspace_evaluate
from kvnode.shard.keyspace.kinds import KINDS, is_logged
from tests.frozen import logs
from tests.support.keyspaces import request_of

NEWEST = cluster_version.MAX_SUPPORTED
LOGS = [
    pytest.param(number, name, marks=[pytest.mark.thorough] if name.endswith("_limits") else [])
    for number in range(cluster_version.MIN_SUPPORTED, NEWEST + 1)
    for name in logs.names_of(number)
]


def has_expected_effects(name: str) -> bool:
    """Replay one of the newest logs up to its first unexpected effect."""
    effects = logs.replay(name, logs.read(logs.path_of(NEWEST, name)))
    return all(a == b for a, b in zip(effects, logs.expected_effects(NEWEST, name), strict=True))


@pytest.mark.parametrize("restarts", [False, True], ids=["in memory", "from stored rows"])
@pytest.mark.parametrize(("number", "name"), LOGS)
def test_log_has_its_frozen_effects(number: int, name: str, restarts: bool) -> None:
    effects = logs.replay(name, logs.read(logs.path_of(number, name)), restarts=restarts)
    assert list(effects) == logs.expected_effects(number, name)


def test_rules_name_the_frozen_effects() -> None:
    """Other effects must give another digest, or builds that disagree about them would accept each other."""
    assert zlib.crc32((logs.FROZEN / str(NEWEST) / "effects.txt").read_bytes()) == rules.FROZEN_LOGS_CHECKSUM


@pytest.mark.parametrize("number", range(cluster_version.MIN_SUPPORTED, NEWEST + 1))
def test_rules_and_entries_have_their_frozen_digest(number: int) -> None:
    """This fails after any change to `kvnode.rules`, or to the fields that a log entry can have."""
    frozen = (logs.FROZEN / str(number) / "FORMAT").read_text()
    assert f"\nrules {cluster_version.digest_of(number):08x}\n" in frozen


@pytest.mark.interpreted
@pytest.mark.parametrize("name", [name for name in vars(rules) if name.isupper()])
def test_each_rule_is_part_of_the_digest(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, name, getattr(rules, name) + 1)
    assert cluster_version.compute_digest() != cluster_version.digest_of(NEWEST)


@pytest.mark.thorough
@pytest.mark.interpreted  # A compiled module has no docstring.
def test_logs_have_every_command_and_every_kind_of_row() -> None:
    operations: set[str] = set()
    prefixes: set[bytes] = set()
    for name in logs.names_of(NEWEST):
        steps = logs.read(logs.path_of(NEWEST, name))
        for command in (Command.decode(entries[0]) for _, entries in steps):
            operations.add(command.which_operation)
            if command.keyspace is not None:
                operations.add(f"keyspace.{command.keyspace.which_operation}")
        for machine, _ in logs.machines(steps, restarts=False):
            prefixes.update(key[:1] for key, _ in machine.table.scan(b"", None))
    logged = [kind for kind in KINDS if kind != "list_shard" and is_logged(request_of(**{kind: {}}))]
    assert operations >= {*COMMANDS, *(f"keyspace.{kind}" for kind in logged)}
    documented = set(re.findall(rb"^\| (\w) ", (row_layout.__doc__ or "").encode(), re.MULTILINE))
    assert prefixes == documented - {b"l"}  # Pending eventual writes do not come from the log.


@pytest.mark.thorough
def test_commands_that_the_oldest_version_lacks_are_listed_as_new() -> None:
    oldest = cluster_version.MIN_SUPPORTED
    steps = (step for name in logs.names_of(oldest) for step in logs.read(logs.path_of(oldest, name)))
    known = {Command.decode(entries[0]).which_operation for _, entries in steps}
    assert set(COMMANDS) - known == set(cluster_version.NEW_COMMANDS)


@pytest.mark.interpreted
def test_swapped_flags_change_the_effects(monkeypatch: pytest.MonkeyPatch) -> None:
    expires = version._EXPIRES
    monkeypatch.setattr(version, "_EXPIRES", version._LEASED)
    monkeypatch.setattr(version, "_LEASED", expires)
    assert not has_expected_effects("expiry")


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("module", "constant"),
    [
        (counter_value, "DIGITS_MAX"),
        (counter_value, "NUMBER_MAX"),
        (counter_value, "NUMBER_MIN"),
        (evaluate, "GREATER"),
        (key_text, "SHOWN_SIZE_BYTES_MAX"),
        (keyspace_evaluate, "COMPARE_LEASE"),
        (keyspace_evaluate, "COMPARE_MOD"),
        (keyspace_evaluate, "GREATER"),
        (keyspace_evaluate, "SORT_VALUE"),
    ],
)
def test_changed_constant_outside_the_rules_changes_the_effects(
    module: object, constant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, constant, getattr(module, constant) + 1)
    names = [name for name in logs.names_of(NEWEST) if not name.endswith("_limits")]
    assert not all(has_expected_effects(name) for name in names)
