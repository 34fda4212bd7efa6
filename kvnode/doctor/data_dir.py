"""Checks the contents of the data directory: format version, node identity, WAL and store.

The checks run the node's own WAL recovery on a read-only disk, so they report the same errors as a start
would. They skip the WAL and the store of a running node, because those files are changing.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing

from kvnode.doctor.finding import Finding, format_size, ok, problem_from_error, skipped, warning
from kvnode.doctor.membership import check_can_join, check_member_addresses, check_seed_addresses, members_of
from kvnode.doctor.probe import ProbeResult
from kvnode.doctor.settings import ignored_shards
from kvnode.doctor.target import Target, lock_holder
from kvnode.errors import KvnodeError, StaleDataDir, UnknownFormat
from kvnode.runtime.wal_replay import Recovered, replay
from kvnode.shard.row_layout import META
from kvnode.shard.state_machine import StateMachine
from kvnode.storage import data_format
from kvnode.storage.directory import STORE_NAME
from kvnode.storage.disk import DiskFailed, ReadOnlyDisk, RealDisk
from kvnode.storage.records import Record
from kvnode.storage.store import LmdbStore
from kvnode.storage.wal import Wal
from kvnode.types import Seconds

FORMAT = "data format"
IDENTITY = "identity"
LOG = "log"
STORE = "store"
READ_MAX: Seconds = 2.0
"""The time limit for reading the WAL. The rest of a longer WAL is not checked."""


def check_contents(
    target: Target,
    is_running: bool,
    cluster: ProbeResult | None = None,
    clock: Callable[[], float] = time.monotonic,
) -> list[Finding]:
    """Check the format, identity, WAL and store. While the node is running, check only the format.

    This blocks for up to about `READ_MAX`. `cluster` is the probe result of any member, or None if none
    responded.
    """
    if not os.path.isdir(target.path):
        return [skipped(FORMAT, "there is no data directory yet"), *check_can_join(target.config, cluster)]
    try:
        disk = ReadOnlyDisk(target.path)
        try:
            found = check_format(disk, target.path)
            if is_running:
                reason = "the node is running, and checked its WAL and store when it started"
                return [*found, skipped(LOG, reason)]
            read = _check_log(target, disk, clock, cluster)
            if lock_holder(target.path):
                return [*found, skipped(LOG, "the node was started while the doctor was reading its WAL")]
            return [*found, *read]
        except UnknownFormat as error:
            return [problem_from_error(FORMAT, error.message)]
        finally:
            disk.close_all()
    except PermissionError as error:
        text = f"{error.filename} is not readable by this user"
        return [skipped(FORMAT, text, target.permission_advice)]


def check_format(disk: RealDisk, path: str) -> list[Finding]:
    """Report the data format version. Raise `UnknownFormat` if this release does not support it."""
    marker = data_format.read_format_file(disk, path)
    version = data_format.version_of(disk, path)
    data_format.check(version, path)
    if marker is None:
        return [ok(FORMAT, f"{version.version}: no {data_format.FORMAT_NAME} yet; the next start writes it")]
    writer = f", written by kvnode {marker.release}" if marker.release else ""
    return [ok(FORMAT, f"{marker.version}{writer}")]


def _check_log(
    target: Target, disk: ReadOnlyDisk, clock: Callable[[], float], cluster: ProbeResult | None
) -> list[Finding]:
    log = Wal(disk, target.config.storage.segment_size_bytes)
    records = _TimeLimitedRecords(log.recover(), clock)
    try:
        recovered = replay(records)
    except (KvnodeError, DiskFailed) as error:
        return [problem_from_error(LOG, str(error))]
    if not recovered.records:
        return [ok(LOG, "empty: this node has not started yet"), *check_can_join(target.config, cluster)]
    is_new = recovered.identity is not None and not recovered.identity.node
    members = members_of(recovered.cluster_map)
    return [
        _check_identity(target, recovered),
        *_check_wal_and_store(target, log, recovered, records.is_complete),
        *(check_can_join(target.config, cluster) if is_new else ()),
        *check_seed_addresses(target.config, members),
        *(check_member_addresses(target.config, members) if cluster is None else ()),
    ]


class _TimeLimitedRecords:
    """An iterable over WAL records that stops after `READ_MAX`."""

    def __init__(self, records: Iterable[Record], clock: Callable[[], float]) -> None:
        self._records = records
        self._clock = clock
        self.is_complete = False
        """True if all records were read within the time limit."""

    def __iter__(self) -> Iterator[Record]:
        until = self._clock() + READ_MAX
        for record in self._records:
            yield record
            if self._clock() > until:
                return
        self.is_complete = True


def _shards(recovered: Recovered) -> int:
    """Return the number of shards. The identity has that of the last start, which a split may have raised."""
    if recovered.cluster_map is not None and recovered.cluster_map.splits:
        return len(recovered.cluster_map.shards)
    return recovered.identity.shards if recovered.identity else 0


def _check_identity(target: Target, recovered: Recovered) -> Finding:
    config = target.config
    identity = recovered.identity
    if identity is None:
        return skipped(IDENTITY, "the part of the WAL that was read contains no node identity")
    try:
        identity.expect(config.cluster.id, config.node.name, target.path)
        if recovered.cluster_map is not None:
            recovered.standing.check(recovered.cluster_map.history)
    except StaleDataDir as error:
        return problem_from_error(IDENTITY, error.message)
    except KvnodeError as error:
        return problem_from_error(IDENTITY, error.message, ": ")
    cluster = f"cluster {identity.cluster_id}"
    if not identity.node:
        return ok(IDENTITY, f"node {config.node.name}, which has not joined {cluster} yet")
    splits = recovered.cluster_map.splits if recovered.cluster_map is not None else ()
    shards = _shards(recovered)
    if config.cluster.is_shards_ignored(shards, [split.shards_before for split in splits]):
        return ignored_shards(IDENTITY, config, shards)
    return ok(IDENTITY, f"node {identity.node} of {cluster}, incarnation {identity.incarnation}")


def _check_wal_and_store(
    target: Target, log: Wal, recovered: Recovered, is_fully_read: bool
) -> list[Finding]:
    size = format_size(log.size_bytes)
    if not is_fully_read:
        found = f"the first {recovered.records} records ({size}) are intact"
        return [ok(LOG, f"{found}; the rest was not read within the time limit")]
    intact = ok(LOG, f"{recovered.records} records in {size}, all intact")
    if not os.path.isdir(os.path.join(target.path, STORE_NAME)):
        advice = "If the node had a store, restore the whole data directory"
        return [intact, warning(STORE, "the data directory has a WAL but no store", advice)]
    try:
        return [intact, _check_store(target, recovered)]
    except (KvnodeError, DiskFailed) as error:
        return [intact, problem_from_error(STORE, str(error))]


def _check_store(target: Target, recovered: Recovered) -> Finding:
    """Check that each shard's log continues where the store ends. Raise `Corrupt` if there is a gap."""
    config = target.config
    path = os.path.join(target.path, STORE_NAME)
    with closing(LmdbStore(path, config.storage.store_size_bytes_max, is_read_only=True)) as store:
        recovered.follow_store(store)
        for shard in range(_shards(recovered)):
            flushed = StateMachine.position(store.get(shard, META))
            recovered.shard(shard).log(
                shard, flushed.index, flushed.term, config.replication.entries_retained
            )
        return ok(STORE, f"{format_size(store.size_bytes)}; consistent with the WAL in every shard")
