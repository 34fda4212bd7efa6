"""Gets the read index for linearizable reads on any replica (Ongaro 2014, section 6.4).

Invariant 3: the index is requested after the read has arrived. The reads of a follower therefore share a call
to the leader only until that call is sent, and only if the follower is still in the term that it states.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from kvnode import limits
from kvnode.codec.messages import ReadIndexRequest, ReadIndexResponse
from kvnode.errors import KvnodeError, NoLeader, NotLeader, Unavailable
from kvnode.peer.relay import Outcome, PeerCall, Relay
from kvnode.protocol.waiter import Waiter
from kvnode.routing.proposer import Proposer
from kvnode.runtime.driver import Driver
from kvnode.runtime.waiters import resolve
from kvnode.shard.replica import Replica
from kvnode.types import Index, NodeName, Seconds, Shard


class _SharedCall:
    """A call of `ReadIndex`, and the reads that wait for it."""

    def __init__(self, owner: ReadIndexes, replica: Replica, leader: NodeName) -> None:
        self.replica = replica
        self.leader = leader
        self.term = replica.raft.term
        self.waiters: list[Waiter[Index]] = []
        self.call: PeerCall | None = None
        self._owner = owner

    def on_outcome(self, outcome: Outcome) -> None:
        """Handle the leader's response or the call's error."""
        self._owner.on_outcome(self, outcome)


class ReadIndexes:
    """Gets read indexes for the replicas of one node. `replicas` has those that may serve clients."""

    def __init__(
        self, me: NodeName, replicas: dict[Shard, Replica], driver: Driver, relay: Relay, proposer: Proposer
    ) -> None:
        self._me = me
        self._replicas = replicas
        self._driver = driver
        self._relay = relay
        self._proposer = proposer
        self._latest: dict[Shard, _SharedCall] = {}

    def request(self, replica: Replica, leader: NodeName, waiter: Waiter[Index], deadline: Seconds) -> None:
        """Complete `waiter` with the read index once the replica has applied it, or with a `KvnodeError`.

        A waiter that gives up must call `replica.waiters.forget`. Transactions that were prepared at or below
        the index may already be committed, so the read must also wait for their locks.

        Raise `Overloaded` if this node is the leader and too many reads are waiting.
        """
        shard = replica.shard
        if replica.is_leader:
            count = len(replica.raft.reads) + 1
            limits.admit(count, limits.READS_PER_SHARD_MAX, "strong reads are waiting", shard=shard)
            replica.read(waiter, self._driver.time())
            self._driver.wake(shard)
            return
        shared = self._latest.get(shard)
        call = None if shared is None else shared.call
        if (
            shared is None
            or call is None
            or call.is_sent
            or shared.replica is not replica
            or shared.leader != leader
            or shared.term != replica.raft.term
        ):
            shared = _SharedCall(self, replica, leader)
            request = ReadIndexRequest(shard=shard, term=shared.term).encode()
            shared.call = self._relay.call(leader, "ReadIndex", request, deadline, shared.on_outcome)
            shared.call.shard = shard
            self._latest[shard] = shared
        else:
            call.deadline = max(call.deadline, deadline)
        shared.waiters.append(waiter)

    def on_outcome(self, shared: _SharedCall, outcome: Outcome) -> None:
        """Continue the reads that have waited for a call."""
        replica = shared.replica
        shard = replica.shard
        if self._latest.get(shard) is shared:
            del self._latest[shard]
        try:
            index = self._index_of(shared, outcome)
            if index > replica.applied or self._replicas.get(shard) is not replica:
                for waiting in shared.waiters:
                    if not waiting.done():
                        replica.waiters.for_applied(index, waiting)
                self._driver.wake(shard)
                return
        except KvnodeError as error:
            for failed in shared.waiters:
                resolve(failed, error)
            return
        for waiter in shared.waiters:
            resolve(waiter, index)

    def _index_of(self, shared: _SharedCall, outcome: Outcome) -> Index:
        """Return the index in the leader's response, or raise the error for the reads."""
        replica = shared.replica
        shard = replica.shard
        if isinstance(outcome, NotLeader):
            raise NoLeader(f"shard {shard}: {shared.leader} is no longer the leader; try again", shard=shard)
        if isinstance(outcome, KvnodeError):
            raise outcome
        if not isinstance(outcome, bytes):
            raise _no_index(shared, outcome)
        try:
            index = ReadIndexResponse.decode(outcome).index
        except DecodeError as error:
            raise _no_index(shared, error) from None
        self._proposer.check_serving()
        if replica.raft.disk_full and index > replica.raft.log.stable:
            raise Unavailable(
                f"shard {shard}: {self._me} is lagging and cannot catch up because it has no disk space; "
                "use another node"
            )
        return index


def _no_index(shared: _SharedCall, cause: BaseException) -> NoLeader:
    shard = shared.replica.shard
    return NoLeader(
        f"shard {shard}: cannot get a read index from the leader {shared.leader}: {cause}", shard=shard
    )
