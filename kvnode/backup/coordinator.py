"""Makes a cut of all shards, and passes its keys on from the nodes that keep them.

Invariant 26: a backup is the cluster at one moment. Nobody hears of an entry before its leader has committed it. So all leaders
stop committing; when the last has said so, that is the moment; each keeps a view of what is committed, and goes on. A
transaction that is committed in its anchor's view has all its votes in the others' views, and is completed from them; any other
has taken effect nowhere. Nothing is locked and nothing written: docs/adr/0018-a-cut-without-locks.md.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from kvapi.v1 import backup_pb2, cuts_pb2
from kvnode import __version__, limits
from kvnode.backup.participant import CONFIRM_WITHIN, HOLD_MS_DEFAULT, HOLD_MS_MAX, KEPT, BackupParticipant
from kvnode.errors import InvalidRequest, KvnodeError, Unavailable
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import REMOVE, ClusterMap, node_of
from kvnode.routing.proposer import Proposer
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import Hlc, NodeName, Seconds, Shard

IDLE_MAX: Seconds = 300.0
READ_WITHIN: Seconds = 10.0


def header_of(cluster_id: str, cluster_map: ClusterMap, hlc: Hlc, taken_ms: int) -> backup_pb2.BackupHeader:
    """Return the header of a backup. It has no tokens, since a restore must not revive one that is revoked later."""
    header = backup_pb2.BackupHeader(
        release=__version__, cluster_id=cluster_id, hlc=hlc, taken_ms=taken_ms, access=cluster_map.access
    )
    header.access.ClearField("tokens")
    header.nodes.extend(sorted(map(node_of, cluster_map.taken)))
    staying = {node_of(member.name) for member in cluster_map.members if member.plan != REMOVE}
    header.removed_nodes.extend(name for name in header.nodes if name not in staying)
    return header


@dataclass(slots=True)
class _Backup:
    keepers: dict[Shard, NodeName]
    commits: list[cuts_pb2.CutCommit]
    read_at: Seconds
    kept_at: Seconds


class BackupCoordinator(Subsystem):
    """Coordinates the backups that clients take through this node."""

    def __init__(
        self,
        *,
        me: NodeName,
        cluster_id: str,
        cluster_map: Callable[[], ClusterMap],
        participant: BackupParticipant,
        proposer: Proposer,
        detector: FailureDetector,
        transport: Transport,
        loop: asyncio.AbstractEventLoop,
        hlc_now: Callable[[], Hlc],
        wall_ms: Callable[[], int],
        rng: random.Random,
    ) -> None:
        self._me = me
        self._cluster_id = cluster_id
        self._cluster_map = cluster_map
        self._participant = participant
        self._proposer = proposer
        self._detector = detector
        self._transport = transport
        self._loop = loop
        self._hlc_now = hlc_now
        self._wall_ms = wall_ms
        self._rng = rng
        self._running: dict[int, _Backup] = {}
        # Errors are ignored, because a participant that cannot be reached releases its snapshots by itself.
        self._tasks = BackgroundTasks(loop, lambda error: None)

    def tick(self) -> None:
        """Has the views kept that are still read."""
        self._participant.step()
        now = self._loop.time()
        for cut, backup in list(self._running.items()):
            if now >= backup.read_at + IDLE_MAX:
                self._keep(cut, self._running.pop(cut).keepers.values(), False)
            elif now >= backup.kept_at + KEPT / 4:
                backup.kept_at = now
                self._keep(cut, backup.keepers.values(), True)

    async def stop(self) -> None:
        """Ends all."""
        await asyncio.gather(self._tasks.stop(), self._participant.stop())

    async def begin(self, request: backup_pb2.BeginBackupRequest) -> backup_pb2.BeginBackupResponse:
        """One attempt. Raises `Unavailable` where another may succeed."""
        self._proposer.check_serving()
        self._proposer.check_not_split()
        if request.hold_ms > HOLD_MS_MAX:
            raise InvalidRequest("hold_ms", f"{request.hold_ms}; it is at most {HOLD_MS_MAX}")
        if len(request.prefix) > limits.KEY_SIZE_BYTES_MAX:
            raise InvalidRequest(
                "prefix", f"longer than any key, which has at most {limits.KEY_SIZE_BYTES_MAX} bytes"
            )
        cut = self._rng.getrandbits(64)
        me = self._me
        asked = [
            one.name
            for one in self._cluster_map().members
            if one.name == me or (one.uid and not self._detector.suspected(one.name))
        ]
        try:
            keepers = await self._hold(cut, asked, request.hold_ms or HOLD_MS_DEFAULT)
            names = sorted(
                dict.fromkeys(keepers.values()), key=lambda name: name == me
            )  # (The others' way is longer.)
            releases = (
                self._ask(name, cuts_pb2.ReleaseRequest(cut=cut, prefix=request.prefix)) for name in names
            )
            answers = dict(zip(names, await asyncio.gather(*releases), strict=True))
        except BaseException:
            self._keep(cut, asked, False)
            raise
        self._keep(cut, [name for name in asked if name not in answers], False)
        hlc = max(self._hlc_now(), *(one.message.sent_at for one in answers.values()))
        header = header_of(self._cluster_id, self._cluster_map(), hlc, self._wall_ms())
        header.cut.extend(answers[keepers[shard]].applied[shard] for shard in sorted(keepers))
        header.sequence_offset = max(one.sequence_offset for one in answers.values())
        header.pending_eventual = sum(one.pending_eventual for one in answers.values())
        commits = [commit for one in answers.values() for commit in one.commits]
        self._running[cut] = _Backup(keepers, commits, self._loop.time(), self._loop.time())
        return backup_pb2.BeginBackupResponse(
            backup=cut, header=header, held_us=max(one.held_us for one in answers.values())
        )

    async def _hold(self, cut: int, names: list[NodeName], hold_ms: int) -> dict[Shard, NodeName]:
        """Who holds each shard, as soon as all are held."""
        keepers: dict[Shard, NodeName] = {}
        silent = dict.fromkeys(names)
        shards = range(len(self._cluster_map().shards))
        enough = asyncio.Event()
        troubles: list[str] = []

        async def hold(name: NodeName) -> None:
            try:
                held = await self._ask(name, cuts_pb2.HoldRequest(cut=cut, hold_ms=hold_ms))
                keepers.update({shard: name for shard in held.shards if shard in shards})
            except KvnodeError as error:
                troubles.append(error.message)
            del silent[name]
            if not silent or len(keepers) == len(shards):
                enough.set()

        for name in names:
            self._tasks.start(hold(name), f"have {name} hold")
        self._loop.call_later(hold_ms / 1000, enough.set)
        await enough.wait()
        if missing := [shard for shard in shards if shard not in keepers]:
            why = "; ".join([*troubles, *(f"{name} has not answered within {hold_ms} ms" for name in silent)])
            raise Unavailable(f"no cut of shard {missing[0]}: {why or 'it has no leader'}", shard=missing[0])
        return dict(keepers)

    async def read(self, request: backup_pb2.ReadBackupRequest) -> backup_pb2.ReadBackupResponse:
        """Raises `Unavailable` where the same may be asked again."""
        backup = self._running.get(request.backup)
        if backup is None:
            why = f"it was restarted, or nothing was read for {IDLE_MAX:.0f} s"
            raise InvalidRequest("backup", f"{self._me} does not know it: {why}. Begin another one")
        if request.shard not in backup.keepers:
            raise InvalidRequest(
                "shard", f"there is no shard {request.shard}, the cluster has {len(backup.keepers)}"
            )
        backup.read_at = self._loop.time()
        asked = cuts_pb2.ReadCutRequest(read=request, commits=() if request.number else backup.commits)
        answer: cuts_pb2.ReadCutResponse = await self._ask(backup.keepers[request.shard], asked, READ_WITHIN)
        return answer.read

    async def keep(self, request: backup_pb2.KeepBackupRequest) -> backup_pb2.KeepBackupResponse:
        """Pass the client's heartbeat on to the nodes that keep the views. An unknown backup is ignored.

        A heartbeat does not count as a read: a client whose output is stalled must not pin the stores' old pages forever.
        """
        if (backup := self._running.get(request.backup)) is not None:
            self._keep(request.backup, backup.keepers.values(), True, client_alive=True)
        return backup_pb2.KeepBackupResponse()

    async def end(self, request: backup_pb2.EndBackupRequest) -> backup_pb2.EndBackupResponse:
        """It may have ended before."""
        if (backup := self._running.pop(request.backup, None)) is not None:
            self._keep(request.backup, backup.keepers.values(), False)
        return backup_pb2.EndBackupResponse()

    def _keep(self, cut: int, names: Iterable[NodeName], keep: bool, client_alive: bool = False) -> None:
        for name in dict.fromkeys(names):
            request = cuts_pb2.KeepCutRequest(cut=cut, keep=keep, client_alive=client_alive)
            self._tasks.start(self._ask(name, request), f"tell {name} of a cut")

    async def _ask(self, name: NodeName, request: Any, timeout: Seconds = 2 * CONFIRM_WITHIN) -> Any:
        if name == self._me:
            return await self._participant.handlers[type(request)](request)
        try:
            return await self._transport.call(name, request, timeout)
        except PeerUnreachable as error:
            raise Unavailable(f"{name} does not answer ({error})") from error
