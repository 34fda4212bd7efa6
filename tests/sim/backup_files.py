"""Runs the product's verify, restore and export on a backup file and checks the results (invariant 55)."""

from __future__ import annotations

import io
import random
from contextlib import nullcontext
from typing import NamedTuple
from unittest.mock import MagicMock, patch

from kvcommon.backup_format import BackupFile, encode_backup
from kvcommon.hashing import shard_of
from kvctl.cli import backup_options
from kvctl.cli.errors import CliError
from kvctl.cli.options import Context
from kvctl.cli.output import Output
from kvctl.commands import backup as backup_command
from kvctl.commands import import_export
from kvctl.formats import jsonl
from kvnode.backup import restore
from kvnode.config.settings import Config
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.memtable import Table
from tests.support.memory_store import MemoryStore

from .disk import SimulatedDisk

RESTORES = "a verified backup restores"
QUIET = Context(output=Output.JSON)


class Row(NamedTuple):
    """A key of a backup. `ttl_ms` is 0 for a key that never expires."""

    value: bytes
    revision: int
    create_revision: int
    version: int
    ttl_ms: int
    has_lease: bool


def rows_of(data: bytes) -> dict[bytes, Row]:
    """Return the keys of a backup file."""
    rows = {}
    for chunk in BackupFile(io.BytesIO(data)):
        has_lease = [bool(lease) for lease in chunk.leases] or [False] * len(chunk.keys)
        columns = (
            chunk.values,
            chunk.revisions,
            chunk.create_revisions,
            chunk.versions,
            chunk.ttls_ms,
            has_lease,
        )
        rows.update(zip(chunk.keys, map(Row, *columns, strict=True), strict=True))
    return rows


def verifies(data: bytes) -> bool:
    """Return True if `kvctl backup verify` accepts the file."""
    with patch.object(backup_options, "standard_input", lambda: io.BytesIO(data)):
        try:
            backup_command.verify(QUIET, "-")
        except CliError:
            return False
    return True


def damaged(data: bytes, rng: random.Random) -> bytes:
    """Return the file truncated, with a flipped bit, or without one of its chunks."""
    at = rng.randrange(len(data))
    file = BackupFile(io.BytesIO(data))
    parts = list(encode_backup(file.header, file))
    del parts[rng.randrange(1, len(parts) - 1)]
    flipped = data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
    return rng.choice((data[:at], flipped, b"".join(parts)))


def restore_into(
    config: Config, data: bytes, disk: SimulatedDisk, store: MemoryStore, now_ms: int, rng: random.Random
) -> None:
    """Restore the file as `kvnode restore` does."""
    file = BackupFile(io.BytesIO(data))
    restore.check(config, file.header)
    uid = f"{config.node.name}-restored"
    cluster_map = restore.first_map(
        config, file.header, uid, rng.getrandbits(63) or 1, now_ms, False, rng.random() < 0.5
    )
    restore.restore(config, cluster_map, file.header, file, disk, store, now_ms)


def describe_restore_mismatch(
    config: Config, data: bytes, rows: dict[bytes, Row], now_ms: int, rng: random.Random
) -> str:
    """Restore the file into an empty store. Return how that differs from `rows`, or "" if it does not."""
    store = MemoryStore(rng)
    try:
        restore_into(config, data, SimulatedDisk(rng), store, now_ms, rng)
    except Exception as error:
        return f"the restore failed: {error!r}"
    found = {}
    for shard in range(config.cluster.shards):
        state = StateMachine(Table(shard, store))
        for key, version in state.rows.scan(b"", None):
            if shard_of(key, config.cluster.shards) != shard or version.revision > state.applied:
                return (
                    f"shard {shard} begins at index {state.applied}, "
                    f"and has {key!r} at revision {version.revision}"
                )
            lease = state.expiry.leases.active.get(version.lease)
            ttl_ms = lease.ttl_ms if lease else max(0, version.expires - 1)
            found[key] = Row(
                version.value or b"",
                version.revision,
                version.create_revision,
                version.version,
                ttl_ms,
                bool(version.lease),
            )
    different = [
        (key, rows.get(key), found.get(key))
        for key in sorted({*rows, *found})
        if rows.get(key) != found.get(key)
    ]
    return (
        f"{len(different)} keys differ; the first, as saved and as restored: {different[0]}"[:600]
        if different
        else ""
    )


def exported(data: bytes) -> bytes:
    """Return the output of `kvctl export` for this backup. The file stands in for the backup stream."""
    file = BackupFile(io.BytesIO(data))
    shards = len(file.header.cut)
    chunks = [chunk for chunk in file if chunk.keys]
    cut = MagicMock(shards=range(shards))
    cut.read_shard = lambda shard: [chunk for chunk in chunks if shard_of(chunk.keys[0], shards) == shard]
    lines = io.BytesIO()
    with (
        patch("kvctl.remote.backup_stream.BackupStream", return_value=cut),
        patch.object(import_export, "open_output", lambda _: nullcontext(lines)),
    ):
        import_export.export(QUIET)
    return lines.getvalue()


def describe_export_mismatch(lines: bytes, rows: dict[bytes, Row]) -> str:
    """Compare the lines with the sorted rows that have no lease.

    Return the difference, or "" if there is none.
    """
    found = [jsonl.decode_line(line) for line in lines.splitlines()]
    expected = [
        (key, row.value, row.ttl_ms / 1000 or None) for key, row in sorted(rows.items()) if not row.has_lease
    ]
    return (
        ""
        if found == expected
        else f"wrong, missing or out of order: {sorted({*found} ^ {*expected}, key=str)[:3]}"[:600]
    )
