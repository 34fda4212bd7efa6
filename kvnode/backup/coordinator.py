"""Coordinates a consistent backup of all shards, and relays its data from the shard leaders to the client.

A backup shows the cluster at a single point in time (invariant 26). No entry is visible before its leader
commits it, so the coordinator asks all leaders to pause commits. The backup's point in time is the moment
when the last leader has paused. Each leader then takes a snapshot of its committed state and resumes.

If a transaction is committed in the snapshot of its anchor shard, the other snapshots contain all its votes,
and the transaction is completed from them. If the snapshots have all votes but no decision, the client may
already have its response, so the backup waits for the decision. Any other transaction has taken effect
nowhere. A backup takes no locks (docs/adr/0018-backups-without-locks.md).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from kvapi.v1 import backup_pb2, backup_peer_pb2
from kvapi.v1.two_phase_commit_pb2 import TransactionId
from kvcommon.member_names import node_of
from kvnode import __version__, rules
from kvnode.backup.participant import (
    CONFIRM_TIMEOUT,
    HOLD_MS_DEFAULT,
    HOLD_MS_MAX,
    SNAPSHOT_TTL,
    BackupParticipant,
)
from kvnode.backup.shard_snapshot import commit_of
from kvnode.codec.messages import DecideResponse
from kvnode.errors import ChangeRefused, Compacted, InvalidRequest, KvnodeError, NoSpace, Unavailable
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import REMOVE, ClusterMap
from kvnode.protocol.two_phase_commit.messages import COMMITTED, FAILED
from kvnode.protocol.two_phase_commit.participant import branch_of_votes
from kvnode.routing.proposer import Proposer
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.security.principal import CALLER
from kvnode.shard.transaction_table import TxnOutcome
from kvnode.types import Hlc, NodeName, Seconds, Shard, Txn

IDLE_MAX: Seconds = 300.0
READ_TIMEOUT: Seconds = 10.0
CONTINUOUS_CLUSTER_VERSION_MIN = 5


def header_of(cluster_id: str, cluster_map: ClusterMap, hlc: Hlc, taken_ms: int) -> backup_pb2.BackupHeader:
    """Return a backup's header. It omits tokens, because a restore must not revive a revoked one."""
    header = backup_pb2.BackupHeader(
        release=__version__, cluster_id=cluster_id, hlc=hlc, taken_ms=taken_ms, access=cluster_map.access
    )
    header.generation = cluster_map.history
    header.access.ClearField("tokens")
    header.nodes.extend(sorted(map(node_of, cluster_map.taken)))
    staying = {node_of(member.name) for member in cluster_map.members if member.plan != REMOVE}
    header.removed_nodes.extend(name for name in header.nodes if name not in staying)
    return header


def _caller() -> str:
    return str(CALLER.get())


@dataclass(slots=True)
class _Backup:
    owner: str
    """The caller who has begun the backup. To every other caller, the backup is unknown."""
    leaders: dict[Shard, NodeName]
    commits: list[backup_peer_pb2.CommittedTransaction]
    read_at: Seconds
    renewed_at: Seconds


@dataclass(eq=False, repr=False, kw_only=True)
class BackupCoordinator(Subsystem):
    """Coordinates the backups that clients take through this node."""

    me: NodeName
    cluster_id: str
    cluster_map: Callable[[], ClusterMap]
    participant: BackupParticipant
    proposer: Proposer
    detector: FailureDetector
    transport: Transport
    loop: asyncio.AbstractEventLoop
    hlc_now: Callable[[], Hlc]
    wall_ms: Callable[[], int]
    secrets: random.Random
    decision_of: Callable[[Txn, Shard], Awaitable[DecideResponse]]
    """Returns the decision of a transaction, given its anchor. See `Pushes.decision_of`."""

    def __post_init__(self) -> None:
        self._running: dict[int, _Backup] = {}
        # Errors are ignored, because an unreachable participant releases its snapshots after a timeout.
        self._tasks = BackgroundTasks(self.loop, lambda error: None)

    def tick(self) -> None:
        """Keep the snapshots of active backups alive, and release those of idle backups."""
        self.participant.tick()
        now = self.loop.time()
        for backup_id, backup in list(self._running.items()):
            if now >= backup.read_at + IDLE_MAX:
                self._renew_or_release(backup_id, self._running.pop(backup_id).leaders.values(), False)
            elif now >= backup.renewed_at + SNAPSHOT_TTL / 4:
                backup.renewed_at = now
                self._renew_or_release(backup_id, backup.leaders.values(), True)

    async def stop(self) -> None:
        """Cancel all background tasks and stop the participant."""
        await asyncio.gather(self._tasks.stop(), self.participant.stop())

    async def begin(self, request: backup_pb2.BeginBackupRequest) -> backup_pb2.BeginBackupResponse:
        """Make one attempt to snapshot all shards. Raises `Unavailable` if a retry may succeed."""
        self.proposer.check_serving()
        self.proposer.check_no_split_restore()
        self._check(request)
        backup_id = self.secrets.getrandbits(64)
        me = self.me
        members = [
            member.name
            for member in self.cluster_map().members
            if member.name == me or (member.uid and not self.detector.suspected(member.name))
        ]
        shards = len(self.cluster_map().shards)
        try:
            hold_ms = request.hold_ms or HOLD_MS_DEFAULT
            leaders, unresolved = await self._pause_commits(backup_id, members, hold_ms)
            # Release the remote nodes first, because their messages take longer.
            names = sorted(dict.fromkeys(leaders.values()), key=lambda name: name == me)
            releases = (
                self._call(
                    name,
                    backup_peer_pb2.ResumeCommitsRequest(
                        backup_id=backup_id,
                        prefix=request.prefix,
                        unresolved=unresolved,
                        since=request.since,
                        shards=shards,
                    ),
                )
                for name in names
            )
            responses = dict(zip(names, await asyncio.gather(*releases), strict=True))
            commits = await self._commits_to_apply(
                (vote for shard, name in leaders.items() for vote in responses[name].votes[shard].votes),
                (commit for response in responses.values() for commit in response.commits),
                request.continuous,
            )
            if shards != len(self.cluster_map().shards):  # The leaders may not have covered all keys.
                raise Unavailable("the shards were split while the backup began; retry the backup")
        except BaseException:
            self._renew_or_release(backup_id, members, False)
            raise
        self._renew_or_release(backup_id, [name for name in members if name not in responses], False)
        hlc = max(self.hlc_now(), *(response.message.sent_at for response in responses.values()))
        header = header_of(self.cluster_id, self.cluster_map(), hlc, self.wall_ms())
        header.cut.extend(responses[leaders[shard]].applied[shard] for shard in sorted(leaders))
        if request.continuous:
            header.since.extend(request.since)
            header.lease_times_ms.extend(
                responses[leaders[shard]].lease_times_ms[shard] for shard in sorted(leaders)
            )
        header.sequence_offset = max(response.sequence_offset for response in responses.values())
        header.pending_eventual = sum(response.pending_eventual for response in responses.values())
        self._running[backup_id] = _Backup(_caller(), leaders, commits, self.loop.time(), self.loop.time())
        return backup_pb2.BeginBackupResponse(
            backup=backup_id, header=header, held_us=max(response.held_us for response in responses.values())
        )

    def _check(self, request: backup_pb2.BeginBackupRequest) -> None:
        cluster_map = self.cluster_map()
        if request.hold_ms > HOLD_MS_MAX:
            raise InvalidRequest("hold_ms", f"is {request.hold_ms}, must be at most {HOLD_MS_MAX}")
        if len(request.prefix) > rules.KEY_SIZE_BYTES_MAX:
            raise InvalidRequest(
                "prefix", f"is longer than the maximum key size of {rules.KEY_SIZE_BYTES_MAX} bytes"
            )
        if request.prefix if request.continuous else request.since:
            raise InvalidRequest("continuous", "is required with since, and is not allowed with a prefix")
        if request.continuous and cluster_map.level < CONTINUOUS_CLUSTER_VERSION_MIN:
            raise ChangeRefused(
                f"a continuous backup needs cluster version {CONTINUOUS_CLUSTER_VERSION_MIN}, but the "
                f"cluster has version {cluster_map.level}: upgrade all nodes, and run "
                "kvctl node finish-upgrade"
            )
        if request.since and request.since_generation != cluster_map.history:
            raise Compacted("the last cut is of another cluster, or from before a restore or a recovery")
        if request.since and len(cluster_map.shards) % len(request.since):
            raise Unavailable(f"{self.me} does not know the shards of the last cut yet; retry the backup")

    async def _commits_to_apply(
        self,
        votes: Iterable[backup_peer_pb2.SnapshotVote],
        applied: Iterable[backup_peer_pb2.CommittedTransaction],
        is_continuous: bool,
    ) -> list[backup_peer_pb2.CommittedTransaction]:
        """Return the commit of each transaction that has a vote in a snapshot and belongs in the backup.

        Another snapshot has applied it, or it has all its votes in the snapshots and then commits.
        """
        found: dict[Txn, list[backup_peer_pb2.SnapshotVote]] = {}
        for vote in votes:
            found.setdefault(Txn(vote.transaction.start, vote.transaction.id), []).append(vote)
        known = {Txn(commit.transaction.start, commit.transaction.id): commit for commit in applied}
        complete = {
            txn: self._outcome_of(txn, own[0].anchor, succeeded, is_continuous)
            for txn, own in found.items()
            if (succeeded := branch_of_votes([vote.matched for vote in own], own[0].participants)) is not None
        }
        outcomes = await asyncio.gather(*complete.values())
        late = [commit_of(txn, end) for txn, end in zip(complete, outcomes, strict=True) if end.committed]
        return [known[txn] for txn in found if txn in known] + late

    async def _outcome_of(self, txn: Txn, anchor: Shard, succeeded: bool, is_continuous: bool) -> TxnOutcome:
        try:
            decision = await self.decision_of(txn, anchor)
        except NoSpace:
            if is_continuous:  # An abort changes no key, so no later delta would undo the assumed commit.
                raise
            # A full disk must not prevent a backup. After a crash at this moment, a push would commit too.
            return TxnOutcome(True, succeeded, self.hlc_now())
        if decision.state == FAILED:
            raise Unavailable(f"the outcome of transaction {txn} is no longer known; retry the backup")
        return TxnOutcome(decision.state == COMMITTED, decision.succeeded, decision.committed_at)

    async def _pause_commits(
        self, backup_id: int, names: list[NodeName], hold_ms: int
    ) -> tuple[dict[Shard, NodeName], list[TransactionId]]:
        """Pause commits in all shards. Return their leaders, and the transactions with unresolved votes."""
        leaders: dict[Shard, NodeName] = {}
        unresolved: dict[Txn, TransactionId] = {}
        pending = dict.fromkeys(names)
        shards = range(len(self.cluster_map().shards))
        done = asyncio.Event()
        errors: list[str] = []

        async def hold(name: NodeName) -> None:
            try:
                held = await self._call(
                    name, backup_peer_pb2.PauseCommitsRequest(backup_id=backup_id, hold_ms=hold_ms)
                )
                leaders.update({shard: name for shard in held.shards if shard in shards})
                unresolved.update({Txn(each.start, each.id): each for each in held.unresolved})
            except KvnodeError as error:
                errors.append(error.message)
            del pending[name]
            if not pending or len(leaders) == len(shards):
                done.set()

        for name in names:
            self._tasks.start(hold(name), f"pause commits on {name}")
        self.loop.call_later(hold_ms / 1000, done.set)
        await done.wait()
        if missing := [shard for shard in shards if shard not in leaders]:
            reason = "; ".join(
                [*errors, *(f"{name} did not respond within {hold_ms} ms" for name in pending)]
            )
            raise Unavailable(
                f"cannot back up shard {missing[0]}: {reason or 'it has no leader'}", shard=missing[0]
            )
        return dict(leaders), list(unresolved.values())

    async def read(self, request: backup_pb2.ReadBackupRequest) -> backup_pb2.ReadBackupResponse:
        """Return one chunk of a shard's snapshot. Raises `Unavailable` if the request may be retried."""
        backup = self._own_backup(request.backup)
        if backup is None:
            raise InvalidRequest(
                "backup",
                f"is unknown to {self.me}: the node was restarted, or nothing was read for "
                f"{IDLE_MAX:.0f} s. Start a new backup",
            )
        if request.shard not in backup.leaders:
            raise InvalidRequest(
                "shard", f"there is no shard {request.shard}, the cluster has {len(backup.leaders)}"
            )
        backup.read_at = self.loop.time()
        peer_request = backup_peer_pb2.ReadSnapshotRequest(
            read=request, commits=() if request.number else backup.commits
        )
        response: backup_peer_pb2.ReadSnapshotResponse = await self._call(
            backup.leaders[request.shard], peer_request, READ_TIMEOUT
        )
        return response.read

    async def keep(self, request: backup_pb2.KeepBackupRequest) -> backup_pb2.KeepBackupResponse:
        """Relay the client's heartbeat to the nodes that have the snapshots. Ignore an unknown backup.

        A heartbeat does not count as a read, because a client whose output is stalled must not pin the
        stores' old pages forever.
        """
        if (backup := self._own_backup(request.backup)) is not None:
            self._renew_or_release(request.backup, backup.leaders.values(), True, client_alive=True)
        return backup_pb2.KeepBackupResponse()

    async def end(self, request: backup_pb2.EndBackupRequest) -> backup_pb2.EndBackupResponse:
        """Release the snapshots of a backup. Ignore an unknown backup."""
        if (backup := self._own_backup(request.backup)) is not None:
            del self._running[request.backup]
            self._renew_or_release(request.backup, backup.leaders.values(), False)
        return backup_pb2.EndBackupResponse()

    def _own_backup(self, backup_id: int) -> _Backup | None:
        backup = self._running.get(backup_id)
        return backup if backup is not None and backup.owner == _caller() else None

    def _renew_or_release(
        self, backup_id: int, names: Iterable[NodeName], keep: bool, client_alive: bool = False
    ) -> None:
        for name in dict.fromkeys(names):
            request = backup_peer_pb2.KeepSnapshotRequest(
                backup_id=backup_id, keep=keep, client_alive=client_alive
            )
            self._tasks.start(self._call(name, request), f"renew or release a backup on {name}")

    async def _call(self, name: NodeName, request: Any, timeout: Seconds = 2 * CONFIRM_TIMEOUT) -> Any:
        if name == self.me:
            return await self.participant.handlers[type(request)](request)
        try:
            return await self.transport.call(name, request, timeout)
        except PeerUnreachable as error:
            raise Unavailable(f"{name} does not respond ({error})") from error
