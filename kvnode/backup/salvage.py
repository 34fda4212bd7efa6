"""A backup from the data directories that are left when a majority is lost. Changes none of them.

Of each shard the best log (Raft's order: last term, then length) is applied to its end, committed or not. Transactions end as
any of their shards knows. That is no moment of the cluster, so `losses` says what may be wrong with it.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvapi.v1 import cuts_pb2, members_pb2, replication_pb2
from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvnode.backup.coordinator import header_of
from kvnode.backup.shard_snapshot import ShardSnapshot
from kvnode.errors import Corrupt, UnusableDirectory
from kvnode.invariant import InvariantViolated
from kvnode.protocol.clock import BOUND_AHEAD_MS
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.two_phase_commit.messages import id_of, txn_of
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.runtime.wal_replay import Identity, Recovered
from kvnode.shard.evaluate import written_keys
from kvnode.shard.expiry import EXPIRING, LEASED
from kvnode.shard.state import DATA, META
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import TxnOutcome
from kvnode.storage.memtable import Table
from kvnode.storage.store import Store, successor
from kvnode.types import Hlc, Shard, Txn

NAMED_MAX = 20
"""Of keys, and of transactions."""


class SurvivingDataDir(NamedTuple):
    """One data directory."""

    identity: Identity
    cluster_map: members_pb2.ClusterMap
    recovered: Recovered
    store: Store
    damaged: dict[Shard, dict[bytes, None]]
    """Rows that the store takes for absent."""
    troubles: Sequence[str] = ()
    """What else was wrong with it, in sentences."""


class _Replayed:
    """One shard at the end of one log. Raises `Corrupt`."""

    def __init__(self, shard: Shard, source: SurvivingDataDir, log: RaftLog) -> None:
        self.source = source
        self.table = Table(shard, source.store)
        self.lost = [row[1:] for row in source.damaged.get(shard, ()) if row.startswith(DATA)]
        for space in (EXPIRING, LEASED) if self.lost else ():
            for row, _ in source.store.scan(shard, space, successor(space)):
                if self.table.get(DATA + row[9:]) is None:  # What is lost cannot expire.
                    self.table.delete(row)
        self.machine = machine = StateMachine(self.table)
        self.votes = {txn: vote.command for txn, vote in machine.transactions.prepared.items()}
        self.ends: dict[Txn, TxnOutcome] = {**machine.transactions.ended, **machine.transactions.spreading}
        self.hlc: Hlc = 0
        for index in range(log.first_index, log.last_index + 1):
            command = replication_pb2.Command.FromString(log.entry(index).data)
            self.hlc = max(self.hlc, command.hlc)
            if command.HasField("prepare"):
                self.votes[txn_of(command.prepare.transaction)] = command.prepare
            if index > machine.applied:
                machine.apply(log.entry(index))
                machine.events.reset(index)
                self._note_end(command)

    def _note_end(self, command: replication_pb2.Command) -> None:
        if command.HasField("decide") or command.HasField("resolve"):
            txn = txn_of((command.decide if command.HasField("decide") else command.resolve).transaction)
            if not self.machine.transactions.is_forgotten(txn) and (
                end := self.machine.transactions.end_of(txn)
            ):
                self.ends[txn] = end


class Salvage:
    """Read `header`, whose `losses` a person should see first; then `chunks`."""

    def __init__(self, remains: Sequence[SurvivingDataDir]) -> None:
        """Raises `UnusableDirectory` for directories of different clusters."""
        if len({(one.identity.cluster_id, one.cluster_map.history) for one in remains}) > 1:
            whose = ", ".join(f"{one.identity.node} of {one.identity.cluster_id}" for one in remains)
            raise UnusableDirectory(
                f"these are of different clusters, or of one that was founded twice: {whose}"
            )
        self._map = max((one.cluster_map for one in remains), key=lambda one: one.epoch)
        self._troubles = [trouble for one in remains for trouble in one.troubles]
        numbers = range(len(self._map.shards))
        self._shards = {shard: best for shard in numbers if (best := self._best(shard, remains)) is not None}
        if (
            0 in self._shards
            and (logged := self._shards[0].machine.place.cluster_map)
            and logged.epoch > self._map.epoch
        ):
            self._map = logged
        self._commits = {
            txn: end for one in self._shards.values() for txn, end in one.ends.items() if end.committed
        }
        alive_ms = max(one.recovered.alive_ms for one in remains)
        clock = max([alive_ms << 16, *(one.hlc for one in self._shards.values())])
        self.header: BackupHeader = header_of(remains[0].identity.cluster_id, self._map, clock, alive_ms)
        self.header.cut.extend(
            self._shards[shard].machine.applied if shard in self._shards else 0 for shard in numbers
        )
        self.header.sequence_offset = max(
            (one.machine.sequences.offset for one in self._shards.values()), default=0
        )
        self.header.losses.extend(self._losses())

    def _best(self, shard: Shard, remains: Sequence[SurvivingDataDir]) -> _Replayed | None:
        logs: list[tuple[RaftLog, SurvivingDataDir]] = []
        for one in remains:
            try:
                flushed = StateMachine.position(one.store.get(shard, META))
                logs.append(
                    (one.recovered.shard(shard).log(shard, flushed.index, flushed.term, 1 << 62), one)
                )
            except Corrupt:
                self._troubles.append(
                    f"Shard {shard} of {one.identity.node} cannot be replayed: it is damaged."
                )
        logs.sort(
            key=lambda found: (found[0].last_term, found[0].last_index, not found[1].damaged.get(shard)),
            reverse=True,
        )
        for log, one in logs:
            try:
                if log.last_index:
                    return _Replayed(shard, one, log)
            except (Corrupt, InvariantViolated):
                self._troubles.append(
                    f"Shard {shard} of {one.identity.node} cannot be replayed: it is damaged."
                )
        stores: list[_Replayed] = []
        for one in remains:
            with suppress(Corrupt):
                if next(one.store.scan(shard, DATA, successor(DATA)), None):
                    stores.append(_Replayed(shard, one, RaftLog(0, 0)))
        if stores:
            self._troubles.append(f"Shard {shard} is as the last flush left it: ALL LATER WRITES ARE LOST.")
        return max(stores, key=lambda store: store.machine.applied, default=None)

    def chunks(self) -> Iterator[BackupChunk]:
        """All keys."""
        commits = [
            cuts_pb2.CutCommit(transaction=id_of(txn), succeeded=end.succeeded, committed_at=end.committed_at)
            for txn in {
                txn: None for one in self._shards.values() for txn in one.machine.transactions.prepared
            }
            if (end := self._commits.get(txn)) is not None
        ]
        for one in self._shards.values():
            yield from ShardSnapshot(one.machine, one.table).slices(commits)

    def _losses(self) -> Iterator[str]:
        yield from self._troubles
        for shard, place in enumerate(self._map.shards):
            one = self._shards.get(shard)
            if one is None:
                yield f"Shard {shard}: ALL ITS KEYS ARE LOST. It was on {', '.join(place.now.voters)}."
                continue
            # A stamp is a date only if no clock has ever been ahead.
            is_date = 0 < one.hlc >> 16 <= one.source.recovered.alive_ms + BOUND_AHEAD_MS
            written = f"; its last entry is of {_time(one.hlc >> 16)}" if is_date else ""
            ran = _time(one.source.recovered.alive_ms)
            yield f"Shard {shard}: from {one.source.identity.node}, which ran until {ran}{written}."
            if others := len(one.source.damaged.get(shard, ())) - len(one.lost):
                yield f"Shard {shard}: {others} other rows are damaged, and left out: of transactions, of expiry, or of keys."
            if one.lost:
                yield f"Shard {shard}: damaged keys are lost, and later writes have taken them for absent: {_keys(one.lost)}."
        yield (
            "Strong writes that were acknowledged later are lost, and of those just before it the ones that these nodes did "
            "not have yet. Writes that nobody was told about may appear."
        )
        torn = list(self._torn())
        yield from torn[:NAMED_MAX]
        if len(torn) > NAMED_MAX:
            yield f"The same holds for {len(torn) - NAMED_MAX} more transactions."
        yield "Where a shard is lost or far behind the others, transactions may be torn that no log tells of any more."
        yield "Eventual writes that had not taken effect in these logs are lost."
        yield f"Never start {', '.join(one.name for one in self._map.members)} with their old data directories again."

    def _torn(self) -> Iterator[str]:
        votes: dict[Txn, dict[Shard, replication_pb2.PrepareCommand]] = {}
        for shard, one in self._shards.items():
            for txn, vote in one.votes.items():
                votes.setdefault(txn, {})[shard] = vote
        for txn, parts in votes.items():
            end = self._commits.get(txn)
            missing = [
                shard for shard in next(iter(parts.values())).participants if not self._has(shard, txn)
            ]
            parts = {shard: vote for shard, vote in parts.items() if shard not in missing}
            if end is not None and missing:
                branches = (
                    vote.part.then if end.succeeded else vote.part.otherwise for vote in parts.values()
                )
                keys = _keys([key for branch in branches for key in written_keys(branch)])
                there, gone = (", ".join(map(str, shards)) for shards in (parts, missing))
                yield f"Transaction {txn} is there in shard {there} (keys: {keys}) and missing in shard {gone}."

    def _has(self, shard: Shard, txn: Txn) -> bool:
        """(A log may end with a decision that was never committed, and that the others have outvoted.)"""
        one = self._shards.get(shard)
        if one is None or txn in one.ends:
            return one is not None and one.ends[txn].committed
        return one.machine.transactions.state_of(txn) is not State.INIT


def _time(unix_ms: int) -> str:
    return (
        time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_ms / 1000)) if unix_ms else "an unknown time"
    )


def _keys(keys: list[bytes]) -> str:
    more = f" and {len(keys) - NAMED_MAX} more" if len(keys) > NAMED_MAX else ""
    return (", ".join(repr(key)[1:] for key in keys[:NAMED_MAX]) or "none") + more
