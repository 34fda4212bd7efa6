"""A leader's part in a cut: it holds its shards, keeps views of them, and is read. `backups` says why that is one moment."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvapi.v1 import backup_pb2, cuts_pb2
from kvnode import limits
from kvnode.backup.shard_snapshot import ShardSnapshot, append_slice, commits_of
from kvnode.errors import Corrupt, InvalidRequest, NoLeader, Unavailable
from kvnode.protocol.raft import leader
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.timeouts import wait_for_outcome
from kvnode.shard.replica import Replica
from kvnode.storage.memtable import Table
from kvnode.types import NodeName, Seconds, Shard, Term

HOLD_MS_DEFAULT = 50
HOLD_MS_MAX = 300
CUTS_MAX = 4
"""Each keeps a copy of the memory tables, and the store from using old pages again."""
KEPT: Seconds = 60.0
"""After the last word of the node that makes the backup."""
EVICTABLE_AFTER: Seconds = 5.0
"""A new backup may evict one whose client has sent neither a read nor a heartbeat for this long."""
CONFIRM_WITHIN: Seconds = 1.0
CHUNK_SLICES = 16
CHUNK_SIZE_BYTES = 256 * 1024


class _CommitPause(NamedTuple):
    cut: int
    terms: dict[Replica, Term]
    since: float
    timer: asyncio.TimerHandle


@dataclass(slots=True)
class _Reading:
    view: ShardSnapshot
    slices: Iterator[backup_pb2.BackupChunk] | None = None
    count: int = 0
    last: asyncio.Task[backup_pb2.ReadBackupResponse] | None = None


class BackupParticipant:
    """Of one node. Call `step` regularly."""

    def __init__(
        self, me: NodeName, local: LocalReplicas, tables: Mapping[Shard, Table], background: Pacer
    ) -> None:
        self._me = me
        self._local = local
        self._tables = tables
        self._background = background
        self._loop = local.driver.loop
        self._clock = local.driver.times.clock
        self._hold: _CommitPause | None = None
        self._readings: dict[int, dict[Shard, _Reading]] = {}
        self._kept_until: dict[int, Seconds] = {}
        self._client_seen_at: dict[int, Seconds] = {}
        self._tasks = BackgroundTasks(self._loop, lambda error: None)  # (Whoever reads is told.)
        self.handlers: dict[type, Any] = {
            cuts_pb2.HoldRequest: self._on_hold,
            cuts_pb2.ReleaseRequest: self._on_release,
            cuts_pb2.ReadCutRequest: self._on_read,
            cuts_pb2.KeepCutRequest: self._on_keep,
        }

    def __len__(self) -> int:
        return len(self._readings)

    def step(self) -> None:
        """Ends the views that nobody wants any more."""
        for cut in [cut for cut, until in self._kept_until.items() if until <= self._loop.time()]:
            self._end(cut)

    async def stop(self) -> None:
        """Ends all."""
        self._go_on()
        self._readings.clear()
        await self._tasks.stop()

    async def _on_hold(self, request: cuts_pb2.HoldRequest) -> cuts_pb2.HoldResponse:
        self._local.intake.check_serving()
        self._maybe_evict()
        limits.admit(len(self._readings) + 1, CUTS_MAX, "backups run", node=self._me)
        if self._hold is not None:
            raise Unavailable(f"{self._me} holds for another backup")
        terms = {
            replica: replica.raft.term
            for replica in self._local.replicas.values()
            if self._knows_all(replica)
        }
        for replica in terms:
            replica.raft.holds_commit = True
        until = self._loop.time() + min(request.hold_ms, HOLD_MS_MAX) / 1000
        self._hold = _CommitPause(request.cut, terms, self._clock(), self._loop.call_at(until, self._go_on))
        for replica in terms:
            if replica.applied < replica.raft.commit:
                replica.waits.for_applied(replica.raft.commit, applied := self._loop.create_future())
                await wait_for_outcome(
                    applied, until, lambda: Unavailable(f"the disk of {self._me} is behind its followers'")
                )
        return cuts_pb2.HoldResponse(shards=[replica.shard for replica in terms])

    def _maybe_evict(self) -> None:
        """End the cut whose client has been silent the longest, if there is no room for another one."""
        if len(self._readings) >= CUTS_MAX:
            cut = min(self._readings, key=self._client_seen_at.__getitem__)
            if self._loop.time() >= self._client_seen_at[cut] + EVICTABLE_AFTER:
                self._end(cut)

    def _knows_all(self, replica: Replica) -> bool:
        """Whether it leads, and knows all that earlier leaders have committed."""
        is_whole = replica.machine.torn_by is None and not replica.installing
        return replica.is_leader and leader.has_committed_in_term(replica.raft) and is_whole

    def _go_on(self) -> None:
        hold = self._hold
        self._hold = None
        if hold is not None:
            hold.timer.cancel()
            for replica in hold.terms:
                replica.raft.holds_commit = False
                if replica.is_leader:
                    leader.maybe_commit(replica.raft, self._loop.time())
                self._local.driver.wake(replica.shard)

    async def _on_release(self, request: cuts_pb2.ReleaseRequest) -> cuts_pb2.ReleaseResponse:
        hold = self._hold
        if hold is None or hold.cut != request.cut:
            raise Unavailable(f"{self._me} has gone on before all nodes had answered")
        self._go_on()  # (Nothing is applied before the next turn of the event loop.)
        self._check_leads(hold.terms)
        response = cuts_pb2.ReleaseResponse()
        readings = {}
        for replica in hold.terms:
            prefix = request.prefix[: limits.KEY_SIZE_BYTES_MAX + 1]
            readings[replica.shard] = _Reading(
                ShardSnapshot(replica.machine, self._tables[replica.shard], prefix)
            )
            response.applied[replica.shard] = replica.applied
            response.sequence_offset = max(response.sequence_offset, replica.machine.sequences.offset)
            response.commits.extend(commits_of(replica.machine))
            response.pending_eventual += replica.holder.size + len(replica.machine.waiting)
        response.held_us = min(int((self._clock() - hold.since) * 1e6), (1 << 32) - 1)
        self._readings[request.cut], self._kept_until[request.cut] = readings, self._loop.time() + KEPT
        self._client_seen_at[request.cut] = self._loop.time()
        await self._confirm(hold.terms)
        return response

    async def _confirm(self, terms: Mapping[Replica, Term]) -> None:
        """Raises unless a majority still follows in the same terms: then there was no other leader while it held."""
        context = RequestContext(self._loop.time() + CONFIRM_WITHIN)

        async def confirm(replica: Replica) -> None:
            self._check_leads(terms)
            await self._local.read_barrier(replica, self._me, context)

        await asyncio.gather(*map(confirm, terms))
        self._check_leads(terms)

    def _check_leads(self, terms: Mapping[Replica, Term]) -> None:
        for replica, term in terms.items():
            if (
                not replica.is_leader
                or replica.raft.term != term
                or self._local.replicas.get(replica.shard) is not replica
            ):
                raise NoLeader(
                    f"shard {replica.shard}: {self._me} does not lead it any more", shard=replica.shard
                )

    async def _on_read(self, request: cuts_pb2.ReadCutRequest) -> cuts_pb2.ReadCutResponse:
        self._local.intake.check_serving()
        read = request.read
        reading = self._readings.get(read.backup, {}).get(read.shard)
        if reading is None:
            why = "the node was restarted or cut off, or a newer backup evicted this one while its client was silent"
            raise InvalidRequest("backup", f"{self._me} no longer has the backup: {why}. Begin another one")
        self._client_seen_at[read.backup] = self._loop.time()
        if read.number == reading.count and (reading.last is None or reading.last.done()):
            if reading.last is not None:
                reading.last.result()  # Nothing comes behind a chunk that failed.
            reading.count += 1
            reading.last = self._tasks.start(
                self._next_chunk(read.shard, reading, request.commits), "read a cut"
            )
        if reading.last is None or read.number != reading.count - 1:
            raise InvalidRequest(
                "number", f"{read.number}; the next chunk of shard {read.shard} is {reading.count}"
            )
        return cuts_pb2.ReadCutResponse(read=await asyncio.shield(reading.last))

    async def _next_chunk(
        self, shard: Shard, reading: _Reading, commits: Iterable[cuts_pb2.CutCommit]
    ) -> backup_pb2.ReadBackupResponse:
        reading.slices = reading.slices or reading.view.slices(commits)
        response = backup_pb2.ReadBackupResponse()
        size = 0
        began = self._clock()
        for count, part in enumerate(reading.slices, 1):
            append_slice(response.chunk, part)
            size += part.ByteSize()
            await asyncio.sleep(self._background.pause(began))
            if count == CHUNK_SLICES or size >= CHUNK_SIZE_BYTES:
                return response
            began = self._clock()
        if reading.view.missing:
            why = self._local.intake.damaged[shard] = (
                f"{reading.view.missing} keys are missing from the store of {self._me}"
            )
            raise Corrupt(f"shard {shard}: {why}", shard=shard)
        response.done = True
        return response

    async def _on_keep(self, request: cuts_pb2.KeepCutRequest) -> cuts_pb2.KeepCutResponse:
        if not request.keep:
            self._end(request.cut)
        elif request.cut in self._kept_until:
            self._kept_until[request.cut] = self._loop.time() + KEPT
            if request.client_alive:
                self._client_seen_at[request.cut] = self._loop.time()
        return cuts_pb2.KeepCutResponse()

    def _end(self, cut: int) -> None:
        if self._hold is not None and self._hold.cut == cut:
            self._go_on()
        self._readings.pop(cut, None)
        self._kept_until.pop(cut, None)
        self._client_seen_at.pop(cut, None)
