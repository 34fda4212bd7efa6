"""A shard leader's role in a backup: it pauses commits, takes snapshots, and serves them in chunks.

`kvnode.backup.coordinator` explains why the snapshots are consistent across shards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvapi.v1 import backup_pb2, backup_peer_pb2
from kvcommon.futures import shield
from kvnode import limits, rules
from kvnode.backup.shard_delta import ShardDelta, has_changes_since
from kvnode.backup.shard_snapshot import ShardSnapshot, append_slice, commits_of, name_of, votes_of
from kvnode.errors import Compacted, Corrupt, InvalidRequest, NoLeader, Unavailable
from kvnode.protocol.raft import leader
from kvnode.routing.proposer import Proposer
from kvnode.runtime.driver import Driver
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.prefetch import Prefetcher
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.timeouts import wait_for_outcome
from kvnode.shard.replica import Replica
from kvnode.storage.memtable import Table
from kvnode.types import Index, NodeName, Seconds, Shard, Term, Txn

HOLD_MS_DEFAULT = 300
"""A pause ends after one round trip. It lasts this long only if a leader or the coordinator fails."""
HOLD_MS_MAX = 1_000
BACKUPS_MAX = 4
"""The limit on concurrent backups. Each pins a copy of the memtables and the store's old pages."""
SNAPSHOT_TTL: Seconds = 60.0
"""The time for which snapshots are kept after the coordinator's last renewal."""
EVICTABLE_AFTER: Seconds = 5.0
"""A new backup may evict one whose client has sent neither a read nor a heartbeat for this long."""
CONFIRM_TIMEOUT: Seconds = 1.0
CHUNK_SLICES = 16
CHUNK_SIZE_BYTES = 256 * 1024


class _CommitPause(NamedTuple):
    backup_id: int
    terms: dict[Replica, Term]
    since: float
    timer: asyncio.TimerHandle


@dataclass(slots=True)
class _ShardReader:
    snapshot: ShardSnapshot
    slices: Iterator[backup_pb2.BackupChunk] | None = None
    count: int = 0
    last: asyncio.Task[backup_pb2.ReadBackupResponse] | None = None


@dataclass(slots=True)
class _Backup:
    readers: dict[Shard, _ShardReader]
    expires_at: Seconds
    client_seen_at: Seconds


@dataclass(eq=False, repr=False)
class BackupParticipant:
    """Handles a backup coordinator's requests for the shards that this node leads. Call `tick` regularly."""

    me: NodeName
    driver: Driver
    replicas: Mapping[Shard, Replica]
    proposer: Proposer
    read_barrier: Callable[[Replica, NodeName, RequestContext], Awaitable[Index]]
    tables: Mapping[Shard, Table]
    pacer: Pacer
    prefetcher: Prefetcher

    def __post_init__(self) -> None:
        self._loop = self.driver.loop
        self._clock = self.driver.times.clock
        self._pause: _CommitPause | None = None
        self._backups: dict[int, _Backup] = {}
        # Errors are ignored here, because the read request that awaits the task receives them.
        self._tasks = BackgroundTasks(self._loop, lambda error: None)
        self.handlers: dict[type, Any] = {
            backup_peer_pb2.PauseCommitsRequest: self._on_pause,
            backup_peer_pb2.ResumeCommitsRequest: self._on_resume,
            backup_peer_pb2.ReadSnapshotRequest: self._on_read,
            backup_peer_pb2.KeepSnapshotRequest: self._on_keep,
        }

    def __len__(self) -> int:
        return len(self._backups)

    def tick(self) -> None:
        """Release the snapshots that their coordinator has stopped renewing."""
        for backup_id, backup in list(self._backups.items()):
            if backup.expires_at <= self._loop.time():
                self._release(backup_id)

    async def stop(self) -> None:
        """Resume commits, release all snapshots and cancel all reads."""
        self._resume_commits()
        self._backups.clear()
        await self._tasks.stop()

    async def _on_pause(
        self, request: backup_peer_pb2.PauseCommitsRequest
    ) -> backup_peer_pb2.PauseCommitsResponse:
        self.proposer.check_serving()
        self._maybe_evict()
        limits.admit(len(self._backups) + 1, BACKUPS_MAX, "backups run", node=self.me)
        if self._pause is not None:
            raise Unavailable(f"{self.me} has paused commits for another backup; retry the backup")
        terms = {
            replica: replica.raft.term for replica in self.replicas.values() if self._can_snapshot(replica)
        }
        for replica in terms:
            replica.raft.commits_paused = True
        until = self._loop.time() + min(request.hold_ms, HOLD_MS_MAX) / 1000
        self._pause = _CommitPause(
            request.backup_id, terms, self._clock(), self._loop.call_at(until, self._resume_commits)
        )
        for replica in terms:
            if replica.applied < replica.raft.commit:
                replica.waiters.for_applied(replica.raft.commit, applied := self._loop.create_future())
                await wait_for_outcome(
                    applied,
                    until,
                    lambda: Unavailable(
                        f"the disk of {self.me} lags behind those of its followers; retry the backup"
                    ),
                )
        return backup_peer_pb2.PauseCommitsResponse(
            shards=[replica.shard for replica in terms],
            unresolved=[name_of(txn) for replica in terms for txn in replica.machine.transactions.prepared],
        )

    def _maybe_evict(self) -> None:
        """At the limit of concurrent backups, evict the one whose client has been idle the longest."""
        if len(self._backups) >= BACKUPS_MAX:
            backup_id = min(self._backups, key=lambda each: self._backups[each].client_seen_at)
            if self._loop.time() >= self._backups[backup_id].client_seen_at + EVICTABLE_AFTER:
                self._release(backup_id)

    def _can_snapshot(self, replica: Replica) -> bool:
        """Return True if the replica is an intact leader that knows all commits of earlier leaders."""
        is_intact = replica.machine.rows.corruption is None and not replica.installing
        return replica.is_leader and leader.has_committed_in_term(replica.raft) and is_intact

    def _resume_commits(self) -> None:
        pause = self._pause
        self._pause = None
        if pause is not None:
            pause.timer.cancel()
            for replica in pause.terms:
                replica.raft.commits_paused = False
                if replica.is_leader:
                    leader.maybe_commit(replica.raft, self._loop.time())
                self.driver.wake(replica.shard)

    async def _on_resume(
        self, request: backup_peer_pb2.ResumeCommitsRequest
    ) -> backup_peer_pb2.ResumeCommitsResponse:
        pause = self._pause
        if pause is None or pause.backup_id != request.backup_id:
            raise Unavailable(
                f"backup aborted: {self.me} resumed commits before every leader had paused; retry the backup"
            )
        # Nothing is applied before the next loop iteration, so the snapshots below show the paused state.
        self._resume_commits()
        self._check_leads(pause.terms)
        response = backup_peer_pb2.ResumeCommitsResponse()
        readers = {}
        unresolved = {Txn(name.start, name.id) for name in request.unresolved}
        for replica in pause.terms:
            readers[replica.shard] = _ShardReader(self._snapshot(replica, request))
            response.lease_times_ms[replica.shard] = replica.machine.expiry.lease_time_ms
            response.applied[replica.shard] = replica.applied
            response.sequence_offset = max(response.sequence_offset, replica.machine.sequences.offset)
            response.commits.extend(commits_of(replica.machine, unresolved))
            response.votes[replica.shard].votes.extend(votes_of(replica.machine))
            response.pending_eventual += replica.pending_writes.size + len(replica.machine.eventual.blocked)
        response.held_us = min(int((self._clock() - pause.since) * 1e6), (1 << 32) - 1)
        now = self._loop.time()
        self._backups[request.backup_id] = _Backup(readers, expires_at=now + SNAPSHOT_TTL, client_seen_at=now)
        await self._confirm(pause.terms)
        return response

    def _snapshot(self, replica: Replica, request: backup_peer_pb2.ResumeCommitsRequest) -> ShardSnapshot:
        shard = replica.shard
        table = self.tables[shard]
        if not request.since:
            return ShardSnapshot(replica.machine, table, request.prefix[: rules.KEY_SIZE_BYTES_MAX + 1])
        since = request.since[shard % len(request.since)]  # A child continues the positions of its parent.
        if not has_changes_since(replica.machine, since):
            raise Compacted(
                f"{self.me} no longer knows which keys of shard {shard} have changed since the last cut, "
                "because it was restarted or because too many have changed",
                shard=shard,
            )
        was_split = request.shards != len(request.since)
        return ShardDelta(replica.machine, table, since, shard, request.shards if was_split else 0)

    async def _confirm(self, terms: Mapping[Replica, Term]) -> None:
        """Confirm leadership with a quorum, which proves that there was no other leader during the pause."""
        context = RequestContext(self._loop.time() + CONFIRM_TIMEOUT)

        async def confirm(replica: Replica) -> None:
            self._check_leads(terms)
            await self.read_barrier(replica, self.me, context)

        await asyncio.gather(*map(confirm, terms))
        self._check_leads(terms)

    def _check_leads(self, terms: Mapping[Replica, Term]) -> None:
        for replica, term in terms.items():
            if (
                not replica.is_leader
                or replica.raft.term != term
                or self.replicas.get(replica.shard) is not replica
            ):
                raise NoLeader(
                    f"{self.me} no longer leads shard {replica.shard}; retry the backup", shard=replica.shard
                )

    async def _on_read(
        self, request: backup_peer_pb2.ReadSnapshotRequest
    ) -> backup_peer_pb2.ReadSnapshotResponse:
        self.proposer.check_serving()
        read = request.read
        backup = self._backups.get(read.backup)
        if backup is None or read.shard not in backup.readers:
            raise InvalidRequest(
                "backup",
                f"{self.me} no longer has the backup: the node was restarted or partitioned, or a newer "
                "backup evicted this one while its client was idle. Start a new backup",
            )
        backup.client_seen_at = self._loop.time()
        reader = backup.readers[read.shard]
        if read.number == reader.count and (reader.last is None or reader.last.done()):
            if reader.last is not None:
                # Raise the previous chunk's error, because no chunk may follow a failed one.
                reader.last.result()
            reader.count += 1
            reader.last = self._tasks.start(
                self._next_chunk(read.shard, reader, request.commits), "read a backup chunk"
            )
        if reader.last is None or read.number != reader.count - 1:
            raise InvalidRequest(
                "number", f"is {read.number}, but the next chunk of shard {read.shard} is {reader.count}"
            )
        return backup_peer_pb2.ReadSnapshotResponse(read=await shield(reader.last))

    async def _next_chunk(
        self, shard: Shard, reader: _ShardReader, commits: Iterable[backup_peer_pb2.CommittedTransaction]
    ) -> backup_pb2.ReadBackupResponse:
        reader.slices = reader.slices or reader.snapshot.slices(commits)
        response = backup_pb2.ReadBackupResponse()
        size = 0
        await self.prefetcher.load({shard: [reader.snapshot.next_rows(CHUNK_SLICES, CHUNK_SIZE_BYTES)]})
        began = self._clock()
        for count, part in enumerate(reader.slices, 1):
            append_slice(response.chunk, part)
            size += part.ByteSize()
            await asyncio.sleep(self.pacer.pause(began))
            if count == CHUNK_SLICES or size >= CHUNK_SIZE_BYTES:
                return response
            began = self._clock()
        if reader.snapshot.missing:
            reason = self.proposer.corrupt_shards[shard] = (
                f"{reader.snapshot.missing} keys are missing from the store of {self.me}"
            )
            raise Corrupt(f"shard {shard}: {reason}", shard=shard)
        response.done = True
        return response

    async def _on_keep(
        self, request: backup_peer_pb2.KeepSnapshotRequest
    ) -> backup_peer_pb2.KeepSnapshotResponse:
        if not request.keep:
            self._release(request.backup_id)
        elif (backup := self._backups.get(request.backup_id)) is not None:
            backup.expires_at = self._loop.time() + SNAPSHOT_TTL
            if request.client_alive:
                backup.client_seen_at = self._loop.time()
        return backup_peer_pb2.KeepSnapshotResponse()

    def _release(self, backup_id: int) -> None:
        if self._pause is not None and self._pause.backup_id == backup_id:
            self._resume_commits()
        self._backups.pop(backup_id, None)
