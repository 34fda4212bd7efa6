"""Stores and distributes the cluster map, and changes it when this node leads shard 0.

The log of shard 0 is the source of truth. `_change` proposes the next map, which takes effect only if no
other map was committed first. The map then spreads in three ways:

- The leader of shard 0 sends it to each member until the member acknowledges it.
- Two nodes that exchange a heartbeat pass on the newer of their maps.
- A non-member receives it in the response to its introduction.

Each node stores its newest map on disk, so that it can start without its peers. While shard 0 has no quorum
the map cannot change, but the other shards continue to serve data.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any

import structlog

from kvapi.v1 import access_pb2, backup_pb2, cluster_pb2, members_pb2, message_pb2
from kvcommon.futures import shield
from kvcommon.member_names import node_of
from kvnode import cluster_version
from kvnode.codec.messages import Command, HeartbeatResponse
from kvnode.errors import ChangeRefused, KvnodeError, NoLeader, NotLeader, Unavailable
from kvnode.observability.token_bucket import TokenBucket
from kvnode.peer.header import PeerHeaders, header_of
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement import changes
from kvnode.protocol.placement.changes import JoinCandidate, LivenessView
from kvnode.protocol.placement.cluster_map import (
    REMOVE,
    ClusterMap,
    member_of,
    member_with,
    names_in,
    successor,
)
from kvnode.protocol.placement.rebalancer import next_moves
from kvnode.protocol.raft import leader
from kvnode.protocol.two_phase_commit.messages import NotSent
from kvnode.routing.coroutines import propose
from kvnode.routing.leader_client import LeaderClient
from kvnode.routing.operation import Services
from kvnode.routing.proposer import Proposer
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.wal_replay import MAP_RECORD
from kvnode.security import rbac
from kvnode.shard.placement import MapChanged
from kvnode.shard.replica import Replica
from kvnode.storage.records import NodeRecord
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)

SEND_TIMEOUT: Seconds = 1.0
RESEND_INTERVAL: Seconds = 0.5
"""The minimum time between two attempts to send the map to the same member."""
CHANGE_TIMEOUT: Seconds = 5.0
CANDIDATE_TTL: Seconds = 5.0
"""The time after its last request at which a join candidate is dropped. Candidates poll twice a second."""
BACKUP_RECORD_INTERVAL: Seconds = 30.0
BACKUP_RECORD_BURST = 20
"""The leader records this many backups at once, and then one per `BACKUP_RECORD_INTERVAL`."""
ACTIVE = message_pb2.NODE_STATE_ACTIVE
RECOVERING = message_pb2.NODE_STATE_RECOVERING


@dataclass(eq=False, repr=False)
class ClusterMapController(Subsystem):
    """Holds this node's newest cluster map, spreads it, and changes it while the node leads shard 0.

    `bootstrap_settings` describes this node's configured cluster settings. `on_map` receives each newer map.
    """

    map: ClusterMap
    bootstrap_settings: str
    _: KW_ONLY
    driver: Driver
    services: Services
    proposer: Proposer
    headers: PeerHeaders
    transport: Transport
    detector: FailureDetector
    leaders: LeaderClient[members_pb2.ChangeRequest, members_pb2.ChangeResponse]
    wall_ms: Callable[[], int]
    """Returns Unix milliseconds. The HLC is unsuitable, because it stays ahead after a clock error."""
    refusing: Callable[[], Collection[NodeName]]
    """Returns the peers that reject this node or that this node rejects."""
    prepare_version: Callable[[int], bool]
    """Upgrades this node's data directory for a cluster version. Returns False if the disk is full."""
    on_map: Callable[[ClusterMap], None]
    check_split: Callable[[int], Awaitable[object]]
    """Raises `ChangeRefused` unless all members can take part in a split into that many shards."""
    on_later_map: Callable[[ClusterMap], None]
    """Receives each `later_map`, whose access rules must apply before this node can adopt it."""
    on_split: Callable[[], None]
    """Starts to switch this node to the shards of `later_map`, and then calls `complete_split`."""

    def __post_init__(self) -> None:
        self._loop = self.driver.loop
        self._tasks = BackgroundTasks(self._loop, self.driver.fatal)
        self._peer_epochs: dict[NodeName, int] = {}
        """The map epoch that each member last reported."""
        self._sending: dict[NodeName, None] = {}
        self._next_send_at: dict[NodeName, Seconds] = {}
        self._candidates: dict[str, tuple[JoinCandidate, Seconds]] = {}
        self._changes_in_flight: dict[object, None] = {}
        self._written: asyncio.Future[None] | None = None
        """Done when the latest adopted map is on the disk."""
        self.later_map: ClusterMap | None = None
        """The newest map with more shards. It is adopted only after this node has switched to them."""
        self._changing = asyncio.Lock()
        self._backup_records = TokenBucket()
        self._needs_no_moves: tuple[int, list[NodeName]] | None = None
        """The last map epoch and healthy members for which the rebalancer, a pure function, found no move."""
        self._fetching: defaultdict[NodeName, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def stop(self) -> None:
        """Cancel all background tasks."""
        await self._tasks.stop()

    # ---- adopting maps -------------------------------------------------------------------------------------

    def adopt(self, cluster_map: ClusterMap) -> None:
        """Switch to `cluster_map` if it is newer than the current map, and start writing it to disk."""
        if cluster_map.epoch <= self.map.epoch:
            return
        if len(cluster_map.splits) > len(self.map.splits) and member_with(cluster_map, self.headers.uid):
            if self.later_map is None or self.later_map.epoch < cluster_map.epoch:
                self.later_map = cluster_map
                self.on_later_map(cluster_map)
                self.on_split()
        else:
            self._switch_to(cluster_map)

    def complete_split(self, committed: ClusterMap) -> None:
        """Adopt the map that has committed a split, and then any later one. The node has switched."""
        later = self.later_map
        self.later_map = None
        self._switch_to(committed)
        if later is not None:
            self.adopt(later)

    async def until_stored(self) -> None:
        """Wait until the current map is on the disk."""
        if self._written is not None:
            await shield(self._written)

    def _switch_to(self, cluster_map: ClusterMap) -> None:
        self.map = cluster_map
        # Drop the candidates that have joined, so that they do not reappear if they are removed later.
        self.join_candidates()
        self._written = self.driver.write_node_record(NodeRecord(MAP_RECORD, cluster_map.SerializeToString()))
        self.headers.incarnations.forget_others([member.uid for member in cluster_map.members])
        names = [member.name for member in cluster_map.members]
        self._peer_epochs = {name: epoch for name, epoch in self._peer_epochs.items() if name in names}
        self._next_send_at = {name: at for name, at in self._next_send_at.items() if name in names}
        for name in [name for name in self._fetching if name not in names]:
            del self._fetching[name]
        self.on_map(cluster_map)

    def _adopt_applied(self, replica: Replica) -> None:
        """Adopt the map that the local replica of shard 0 has applied."""
        if (known := replica.machine.placement.cluster_map) is not None:
            self.adopt(known)

    def tick(self) -> None:
        """Adopt the map that shard 0 has applied. On its leader, also spread the map and plan moves."""
        if refusing := self.refusing():
            # A rejection suggests that membership changed while one side was away. The epochs that those
            # peers reported may be outdated, so exchange maps with them again.
            for name in refusing:
                self._peer_epochs.pop(name, None)
            self._broadcast()
        replica = self.services.local.replicas.get(0)
        if replica is None:
            return
        self._adopt_applied(replica)
        if self.is_leader:
            self._broadcast()
            self._remove_dead_members()
            if self.map.restoring and changes.restored(self.map) is not self.map:
                self._start_change("restored", self._change_everywhere(changes.restored))
            if not self._changing.locked() and not self.map.HasField("split"):
                self._maybe_start_moves()
        else:
            self._peer_epochs.clear()

    def _maybe_start_moves(self) -> None:
        healthy = self._healthy_members()
        inputs = (self.map.epoch, healthy)
        if inputs == self._needs_no_moves:
            return
        if moves := next_moves(self.map, healthy):
            self._start_change("moves", self.change(partial(_with_moves, epoch=self.map.epoch, moves=moves)))
        else:
            self._needs_no_moves = inputs

    @property
    def is_leader(self) -> bool:
        """True if this node leads shard 0 and has applied every committed map."""
        replica = self.services.local.replicas.get(0)
        return (
            replica is not None
            and replica.takes_maps
            and self.later_map is None
            and leader.has_committed_in_term(replica.raft)
            and replica.applied >= replica.raft.term_start_index
        )

    def _healthy_members(self) -> list[NodeName]:
        me = self.headers.me
        detector = self.detector
        return [
            name
            for name in self._live_members()
            if name == me or (detector.state(name) == ACTIVE and detector.healthy(name))
        ]

    def _live_members(self) -> list[NodeName]:
        serving = (ACTIVE, RECOVERING)
        names = [member.name for member in self.map.members]
        return [name for name in names if name == self.headers.me or self.detector.state(name) in serving]

    def _awaited_members(self) -> list[NodeName]:
        """Return the members that are down, and whose removal waits for their eventual writes."""
        live = self._live_members()
        return [m.name for m in self.map.members if changes.awaits_handoff(m) and m.name not in live]

    def wait_reason(self) -> str:
        """Describe what blocks a removal or, on the leader, shard moves. Return "" if nothing does."""
        if awaited := self._awaited_members():
            return (
                f"{awaited[0]} stopped answering during its removal, and may have the only copy of eventual "
                f"writes: start it, or discard them with kvctl node remove {awaited[0]} --lost"
            )
        if not self.is_leader:
            return ""
        healthy = self._healthy_members()
        unhealthy = [
            member.name
            for member in self.map.members
            if member.name not in healthy and member.uid and member.plan != REMOVE
        ]
        arriving = [name for shard in self.map.shards for name in names_in(shard.next) if name in unhealthy]
        if arriving:
            return f"shards must move to unhealthy nodes: {', '.join(dict.fromkeys(arriving))}"
        return (
            f"rebalancing is paused because of unhealthy nodes: {', '.join(unhealthy)}" if unhealthy else ""
        )

    # ---- distributing maps ---------------------------------------------------------------------------------

    def _broadcast(self) -> None:
        for name in self._joined_peers():
            if self._peer_epochs.get(name) != self.map.epoch:
                self._maybe_send(name)

    def _joined_peers(self) -> list[NodeName]:
        return [member.name for member in self.map.members if member.uid and member.name != self.headers.me]

    def _maybe_send(self, name: NodeName) -> None:
        now = self._loop.time()
        if name not in self._sending and now >= self._next_send_at.get(name, 0.0):
            self._next_send_at[name] = now + RESEND_INTERVAL
            self._sending[name] = None
            self._tasks.start(self._send_in_background(name), f"send the map to {name}")

    def on_heartbeat_response(self, peer: NodeName, response: HeartbeatResponse) -> None:
        """Adopt the peer's map if it is newer. If it is older, push ours: the peer may be unable to call."""
        if response.map is not None and response.map.history == self.map.history:
            self.adopt(response.map)
        elif 0 < header_of(response).map_epoch < self.map.epoch:
            self._maybe_send(peer)

    async def fetch(self, peer: NodeName, epoch: int) -> None:
        """Adopt a map of at least that epoch from a peer. Raises `PeerUnreachable`."""
        async with self._fetching[peer]:  # Many reads may wait for the same map.
            if self.map.epoch < epoch:
                await self._exchange_with(peer)
        if self.map.epoch < epoch:
            raise PeerUnreachable(f"cannot fetch the newer cluster map (epoch {epoch}) from {peer}")

    async def _send_in_background(self, name: NodeName) -> None:
        try:
            await self._exchange_with(name)
        finally:
            del self._sending[name]

    async def exchange(self) -> list[NodeName]:
        """Exchange maps with all members now. Return the members that have not stored ours."""
        names = self._joined_peers()
        reached = await asyncio.gather(*map(self._exchange_with, names))
        return [name for name, is_reached in zip(names, reached, strict=True) if not is_reached]

    async def _exchange_with(self, name: NodeName) -> bool:
        request = members_pb2.JoinRequest(map=self.later_map or self.map)
        try:
            response = await self.transport.call(name, request, SEND_TIMEOUT)
            if node_of(response.message.from_node) != node_of(name):
                return False  # Another member now has that address. Any member responds to an introduction.
            self._peer_epochs[name] = response.map.epoch
            if response.HasField("map") and response.map.history == self.map.history:
                self.adopt(response.map)
        except PeerUnreachable, KvnodeError:
            return False  # The caller retries.
        return bool(response.map.epoch >= request.map.epoch)  # It is older until the peer has made a split.

    async def on_join(self, request: members_pb2.JoinRequest) -> members_pb2.JoinResponse:
        """Handle a peer's introduction: adopt its map if newer, or register it as a join candidate.

        The response always carries this node's map.
        """
        header = request.message
        if request.HasField("map"):
            if request.map.history == self.map.history and request.map.epoch >= self.map.epoch:
                self.adopt(request.map)
                # The response confirms a revocation, so the map must be durable, even if a heartbeat
                # delivered it first.
                if not self.driver.out_of_space:
                    await self.until_stored()
        elif member_with(self.map, header.from_uid) is None:
            candidate = JoinCandidate(header.from_uid, request.address, request.zone)
            self._candidates[header.from_node] = candidate, self._loop.time()
            self._admit(header.from_node, candidate)
        response = members_pb2.JoinResponse(
            map=self.map, founding=self.bootstrap_settings, level_max=cluster_version.newest()
        )
        version = request.prepare_level
        if 0 < version <= cluster_version.newest() and not self.prepare_version(version):
            response.level_max = self.map.level
        return response

    def _admit(self, node: str, candidate: JoinCandidate) -> None:
        """Request the admission of a join candidate if it has been invited."""
        member = member_of(self.map, node)
        # After a split restore, each of the clusters would admit the node, and would then mistake its next
        # empty directory for a lost disk.
        if member is not None and not member.uid and not self.proposer.refusal:
            admission = members_pb2.Admission(
                name=member.name, uid=candidate.uid, address=candidate.address, zone=candidate.zone
            )
            self._request_in_background(
                f"admit {member.name}", members_pb2.ChangeRequest(admission=admission)
            )

    def join_candidates(self) -> dict[str, JoinCandidate]:
        """Return the nodes with an empty data directory that are asking to join, by name."""
        now = self._loop.time()
        self._candidates = {
            node: (candidate, seen_at)
            for node, (candidate, seen_at) in self._candidates.items()
            if now < seen_at + CANDIDATE_TTL and member_with(self.map, candidate.uid) is None
        }
        return {node: candidate for node, (candidate, _) in self._candidates.items()}

    def report_departed(self) -> None:
        """Report that this node has no replicas left, if it is being removed."""
        if self.headers.me in changes.removable_members(self.map):
            self._request_in_background("departs", members_pb2.ChangeRequest(departed=self.headers.me))

    def _remove_dead_members(self) -> None:
        for name in changes.removable_members(self.map):
            if name not in self._live_members() and name not in self._awaited_members():
                self._start_change(f"forget {name}", self.change(partial(changes.departed, name=name)))

    # ---- changing the map ----------------------------------------------------------------------------------

    def report_moved(self, moved: members_pb2.Moved) -> None:
        """Report to the leader of shard 0 that a shard's move has completed or was abandoned."""
        moved.epoch = self.map.epoch
        self._request_in_background(f"shard {moved.shard} has moved", members_pb2.ChangeRequest(moved=moved))

    def report_address(self, new_address: members_pb2.Admission) -> None:
        """Ask the leader of shard 0 to put this node's new address into the map."""
        self._request_in_background("new address", members_pb2.ChangeRequest(new_address=new_address))

    async def request_change(
        self, request: members_pb2.ChangeRequest, until: Seconds
    ) -> members_pb2.ChangeResponse:
        """Send a change to the leader of shard 0. Raise `NotSent` or `InDoubt` if none answers by `until`."""
        return await self.leaders.ask(0, request, until)

    def _request_in_background(self, label: str, request: members_pb2.ChangeRequest) -> None:
        """Send a change in the background unless one with this label is in flight. Callers must retry."""
        self._start_change(label, self.request_change(request, self._loop.time() + CHANGE_TIMEOUT))

    def _start_change(self, label: str, coroutine: Any) -> None:
        if label in self._changes_in_flight:
            coroutine.close()
            return
        self._changes_in_flight[label] = None
        self._tasks.start(self._run_change(label, coroutine), label)

    async def _run_change(self, label: str, coroutine: Any) -> None:
        try:
            await coroutine
        except (KvnodeError, PeerUnreachable, NotSent) as error:
            logger.debug("cluster map change failed", change=label, error=str(error))
        finally:
            del self._changes_in_flight[label]

    async def on_change(
        self, request: members_pb2.ChangeRequest, until: Seconds = 0.0
    ) -> members_pb2.ChangeResponse:
        """Apply a requested change to the cluster map.

        Raises:
            NotLeader: This node does not lead shard 0.
            ChangeRefused: The change is invalid or unsafe.
        """
        if not self.is_leader:
            replica = self.services.local.replicas.get(0)
            current = replica.raft.leader if replica else self.map.shards[0].now.voters[0]
            raise NotLeader(
                f"{self.headers.me} does not lead shard 0", shard=0, leader="", leader_name=current
            )
        if request.HasField("access"):
            return members_pb2.ChangeResponse(access=await self._change_access(request))
        result = cluster_pb2.ChangeMembersResponse()
        kind = request.WhichOneof("change")
        if request.wish.HasField("finish_upgrade"):
            await self._prepare_upgrade()
        if request.wish.HasField("shards") and not self.map.HasField("split"):
            rbac.check_admin(self.map.access, request.by)
            await self.check_split(request.wish.shards)

        def make(current: ClusterMap) -> ClusterMap:
            if kind == "admission":
                member = member_with(current, request.admission.uid)
                return current if member is not None else changes.admitted(current, request.admission)
            if kind == "new_address":
                return changes.readdressed(current, request.new_address)
            if kind == "departed":
                return changes.departed(current, request.departed)
            if kind == "moved":
                return changes.reported(current, request.moved)
            if kind == "backup":
                return self._with_backup(current, request.backup)
            rbac.check_admin(current.access, request.by)
            live = frozenset(self._live_members())
            view = LivenessView(live, self.join_candidates(), cluster_version.newest())
            decision = changes.decide(current, request.wish, view)
            result.decided = decision.message
            del result.warnings[:]
            result.warnings.extend(decision.warnings)
            # Commit even an unchanged map, so that a partitioned leader cannot answer from a stale one.
            return decision.map if decision.map.epoch > current.epoch else successor(current)

        changed = await self.change(make)
        if kind == "wish":
            logger.info("membership changed", change=result.decided, epoch=changed.epoch)
        result.epoch = changed.epoch
        return members_pb2.ChangeResponse(answer=result)

    def _with_backup(self, current: ClusterMap, backup: backup_pb2.RecordBackupRequest) -> ClusterMap:
        """Return the map with a backup's time, at a limited rate.

        The caller may only be a reader. Every node writes each new map to its disk, and a shard's move
        completes only if the map does not change while it is reported.
        """
        next_map = changes.backed_up(current, backup, self.wall_ms())
        if next_map is not current and not self._backup_records.take(
            self._loop.time(), 1 / BACKUP_RECORD_INTERVAL, BACKUP_RECORD_BURST
        ):
            raise ChangeRefused(
                f"backups are reported too often: take at most one every {BACKUP_RECORD_INTERVAL:.0f} s"
            )
        return next_map

    async def _change_access(self, request: members_pb2.ChangeRequest) -> access_pb2.ChangeAccessResponse:
        result = access_pb2.ChangeAccessResponse()

        def make(current: ClusterMap) -> ClusterMap:
            rbac.check_admin(current.access, request.by)
            next_map = successor(current)
            next_map.access.CopyFrom(rbac.apply_change(current.access, request.access, self.wall_ms()))
            result.changed = next_map.access.epoch != current.access.epoch
            # Commit even an unchanged rule set, so that a partitioned leader cannot confirm stale rules.
            return next_map

        result.untold.extend(await self._change_everywhere(make))
        return result

    async def _change_everywhere(self, make: Callable[[ClusterMap], ClusterMap]) -> list[NodeName]:
        await self.change(make)
        return await self.exchange()

    async def _prepare_upgrade(self) -> None:
        """Check that all members support the next cluster version, and upgrade their data directories.

        An older release then refuses those directories instead of misreading the new data.

        Raises:
            ChangeRefused: A member is unreachable, runs an older release, or has no disk space.
        """
        version = self.map.level + 1
        if version > cluster_version.newest():
            return  # There is no upgrade to finish. `changes.decide` reports that.
        # A node cannot be downgraded once its directory is upgraded, so first check that every member runs
        # the new release.
        await self._require_version(version, prepare=False)
        await self._require_version(version, prepare=True)
        if not self.prepare_version(version):
            raise ChangeRefused(
                f"{self.headers.me} has no disk space to upgrade its data directory: free some and try again"
            )

    async def _require_version(self, version: int, *, prepare: bool) -> None:
        """Raise `ChangeRefused` unless all other members support `version`.

        With `prepare`, the members also upgrade their data directories.
        """
        request = members_pb2.JoinRequest(map=self.map, prepare_level=version if prepare else 0)
        for name in self._joined_peers():
            copy = members_pb2.JoinRequest()
            copy.CopyFrom(request)
            try:
                response = await self.transport.call(name, copy, SEND_TIMEOUT)
            except (PeerUnreachable, KvnodeError) as error:
                raise ChangeRefused(
                    f"{name} does not answer ({error}): start it or remove it, then finish the upgrade"
                ) from error
            if node_of(response.message.from_node) != node_of(name):
                raise ChangeRefused(
                    f"{response.message.from_node} responds at the address of {name}: "
                    "try again when kvctl health reports no problems"
                )
            if response.level_max < version and prepare:
                raise ChangeRefused(
                    f"{name} has no disk space to upgrade its data directory, "
                    "or has just been downgraded to the previous release"
                )
            if response.level_max < version:
                raise ChangeRefused(f"{name} does not run the new release yet: upgrade and restart it first")

    async def change(self, make: Callable[[ClusterMap], ClusterMap]) -> ClusterMap:
        """Commit `make(latest map)` to shard 0 and return it. Retry if another change commits first."""
        until = self._loop.time() + CHANGE_TIMEOUT
        async with self._changing:
            while True:
                replica = self.services.local.replicas.get(0)
                if replica is not None:
                    self._adopt_applied(replica)  # The old shard 0 takes no map after that of a split.
                if replica is None or not self.is_leader:
                    raise NoLeader(f"{self.headers.me} no longer leads shard 0; try again", shard=0)
                current = replica.machine.placement.cluster_map or self.map
                next_map = make(current)
                if next_map.epoch == current.epoch:
                    return current
                command = Command(
                    cluster=members_pb2.ClusterCommand(expected_epoch=current.epoch, map=next_map)
                )
                result = await propose(self.services, replica, command, RequestContext(until, 0))
                if not isinstance(result, MapChanged):
                    raise Unavailable("shard 0 did not apply the new cluster map; try again")
                self._adopt_applied(replica)
                if result.is_applied:
                    return next_map


def _with_moves(current: ClusterMap, epoch: int, moves: Any) -> ClusterMap:
    """Return the map with the moves that were planned for `epoch`. In a later map they could be unsafe."""
    if current.epoch != epoch or current.HasField("split"):
        return current
    next_map = successor(current)
    for move in moves:
        next_map.shards[move.shard].next.CopyFrom(move.replicas)
    return next_map
