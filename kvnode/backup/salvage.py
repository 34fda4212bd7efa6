"""Builds a backup from the data directories that survive a loss of quorum, without modifying them.

For each shard, the most up-to-date log in Raft's order (last term, then length) is applied to its end,
whether or not its entries were committed. A transaction counts as committed if any of its shards says so, or
if all of them have voted and none knows an outcome. The result is not a consistent snapshot, so the `losses`
in its header describe what may be wrong.

If an entry cannot be applied, the operator ends the log before it. Skipping only that entry would not do: the
client's retries may follow it, and later entries may depend on it, as a decision depends on a vote.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvapi.v1 import members_pb2
from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvnode.backup.coordinator import header_of
from kvnode.backup.shard_snapshot import ShardSnapshot, commit_of
from kvnode.errors import Corrupt, UnusableDirectory
from kvnode.invariant import InvariantViolated
from kvnode.membership.replayed_log import (
    LOST_WRITES,
    ReplayedLog,
    commits_to_apply,
    describe_log_ends,
    format_keys,
    transaction_losses,
)
from kvnode.protocol.raft.log import RaftLog
from kvnode.runtime.wal_replay import Identity, Recovered
from kvnode.shard.expiry import EXPIRING, LEASED
from kvnode.shard.failed_entry import MarkEntry, command_name, describe_entry, failure_in
from kvnode.shard.row_layout import DATA, META
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.digests import DIGEST_KEY
from kvnode.storage.long_keys import LINK_SIZE_BYTES, ROOT_SIZE_BYTES
from kvnode.storage.memtable import Table
from kvnode.storage.store import LmdbStore, Store, successor
from kvnode.types import Entry, Index, Shard


class SurvivingDataDir(NamedTuple):
    """The contents of one surviving data directory."""

    identity: Identity
    cluster_map: members_pb2.ClusterMap
    recovered: Recovered
    store: Store
    corrupt_rows: dict[Shard, dict[bytes, None]]
    """The keys of the corrupt rows in each shard. The store treats these rows as absent."""
    problems: Sequence[str] = ()
    """Other problems found in the directory, as sentences for the loss report."""


class _Side(NamedTuple):
    """The contents of one side of a shard. The greater of two sides is more likely to be the active one."""

    applied: Index = 0
    """The index in the side's META row, or 0 without one."""
    may_be_whole: bool = False
    """False if the side has keys but no META row, which a snapshot writes last and a sweep deletes first."""
    rows: int = 0


def guess_sides(store: LmdbStore, shards: int, path: str) -> list[str]:
    """Choose each shard's side if the store has lost that record. Return sentences for the loss report."""
    if store.are_sides_known:
        return []
    report = [f"{path}: the rows that locate its shards are lost, so the salvage has searched for them."]
    flagged = []
    for shard in range(shards):
        store.assume_sides([])
        first = _read_side(store, shard)
        store.assume_sides([shard])
        second = _read_side(store, shard)
        if second > first:
            flagged.append(shard)
        if all(side.applied or side.rows for side in (first, second)):
            report.append(
                f"Shard {shard} has two copies in {path}, because a snapshot was replacing it. The salvage "
                "guesses that the newest complete copy is the right one. Writes and leases may be lost."
            )
    store.assume_sides(flagged)
    return report


def _read_side(store: LmdbStore, shard: Shard) -> _Side:
    skipped = store.skip_corrupt_rows()
    try:
        meta = store.get(shard, META)
        may_have_meta = meta is not None or shard in skipped
        rows, _ = store.count(shard, DATA, successor(DATA), sys.maxsize)
    except Corrupt:
        return _Side()
    return _Side(StateMachine.position(meta).index, may_have_meta or not rows, rows)


class _Replayed(ReplayedLog):
    """A shard that was replayed from one data directory, without its corrupt rows."""

    def __init__(
        self, shard: Shard, source: SurvivingDataDir, log: RaftLog, mark: MarkEntry | None = None
    ) -> None:
        self.source = source
        table = Table(shard, source.store)
        self.lost = [row[1:] for row in source.corrupt_rows.get(shard, ()) if row.startswith(DATA)]
        for space in (EXPIRING, LEASED) if self.lost else ():
            for row, _ in source.store.scan(shard, space, successor(space)):
                if table.get(DATA + row[9:]) is None:  # Drop the expiry index entries of lost keys.
                    table.delete(row)
        super().__init__(shard, table, log, mark)


class Salvage:
    """A backup salvaged from data directories. Show `header.losses` to the operator, then read `chunks`."""

    def __init__(
        self,
        sources: Sequence[SurvivingDataDir],
        stop_before: Mapping[Shard, Index] | None = None,
        mark: MarkEntry | None = None,
    ) -> None:
        """Replay the best log of each shard.

        Args:
            sources: The data directories.
            stop_before: For some shards, the index of the first entry to leave out.
            mark: Receives each entry before it is applied.

        Raises:
            UnusableDirectory: The directories belong to different clusters, or `stop_before` names a shard
                that does not exist.
        """
        self._stop_before = stop_before or {}
        self._mark = mark
        if len({(source.identity.cluster_id, source.cluster_map.history) for source in sources}) > 1:
            nodes = ", ".join(f"{source.identity.node} of {source.identity.cluster_id}" for source in sources)
            raise UnusableDirectory(
                f"the data directories belong to different clusters, or to different generations: {nodes}"
            )
        self._map = max((source.cluster_map for source in sources), key=lambda cluster_map: cluster_map.epoch)
        self._problems = [problem for source in sources for problem in source.problems]
        for source in sources:
            if source.cluster_map.splits != self._map.splits:
                self._problems.append(
                    f"The directory of {source.identity.node} is from before the last split, and is not "
                    "used. If shards are missing, salvage it separately."
                )
        sources = [source for source in sources if source.cluster_map.splits == self._map.splits]
        self._sources = sources
        numbers = range(len(self._map.shards))
        if unknown := [shard for shard in self._stop_before if shard not in numbers]:
            raise UnusableDirectory(
                f"--stop-before names shard {unknown[0]}, but the cluster has the shards 0 to {numbers[-1]}"
            )
        self._shards = {
            shard: best for shard in numbers if (best := self._replay_best_log(shard, sources)) is not None
        }
        if (
            0 in self._shards
            and (logged := self._shards[0].machine.placement.cluster_map)
            and logged.epoch > self._map.epoch
            and logged.splits == self._map.splits
        ):
            self._map = logged
        alive_ms = max(source.recovered.alive_ms for source in sources)
        clock = max([alive_ms << 16, *(replayed.hlc for replayed in self._shards.values())])
        self._commits = commits_to_apply(self._shards, clock)
        self.header: BackupHeader = header_of(sources[0].identity.cluster_id, self._map, clock, alive_ms)
        self.header.cut.extend(
            self._shards[shard].machine.applied if shard in self._shards else 0 for shard in numbers
        )
        self.header.sequence_offset = max(
            (replayed.machine.sequences.offset for replayed in self._shards.values()), default=0
        )
        self.header.losses.extend(self._losses())

    def _replay_best_log(self, shard: Shard, sources: Sequence[SurvivingDataDir]) -> _Replayed | None:
        logs: list[tuple[RaftLog, SurvivingDataDir]] = []
        for source in sources:
            try:
                flushed = StateMachine.position(source.store.get(shard, META))
                logs.append(
                    (source.recovered.shard(shard).log(shard, flushed.index, flushed.term, 1 << 62), source)
                )
            except Corrupt:
                self._report_corrupt(shard, source)
        logs.sort(
            key=lambda found: (found[0].last_term, found[0].last_index, not found[1].corrupt_rows.get(shard)),
            reverse=True,
        )
        for log, source in logs:
            try:
                if log.last_index:
                    return self._replay(shard, source, log)
            except (Corrupt, InvariantViolated) as error:
                self._report_corrupt(shard, source, failure_in(error))
        stores: list[_Replayed] = []
        for source in sources:
            with suppress(Corrupt):
                if next(source.store.scan(shard, DATA, successor(DATA)), None):
                    stores.append(_Replayed(shard, source, RaftLog(0, 0)))
        if stores:
            self._problems.append(
                f"Shard {shard} was recovered only up to its last flush: ALL LATER WRITES ARE LOST."
            )
        return max(stores, key=lambda store: store.machine.applied, default=None)

    def _replay(self, shard: Shard, source: SurvivingDataDir, log: RaftLog) -> _Replayed:
        stop = self._stop_before.get(shard, 0)
        # A node whose store contains the entry has survived it, and may have acknowledged later writes.
        flushed = StateMachine.position(source.store.get(shard, META)).index
        if not flushed < stop <= log.last_index:
            if shard in self._stop_before:
                reason = (
                    f"its store contains all entries up to {flushed}"
                    if stop <= flushed
                    else f"its log ends at entry {log.last_index}"
                )
                self._problems.append(
                    f"--stop-before {shard}:{stop} has no effect on {source.identity.node}, because {reason}."
                )
            return _Replayed(shard, source, log, self._mark)
        left_out = [log.entry(index) for index in range(stop, log.last_index + 1)]
        log.truncate(stop)
        replayed = _Replayed(shard, source, log, self._mark)
        counts = ", ".join(f"{count} {name}" for name, count in Counter(map(command_name, left_out)).items())
        self._problems.append(
            f"The salvage stopped before {describe_entry(shard, left_out[0])}. That entry and all later ones "
            f"are lost ({counts}). {_acknowledged_warning(shard, left_out, self._sources)} "
            "A transaction that has all its votes is kept with all its values, even if its end is lost."
        )
        return replayed

    def _report_corrupt(self, shard: Shard, source: SurvivingDataDir, failure: str = "") -> None:
        reason = failure or "it is corrupt"
        self._problems.append(f"Shard {shard} of {source.identity.node} cannot be replayed: {reason}.")

    def chunks(self) -> Iterator[BackupChunk]:
        """Yield the keys of all shards."""
        prepared = (txn for shard in self._shards.values() for txn in shard.machine.transactions.prepared)
        commits = [
            commit_of(txn, outcome)
            for txn in dict.fromkeys(prepared)
            if (outcome := self._commits.get(txn)) is not None
        ]
        for replayed in self._shards.values():
            yield from ShardSnapshot(replayed.machine, replayed.table).slices(commits)

    def _losses(self) -> Iterator[str]:
        yield from self._problems
        ends: dict[Shard, str] = {}
        for source in self._sources:
            own = {shard: found for shard, found in self._shards.items() if found.source is source}
            ends |= describe_log_ends(source.identity.node, source.recovered.alive_ms, own)
        for shard, placement in enumerate(self._map.shards):
            replayed = self._shards.get(shard)
            if replayed is None:
                yield f"Shard {shard}: ALL ITS KEYS ARE LOST. It was on {', '.join(placement.now.voters)}."
                continue
            yield ends[shard]
            corrupt_rows = replayed.source.corrupt_rows.get(shard, {})
            if DIGEST_KEY in corrupt_rows:
                yield (
                    f"Shard {shard}: the stored rows differ from those that were written. "
                    "Unknown keys may be missing, have old values, or exist although they were deleted."
                )
            if others := len(corrupt_rows.keys() - {DIGEST_KEY}) - len(replayed.lost):
                yield (
                    f"Shard {shard}: {others} other rows are corrupt and were left out. "
                    "They may have held transactions, expiry data or keys."
                )
            if replayed.lost:
                yield (
                    f"Shard {shard}: corrupt keys are lost, and later writes treated them as absent: "
                    f"{format_keys(replayed.lost)}."
                )
            if any(len(DATA + key) == LINK_SIZE_BYTES - ROOT_SIZE_BYTES for key in replayed.lost):
                yield (
                    f"Shard {shard}: a corrupt row may have held the common beginning of several long keys. "
                    "All of those keys are lost."
                )
        yield LOST_WRITES
        yield from transaction_losses(self._shards)
        yield "Eventual writes that had not taken effect in these logs are lost."
        names = ", ".join(member.name for member in self._map.members)
        yield f"Never start {names} with their old data directories again."


def _acknowledged_warning(
    shard: Shard, left_out: Sequence[Entry], sources: Sequence[SurvivingDataDir]
) -> str:
    """Say whether clients may have received acknowledgements for the entries that a salvage leaves out."""
    stop = left_out[0].index
    applied = 0
    committed = 0
    for source in sources:
        with suppress(Corrupt):
            applied = max(applied, StateMachine.position(source.store.get(shard, META)).index)
        committed = max(committed, source.recovered.shard(shard).hard_state.commit)
    if applied >= stop:
        return (
            f"WARNING: a replica has applied the entries up to {applied}, so their writes may have been "
            f"ACKNOWLEDGED, and entry {stop} does not crash every replica."
        )
    condition = f"unless entry {stop} is the one that the nodes' logs name as crashing every replica."
    # The crashing entry is committed too, so only the commands after it suggest a wrong index.
    if any(entry.index <= committed and command_name(entry) != "term_start" for entry in left_out[1:]):
        return (
            f"WARNING: the entries up to {committed} are committed, so ACKNOWLEDGED WRITES ARE PROBABLY "
            f"LOST, {condition}"
        )
    return "Acknowledged writes may be among them, " + condition
