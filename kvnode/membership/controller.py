"""Knows the cluster's map, keeps it on this node's disk, and, on the leader of shard 0, changes it and tells everybody.

The truth about the map is the log of shard 0: `_change` puts the next one there, and whoever made another one first wins. All
else is spreading: the leader of shard 0 sends the map to each member until that one has it, any two nodes that exchange a
heartbeat pass the newer map on, non-members get it as the answer to their introduction, and each node keeps the latest on its
disk, so that it can start alone. Without a majority for shard 0 nothing about the cluster changes, and data is still served.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import structlog

from kvapi.v1 import access_pb2, cluster_pb2, failure_detection_pb2, members_pb2, message_pb2, replication_pb2
from kvnode import cluster_version as level
from kvnode.errors import ChangeRefused, KvnodeError, NoLeader, NotLeader, Unavailable
from kvnode.peer.header import PeerHeaders
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement import changes
from kvnode.protocol.placement.changes import JoinCandidate, LivenessView
from kvnode.protocol.placement.cluster_map import (
    REMOVE,
    ClusterMap,
    member_of,
    member_with,
    node_of,
    successor,
)
from kvnode.protocol.placement.rebalancer import next_moves
from kvnode.protocol.raft import leader
from kvnode.protocol.two_phase_commit.messages import NotSent
from kvnode.routing.leader_client import LeaderClient
from kvnode.routing.local_replicas import LocalReplicas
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

TELL_TIMEOUT: Seconds = 1.0
TELL_PAUSE: Seconds = 0.5
"""Before a member that did not take the map is told again."""
CHANGE_TIMEOUT: Seconds = 5.0
WAITING_KEPT: Seconds = 5.0
"""How long a newcomer is remembered that asks no more: it asks twice a second."""
ACTIVE = message_pb2.NODE_STATE_ACTIVE
RECOVERING = message_pb2.NODE_STATE_RECOVERING


class ClusterMapController(Subsystem):
    """Holds this node's newest cluster map, spreads it, and changes it while the node leads shard 0."""

    def __init__(
        self,
        cluster_map: ClusterMap,
        founding: str,
        *,
        driver: Driver,
        local: LocalReplicas,
        proposer: Proposer,
        headers: PeerHeaders,
        transport: Transport,
        detector: FailureDetector,
        leaders: LeaderClient,
        wall_ms: Callable[[], int],
        refusing: Callable[[], Collection[NodeName]],
        prepare_level: Callable[[int], bool],
        on_map: Callable[[ClusterMap], None],
    ) -> None:
        """`founding`: what this node's configuration says of the cluster. `on_map` makes the node follow a newer map."""
        self.map = cluster_map
        self._founding = founding
        self._local = local
        self._headers = headers
        self._transport = transport
        self._detector = detector
        self._on_map = on_map
        self._proposer = proposer
        self._leaders = leaders
        self._driver = driver
        self._loop = driver.loop
        self._tasks = BackgroundTasks(self._loop, self._driver.fatal)
        self._told: dict[NodeName, int] = {}
        """The epoch that each member has, as it said."""
        self._telling: dict[NodeName, None] = {}
        self._tell_at: dict[NodeName, Seconds] = {}
        self._waiting: dict[str, tuple[JoinCandidate, Seconds]] = {}
        self._reporting: dict[object, None] = {}
        self._written: asyncio.Future[None] | None = None
        """Done when the latest adopted map is on the disk."""
        self._changing = asyncio.Lock()
        self._fetching: defaultdict[NodeName, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._prepare_level = prepare_level
        """Makes this node's data directory ready for a level; False: it could not."""
        self._wall_ms = wall_ms
        """Returns the date in Unix milliseconds. The hybrid clock is no date: it stays ahead after a wrong one."""
        self._refusing = refusing
        """Peers that will not talk to this node, or it to them."""

    async def stop(self) -> None:
        """Ends all tasks."""
        await self._tasks.stop()

    # ---- following --------------------------------------------------------------------------------------------------

    def adopt(self, cluster_map: ClusterMap) -> None:
        """Follow a map if it is newer, and begin to write it to the disk."""
        if cluster_map.epoch <= self.map.epoch:
            return
        self.map = cluster_map
        self.waiting()  # Who is a member by now waits no more, not even when it has been removed again.
        self._written = self._driver.write_node_record(
            NodeRecord(MAP_RECORD, cluster_map.SerializeToString())
        )
        self._headers.lives.forget_others([member.uid for member in cluster_map.members])
        names = [member.name for member in cluster_map.members]
        self._told = {name: epoch for name, epoch in self._told.items() if name in names}
        self._tell_at = {name: at for name, at in self._tell_at.items() if name in names}
        for name in [name for name in self._fetching if name not in names]:
            del self._fetching[name]
        self._on_map(cluster_map)

    def _follow(self, replica: Replica) -> None:
        """What shard 0 has applied here counts."""
        if (known := replica.machine.place.cluster_map) is not None:
            self.adopt(known)

    def tick(self) -> None:
        """Adopt the map that shard 0 has applied. On its leader, also spread the map and plan moves."""
        if refusing := self._refusing():
            # Somebody does not know this node any more, or the other way round: much may have changed while one was away, and
            # since it was asked for the last time.
            for name in refusing:
                self._told.pop(name, None)
            self._tell_all()
        replica = self._local.replicas.get(0)
        if replica is None:
            return
        self._follow(replica)
        if self._decides:
            self._tell_all()
            self._forget_the_dead()
            if self.map.restoring and changes.restored(self.map) is not self.map:
                self._start("restored", self._change_everywhere(changes.restored))
            if not self._changing.locked() and (moves := next_moves(self.map, self._well())):
                self._start("moves", self._change(partial(_with_moves, moves=moves)))
        else:
            self._told.clear()

    @property
    def _decides(self) -> bool:
        """Whether this node leads shard 0, and knows every map that there has been."""
        replica = self._local.replicas.get(0)
        return (
            replica is not None
            and replica.takes_proposals
            and leader.has_committed_in_term(replica.raft)
            and replica.applied >= replica.raft.term_start_index
        )

    def _well(self) -> list[NodeName]:
        mine = self._headers.me
        detector = self._detector
        return [
            name
            for name in self._heard()
            if name == mine or (detector.state(name) == ACTIVE and detector.healthy(name))
        ]

    def _heard(self) -> list[NodeName]:
        serving = (ACTIVE, RECOVERING)
        names = [member.name for member in self.map.members]
        return [name for name in names if name == self._headers.me or self._detector.state(name) in serving]

    def waits_for(self) -> str:
        """What keeps shards from moving on, in words; empty: nothing, or this node does not decide."""
        if not self._decides:
            return ""
        well = self._well()
        ill = [
            one.name for one in self.map.members if one.name not in well and one.uid and one.plan != REMOVE
        ]
        arriving = [
            name
            for shard in self.map.shards
            if shard.HasField("next")
            for name in [*shard.next.voters, *shard.next.followers]
            if name in ill
        ]
        if arriving:
            return f"not well, and must take shards: {', '.join(dict.fromkeys(arriving))}"
        return f"not well: {', '.join(ill)}; nothing is moved for balance meanwhile" if ill else ""

    # ---- telling ----------------------------------------------------------------------------------------------------

    def _tell_all(self) -> None:
        for member in self.map.members:
            if (
                member.name != self._headers.me
                and member.uid
                and self._told.get(member.name) != self.map.epoch
            ):
                self._maybe_tell(member.name)

    def _maybe_tell(self, name: NodeName) -> None:
        now = self._loop.time()
        if name not in self._telling and now >= self._tell_at.get(name, 0.0):
            self._tell_at[name] = now + TELL_PAUSE
            self._telling[name] = None
            self._tasks.start(self._tell_once(name), f"tell {name} the map")

    def on_heartbeat_response(
        self, peer: NodeName, response: failure_detection_pb2.HeartbeatResponse
    ) -> None:
        """Adopt the peer's map if it is newer. Send this node's if that is newer, because the peer may be unable to call."""
        if response.HasField("map") and response.map.history == self.map.history:
            self.adopt(response.map)
        elif 0 < response.message.map_epoch < self.map.epoch:
            self._maybe_tell(peer)

    async def fetch(self, peer: NodeName, epoch: int) -> None:
        """Adopt a map of at least that epoch from a peer. Raises `PeerUnreachable`."""
        async with self._fetching[peer]:  # Many reads may wait for the same map.
            if self.map.epoch < epoch:
                await self._tell(peer)
        if self.map.epoch < epoch:
            raise PeerUnreachable(f"{peer} has a newer cluster map, and did not send it")

    async def _tell_once(self, name: NodeName) -> None:
        try:
            await self._tell(name)
        finally:
            del self._telling[name]

    async def exchange(self) -> list[NodeName]:
        """Tells all members the map now, and learns theirs; answers those who were not reached."""
        names = [member.name for member in self.map.members if member.uid and member.name != self._headers.me]
        reached = await asyncio.gather(*map(self._tell, names))
        return [name for name, is_reached in zip(names, reached, strict=True) if not is_reached]

    async def _tell(self, name: NodeName) -> bool:
        request = members_pb2.IntroduceRequest(map=self.map, founding=self._founding)
        try:
            response = await self._transport.call(name, request, TELL_TIMEOUT)
            if node_of(response.message.from_node) != node_of(name):
                return False  # Another member has that address now, and any member answers an introduction.
            self._told[name] = response.map.epoch
            if response.HasField("map") and response.map.history == self.map.history:
                self.adopt(response.map)
        except (PeerUnreachable, KvnodeError):
            return False  # It is told again after a pause.
        return True

    async def on_introduce(self, request: members_pb2.IntroduceRequest) -> members_pb2.IntroduceResponse:
        """Somebody tells who it is, and what map it knows: whoever knows the later one tells the other."""
        envelope = request.message
        if request.HasField("map"):
            if request.map.history == self.map.history and request.map.epoch >= self.map.epoch:
                self.adopt(request.map)
                # The answer confirms a revocation, so the map must be durable, even if a heartbeat brought it first.
                if self._written is not None and not self._driver.out_of_space:
                    await asyncio.shield(self._written)
        elif member_with(self.map, envelope.from_uid) is None:
            newcomer = JoinCandidate(envelope.from_uid, request.address, request.zone)
            self._waiting[envelope.from_node] = newcomer, self._loop.time()
            self._admit(envelope.from_node, newcomer)
        response = members_pb2.IntroduceResponse(
            map=self.map, founding=self._founding, level_max=level.newest()
        )
        if 0 < request.prepare_level <= level.newest() and not self._prepare_level(request.prepare_level):
            response.level_max = self.map.level
        return response

    def _admit(self, node: str, newcomer: JoinCandidate) -> None:
        """A node that was invited has come."""
        member = member_of(self.map, node)
        # Of several restored clusters, each would admit the node and take its next empty directory for a lost disk.
        if member is not None and not member.uid and not self._proposer.refusal:
            come = members_pb2.Admission(
                name=member.name, uid=newcomer.uid, address=newcomer.address, zone=newcomer.zone
            )
            self._ask(f"admit {member.name}", members_pb2.ChangeRequest(admission=come))

    def waiting(self) -> dict[str, JoinCandidate]:
        """Nodes with an empty data directory that ask to be taken in, by name."""
        now = self._loop.time()
        self._waiting = {
            node: (newcomer, heard)
            for node, (newcomer, heard) in self._waiting.items()
            if now < heard + WAITING_KEPT and member_with(self.map, newcomer.uid) is None
        }
        return {node: newcomer for node, (newcomer, _) in self._waiting.items()}

    def report_departed(self) -> None:
        """This node shall go, and holds nothing any more."""
        if self._headers.me in changes.may_be_forgotten(self.map):
            self._ask("departs", members_pb2.ChangeRequest(departed=self._headers.me))

    def _forget_the_dead(self) -> None:
        for name in changes.may_be_forgotten(self.map):
            if name not in self._heard():
                self._start(f"forget {name}", self._change(partial(changes.departed, name=name)))

    # ---- changing ---------------------------------------------------------------------------------------------------

    def report_moved(self, moved: members_pb2.Moved) -> None:
        """A shard that this node leads is where the map wants it, or stays where it is."""
        self._ask(f"shard {moved.shard} has moved", members_pb2.ChangeRequest(moved=moved))

    def report_address(self, new_address: members_pb2.Admission) -> None:
        """Ask the leader of shard 0 to put this node's new address into the map."""
        self._ask("new address", members_pb2.ChangeRequest(new_address=new_address))

    async def request_change(
        self, request: members_pb2.ChangeRequest, until: Seconds
    ) -> members_pb2.ChangeResponse:
        """Send a change to the leader of shard 0. Raise `NotSent` or `InDoubt` if none answers by `until`."""
        response: members_pb2.ChangeResponse = await self._leaders.ask(0, request, until)
        return response

    def _ask(self, what: str, request: members_pb2.ChangeRequest) -> None:
        """Has the leader of shard 0 told, once at a time; who reports will report again."""
        self._start(what, self.request_change(request, self._loop.time() + CHANGE_TIMEOUT))

    def _start(self, what: str, coroutine: Any) -> None:
        if what in self._reporting:
            coroutine.close()
            return
        self._reporting[what] = None
        self._tasks.start(self._report(what, coroutine), what)

    async def _report(self, what: str, coroutine: Any) -> None:
        try:
            await coroutine
        except (KvnodeError, PeerUnreachable, NotSent) as error:
            logger.debug("the map was not changed", what=what, error=str(error))
        finally:
            del self._reporting[what]

    async def on_change(
        self, request: members_pb2.ChangeRequest, until: Seconds = 0.0
    ) -> members_pb2.ChangeResponse:
        """Somebody wants the map changed: only the leader of shard 0 can do that. Raises `NotLeader`, `ChangeRefused`."""
        if not self._decides:
            replica = self._local.replicas.get(0)
            known = replica.raft.leader if replica else self.map.shards[0].now.voters[0]
            raise NotLeader(
                f"{self._headers.me} does not lead shard 0", shard=0, leader="", leader_name=known
            )
        if request.HasField("access"):
            return members_pb2.ChangeResponse(access=await self._change_access(request))
        answer = cluster_pb2.ChangeMembersResponse()
        kind = request.WhichOneof("change")
        if request.wish.HasField("finish_upgrade"):
            await self._prepare_upgrade()

        def make(known: ClusterMap) -> ClusterMap:
            if kind == "admission":
                come = member_with(known, request.admission.uid)
                return known if come is not None else changes.admitted(known, request.admission)
            if kind == "new_address":
                return changes.readdressed(known, request.new_address)
            if kind == "departed":
                return changes.departed(known, request.departed)
            if request.moved.abandoned:
                return changes.abandoned(known, request.moved.shard, request.moved.replicas)
            if kind == "moved":
                place = known.shards[request.moved.shard]
                return (
                    known
                    if place.now == request.moved.replicas and not place.HasField("next")
                    else changes.moved(known, request.moved.shard, request.moved.replicas)
                )
            rbac.check_admin(known.access, request.by)
            decision = changes.decide(
                known, request.wish, LivenessView(frozenset(self._heard()), self.waiting(), level.newest())
            )
            answer.decided = decision.said
            del answer.warnings[:]
            answer.warnings.extend(decision.warnings)
            return decision.map

        changed = await self._change(make)
        if kind == "wish":
            logger.info("members change", decided=answer.decided, epoch=changed.epoch)
        answer.epoch = changed.epoch
        return members_pb2.ChangeResponse(answer=answer)

    async def _change_access(self, request: members_pb2.ChangeRequest) -> access_pb2.ChangeAccessResponse:
        answer = access_pb2.ChangeAccessResponse()

        def make(known: ClusterMap) -> ClusterMap:
            rbac.check_admin(known.access, request.by)
            following = successor(known)
            following.access.CopyFrom(rbac.changed(known.access, request.access, self._wall_ms()))
            answer.changed = following.access.epoch != known.access.epoch
            return following  # Through the log in any case: a leader that is cut off must not say that it is so already.

        answer.untold.extend(await self._change_everywhere(make))
        return answer

    async def _change_everywhere(self, make: Callable[[ClusterMap], ClusterMap]) -> list[NodeName]:
        await self._change(make)
        return await self.exchange()

    async def _prepare_upgrade(self) -> None:
        """Every member has the next release, and its data directory says so: an older one must refuse what will be written from
        now on. Raises `ChangeRefused` otherwise."""
        following = self.map.level + 1
        if following > level.newest():
            return  # (There is nothing to finish; `changes` has the words.)
        # A node cannot go back once its directory is raised, so no directory is raised until every member has the release.
        await self._require_level(following, prepare=False)
        await self._require_level(following, prepare=True)
        if not self._prepare_level(following):
            raise ChangeRefused(f"{self._headers.me} has no disk space to get ready")

    async def _require_level(self, following: int, *, prepare: bool) -> None:
        """Raise `ChangeRefused` unless all other members support the level. With `prepare`, they raise their directories."""
        members = [
            member.name for member in self.map.members if member.uid and member.name != self._headers.me
        ]
        request = members_pb2.IntroduceRequest(
            map=self.map, founding=self._founding, prepare_level=following if prepare else 0
        )
        for name in members:
            asked = members_pb2.IntroduceRequest()
            asked.CopyFrom(request)
            try:
                response = await self._transport.call(name, asked, TELL_TIMEOUT)
            except (PeerUnreachable, KvnodeError) as error:
                raise ChangeRefused(
                    f"{name} does not answer ({error}): start it, or remove it, before the upgrade ends"
                ) from error
            if node_of(response.message.from_node) != node_of(name):
                raise ChangeRefused(
                    f"{response.message.from_node} answers at the address of {name}: wait for kvctl health"
                )
            if response.level_max < following and prepare:
                raise ChangeRefused(
                    f"{name} has no disk space to get ready, or has just returned to the previous release"
                )
            if response.level_max < following:
                raise ChangeRefused(f"{name} does not run the new release yet: restart it with that first")

    async def _change(self, make: Callable[[ClusterMap], ClusterMap]) -> ClusterMap:
        """Has shard 0 take the map that `make` makes of the latest one."""
        until = self._loop.time() + CHANGE_TIMEOUT
        async with self._changing:
            while True:
                replica = self._local.replicas.get(0)
                if replica is None or not self._decides:
                    raise NoLeader(f"{self._headers.me} does not lead shard 0 any more; try again", shard=0)
                known = replica.machine.place.cluster_map or self.map
                following = make(known)
                if following.epoch == known.epoch:
                    return known
                command = replication_pb2.Command(
                    cluster=members_pb2.ClusterCommand(expected_epoch=known.epoch, map=following)
                )
                result = await self._local.propose(replica, command, RequestContext(until, 0))
                if not isinstance(result, MapChanged):
                    raise Unavailable("shard 0 did not take the map")
                self._follow(replica)
                if result.epoch == following.epoch:
                    return following


def _with_moves(known: ClusterMap, moves: Any) -> ClusterMap:
    if any(known.shards[move.shard].HasField("next") for move in moves):
        return known
    following = successor(known)
    for move in moves:
        following.shards[move.shard].next.CopyFrom(move.replicas)
    return following
