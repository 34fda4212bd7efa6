"""Decides the next step of a request: serve it here, forward it, or wait for something and plan again.

A strong write goes to the shard's leader. Any replica serves a strong read after it gets a read index from
the leader. Other requests go to a replica that satisfies the client's session or staleness bound.

The planner never weakens the requested consistency. A replica that cannot serve a request first waits, then
forwards it, and finally returns an error. Nothing here waits or changes a replica. `routing.operation`
carries out the plans.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.codec.messages import SessionPosition
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.errors import Unavailable
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing import session
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.replica import Replica
from kvnode.types import BOUNDED, EVENTUAL, SESSION, STRONG, Index, NodeName, Seconds, Shard


class Serve:
    """The plan to serve the request on a local replica now."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica


class Forward:
    """The plan to send the request to another node."""

    def __init__(self, to: NodeName) -> None:
        self.to = to


class WaitForLeader:
    """The plan to wait for the end of an election or, for a write, of a leadership transfer."""

    def __init__(self, shard: Shard, for_write: bool) -> None:
        self.shard = shard
        self.for_write = for_write


class WaitForLock:
    """The plan to wait until no transaction locks the keys that a write needs."""

    def __init__(self, replica: Replica, wanted: Locks) -> None:
        self.replica = replica
        self.wanted = wanted


class WaitForWriter:
    """The plan to wait for the transactions that were prepared at or below `index` and write `keys`."""

    def __init__(self, replica: Replica, keys: bytes | Interval, index: Index) -> None:
        self.replica = replica
        self.keys = keys
        self.index = index


class WaitForSession:
    """The plan to wait until the replica has everything that the client's session has seen."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica


class GetReadIndex:
    """The plan to have `leader` confirm a read index, and to wait until the replica has applied it."""

    def __init__(self, replica: Replica, leader: NodeName) -> None:
        self.replica = replica
        self.leader = leader


WritePlan = Serve | Forward | WaitForLeader | WaitForLock
ReadPlan = Serve | Forward | WaitForLeader | WaitForWriter | WaitForSession | GetReadIndex


class Read:
    """What a read needs from one shard, and what it has achieved so far."""

    def __init__(
        self,
        shard: Shard,
        targets: list[bytes | Interval],
        consistency: int = STRONG,
        token: bytes = b"",
        max_staleness_ms: int = 0,
    ) -> None:
        self.shard = shard
        self.targets = targets
        """The keys and ranges to read."""
        self.consistency = consistency
        self.max_staleness_ms = max_staleness_ms
        self.seen: SessionPosition | None = None
        """For a session read, the session's position in the shard."""
        if consistency == SESSION and len(token):
            self.seen = session.parsed(token).positions.get(shard)
        self.has_waited_for_session = False
        self.replica: Replica | None = None
        """The replica that has applied `index`, or None if no replica is known to be recent enough."""
        self.index: Index = 0
        """The read must see every transaction that was prepared at or below this index and has committed."""

    def allow(self, replica: Replica, index: Index) -> None:
        """Record that the replica, which has applied `index`, is recent enough for this read."""
        self.replica = replica
        self.index = index


class Planner:
    """Plans the requests of one node. `replicas` has only the replicas that may serve clients."""

    def __init__(
        self,
        me: NodeName,
        shard_map: ShardMap,
        replicas: dict[Shard, Replica],
        locks: LockWaitQueue,
        is_healthy: Callable[[NodeName], bool],
        time: Callable[[], Seconds],
    ) -> None:
        self._me = me
        self._map = shard_map
        self._replicas = replicas
        self._locks = locks
        self._claims = locks.claims
        self._queues = locks.queues
        self._is_healthy = is_healthy
        self._time = time

    # ---- choosing a node -----------------------------------------------------------------------------------

    def other_replica(self, shard: Shard) -> NodeName:
        """Return another node that hosts the shard: the first healthy one in order of preference, if any."""
        others = [name for name in self._map.replicas[shard] if name != self._me]
        if not others:
            raise Unavailable(f"shard {shard} has no replica on a node other than {self._me}", shard=shard)
        for name in others:
            if self._is_healthy(name):
                return name
        return others[0]

    def leader(self, shard: Shard, for_write: bool) -> NodeName:
        """Return the shard's leader, or a replica that may know it, or "" if the request must wait.

        A write also waits during a leadership transfer and the handover of a split. A read does not, because
        the old leader serves reads until it steps down.
        """
        replica = self._replicas.get(shard)
        if replica is None:
            return self.other_replica(shard)
        must_wait = for_write and replica.is_leader and not replica.takes_proposals
        return "" if must_wait else replica.raft.leader

    # ---- writes --------------------------------------------------------------------------------------------

    def plan_write(self, shard: Shard, locks_in: Callable[[Replica], Locks] | None = None) -> WritePlan:
        """Plan a request that needs the shard's leader. `locks_in` returns the locks that must be free."""
        leader = self.leader(shard, for_write=True)
        if not leader:
            return WaitForLeader(shard, for_write=True)
        if leader != self._me:
            return Forward(leader)
        replica = self._replicas[shard]
        if locks_in is not None and (replica.machine.transactions.locks or shard in self._queues):
            wanted = locks_in(replica)
            if not self._claims.are_free(replica, wanted):
                return WaitForLock(replica, wanted)
        return Serve(replica)

    def plan_eventual(self, shard: Shard) -> Serve | Forward:
        """Plan an eventual read or write, which any replica serves."""
        replica = self._replicas.get(shard)
        return Forward(self.other_replica(shard)) if replica is None else Serve(replica)

    # ---- reads ---------------------------------------------------------------------------------------------

    def plan_read(self, read: Read, may_forward: bool) -> ReadPlan:
        """Plan a read, and record in it if the local replica is recent enough.

        Raise `Unavailable` if neither this node nor one that it may forward to can serve the read.
        """
        replica = self._replicas.get(read.shard)
        if replica is not None and replica.installing:
            return self._plan_during_install(replica, may_forward)
        if replica is None or read.consistency == EVENTUAL:
            return self.plan_eventual(read.shard)
        if read.replica is not replica:
            if read.consistency == BOUNDED and not self.is_too_stale(replica, read.max_staleness_ms):
                read.allow(replica, replica.applied)
            elif read.consistency == SESSION and session.is_served_by(replica, read.seen):
                read.allow(replica, 0 if read.seen is None else read.seen.revision)
            elif (
                read.consistency == SESSION
                and not read.has_waited_for_session
                and not session.departed_origin(replica, read.seen, self._map)
            ):
                return WaitForSession(replica)
            else:
                return self._plan_with_leader(read, replica, may_forward)
        if replica.machine.transactions.locks:
            # The index may cover the prepare of a committed transaction whose writes are not applied here
            # yet.
            locked_keys = self._locks.first_blocked(replica, read.targets, read.index)
            if locked_keys is not None:
                return WaitForWriter(replica, locked_keys, read.index)
        return Serve(replica)

    def _plan_during_install(self, replica: Replica, may_forward: bool) -> Forward:
        """Forward a read, because a snapshot replaces the store's rows before the rest of the state."""
        shard = replica.shard
        if may_forward:
            for name in [replica.raft.leader, *self._map.replicas[shard]]:
                if name and name != self._me and self._is_healthy(name):
                    return Forward(name)
        raise Unavailable(
            f"shard {shard}: {self._me} is installing a snapshot and cannot forward the read; try again",
            shard=shard,
        )

    def _plan_with_leader(self, read: Read, replica: Replica, may_forward: bool) -> ReadPlan:
        """Plan a read that the replica cannot serve from what it knows."""
        shard = read.shard
        if read.consistency != STRONG and not may_forward and not replica.is_leader:
            raise Unavailable(
                f"shard {shard}: {self._me} is too far behind for the requested consistency, "
                "and cannot forward the read again; try again",
                shard=shard,
            )
        leader = replica.raft.leader
        if not leader:
            return WaitForLeader(shard, for_write=False)
        # A follower with a full disk may never apply the read index.
        if leader != self._me and (read.consistency != STRONG or (replica.raft.disk_full and may_forward)):
            return Forward(leader)
        if read.consistency == SESSION:
            origin = session.departed_origin(replica, read.seen, self._map)
            if origin and replica.applied >= replica.raft.term_start_index:
                raise session.write_lost(shard, origin)
            # The session has seen an eventual write that only another replica has. ReadIndex cannot fetch it.
            origin = session.lacking_origin(replica, read.seen)
            advice = f" when {origin} has replicated its eventual writes, or start a new session"
            raise Unavailable(
                f"shard {shard}: {self._me} has not yet received all writes that the session has seen; "
                f"try again{advice if origin else ''}",
                shard=shard,
            )
        # A leader that exceeds the staleness bound has not heard from a majority, so it needs ReadIndex too.
        return GetReadIndex(replica, leader)

    def is_too_stale(self, replica: Replica, max_staleness_ms: int) -> bool:
        """Return True if the replica may lag behind its leader by more than a bounded read allows."""
        staleness = replica.staleness(self._time())
        return staleness is None or staleness * 1000 > max_staleness_ms
