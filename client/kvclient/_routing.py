"""Chooses the node for each operation, from the client's copy of the cluster map. Times are monotonic.

Invariants:
- An outdated map costs an extra hop but never correctness, because any node accepts any request.
- The seed addresses always remain candidates. An advertised address is used only after it has responded,
  because it may be unreachable behind port forwarding, a tunnel or a load balancer.
- Only a seed can introduce another cluster. On the client's host, an advertised address such as
  127.0.0.1:7401 may belong to an unrelated cluster.
- The map is replaced as a whole and never by an older epoch, and a leader is updated by a single assignment.
  Threads therefore need no lock.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Final

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvclient._health import NEAR_FACTOR, Health
from kvclient._lanes import NO_GROUP, Group
from kvclient._requests import Call
from kvclient.errors import KvError
from kvcommon.hashing import KEY_HASH, shard_of
from kvcommon.status import CONNECT_FAILED, CONNECTION_LOST

UNHEALTHY_REASONS: Final = frozenset(
    (CONNECT_FAILED, CONNECTION_LOST, "UNAVAILABLE", "NOT_A_MEMBER", "DEADLINE_EXCEEDED", "CORRUPT")
)
"""The failures that indicate a problem of the node and not of the operation."""
REFRESH_REASONS: Final = UNHEALTHY_REASONS | frozenset(
    ("NO_LEADER", "NOT_LEADER", "WRONG_SHARD", "OUTCOME_UNKNOWN", "SESSION_LOST")
)
"""The failures that indicate that the map may be outdated."""
STALLED_S_MIN: Final = 0.25
"""A timeout shorter than this does not count against the node."""
BACKEND_REASONS: Final = frozenset(
    ("NO_LEADER", "UNAVAILABLE", "NOT_A_MEMBER", "DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN", "CORRUPT")
)
"""The failures that leave the connection open, although another node might have served the operation."""
SPREAD_TIMEOUT_S_MIN: Final = 0.2
"""A silent follower would otherwise collect all callers, because each of them soon has its turn there."""
BALANCER_S: Final = 8.0
"""The time for which all connections through a load balancer must fail before all nodes count as down.

Until then they may all have gone to one stopped node. HAProxy's default health check takes six seconds.
"""
_DOWN: Final = (message_pb2.NODE_STATE_FAILED, message_pb2.NODE_STATE_INACTIVE)
_ROLE_LEADER: Final[int] = kv_pb2.ROLE_LEADER


def reason_of(error: KvError) -> str:
    """Return the reason of an error, or of its cause if it is an `OutcomeUnknown`."""
    cause: KvError | None = getattr(error, "cause", None)
    return error.reason if cause is None else cause.reason


class ShardMap:
    """A cluster map in which node names are resolved to addresses."""

    __slots__ = (
        "address_of",
        "directories",
        "down",
        "epoch",
        "groups",
        "leaders",
        "nodes",
        "replicas",
        "terms",
    )

    def __init__(self, topology: cluster_pb2.TopologyResponse) -> None:
        self.epoch = topology.epoch
        self.address_of = {member.name: member.address for member in topology.members if member.address}
        self.nodes = tuple(self.address_of.values())
        self.directories = frozenset(member.uid for member in topology.members if member.uid)
        """The unique ids of the members' data directories."""
        # A member that is being replaced shares its address with its successor.
        up = {
            member.address for member in topology.members if member.state not in _DOWN and not member.degraded
        }
        self.down = tuple(address for address in self.nodes if address not in up)
        """The addresses of the members that are down or degraded."""
        known = sorted(topology.shards, key=lambda placement: placement.shard)
        is_complete = all(placement.shard == number for number, placement in enumerate(known))
        if topology.key_hash != KEY_HASH or not is_complete:
            known = []
        self.leaders: list[str | None] = [self.address_of.get(placement.leader) for placement in known]
        self.terms = [placement.term for placement in known]
        self.replicas = [
            tuple(self.address_of[name] for name in placement.replicas if name in self.address_of)
            or self.nodes
            for placement in known
        ]
        self.groups = [NO_GROUP] * len(known)
        """The cache of `Router.group_for`."""

    @property
    def shards(self) -> int:
        """The number of shards, or 0 if the client does not know the cluster's key hash and cannot route."""
        return len(self.leaders)

    def is_of_another_cluster(self, other: ShardMap) -> bool:
        """Return True if the maps share no data directory, for example after the cluster was recreated."""
        return bool(self.directories and other.directories) and self.directories.isdisjoint(other.directories)


class Router:
    """Chooses nodes, and learns about leaders and failures from responses."""

    def __init__(self, endpoints: Sequence[str], rng: random.Random) -> None:
        self.endpoints = tuple(endpoints)
        self.health = Health(rng)
        self.map: ShardMap | None = None
        self._groups: dict[tuple[str | None, frozenset[str]], Group] = {}
        self._foreign: frozenset[str] = frozenset()
        """The advertised addresses at which another cluster has responded."""

    @property
    def nodes(self) -> tuple[str, ...]:
        """All known addresses: those in the map, then the remaining seeds."""
        shard_map = self.map
        if shard_map is None:
            return self.endpoints
        return (*shard_map.nodes, *(given for given in self.endpoints if given not in shard_map.nodes))

    def spread_timeout(self, call: Call) -> float:
        """Return the seconds after which a get that `node_for` has spread returns to the leader."""
        shard_map = self.map
        if shard_map is None or call.anchor is None:
            return math.inf
        leader = shard_map.leaders[shard_of(call.anchor, shard_map.shards)]
        if leader is None or leader == call.node:
            return math.inf
        return SPREAD_TIMEOUT_S_MIN + NEAR_FACTOR * self.health.of(leader).spread_read_s

    def node_for(self, call: Call, now: float, avoid: str | None = None) -> str:
        """Return the address to which to send `call`. `avoid` is the node at which it has just failed.

        In order of preference:

        1. For a strong operation, the leader if it is known and usable. While the leader is busy, strong
           gets take turns among the equally near replicas, which ask it only for the read index.
        2. The nearest usable replica, which forwards the operation if necessary. The leader is preferred
           if it is as near, because it has seen every acknowledged strong write.
        3. The nearest usable node.
        4. The failed node that is due for a probe first.
        """
        shard_map = self.map
        if shard_map is not None and call.anchor is not None and shard_map.leaders:
            shard = shard_of(call.anchor, shard_map.shards)
            leader = shard_map.leaders[shard]
            if call.strong and leader is not None and leader != avoid and self.health.is_usable(leader, now):
                if call.is_spread:
                    return self.health.spread(shard_map.replicas[shard], leader, now)
                return leader
            replica = self.health.nearest(shard_map.replicas[shard], now, avoid, leader, call.method.is_write)
            if replica is not None:
                return replica
        return self.nearest(now, avoid)

    def nearest(self, now: float, avoid: str | None = None) -> str:
        """Return the nearest usable node, or else the failed node that is due for a probe first."""
        nodes = self.nodes
        usable = self.health.nearest(nodes, now, avoid)
        if usable is not None:
            return usable
        return self.health.next_to_probe([node for node in nodes if not self.is_dead_end(node)], avoid)

    def is_dead_end(self, node: str) -> bool:
        """Return True for a learned address that has only ever failed, as behind a balancer."""
        record = self.health.of(node)
        has_only_failed = record.failures > 0 and not record.has_responded
        return node not in self.endpoints and (has_only_failed or node in self._foreign)

    def may_be_foreign(self, node: str) -> bool:
        """Return True if another cluster has the address, or a learned one has not passed a probe yet."""
        record = self.health.of(node)
        return node in self._foreign or not (
            node in self.endpoints or record.is_usable or record.has_responded
        )

    def are_all_unreachable(self, now: float) -> bool:
        """Return True if recent attempts to reach each of the known nodes have failed."""
        return all(self._is_unreachable(node, now) for node in self.nodes)

    def _is_unreachable(self, node: str, now: float) -> bool:
        record = self.health.of(node)
        if now >= record.unreachable_until:
            return False
        shard_map = self.map
        if shard_map is None or not self.may_be_balancer(node):
            return True
        # A refusal comes from the balancer itself. With a route to the members, their own state is evidence.
        return (
            "connection refused" in record.unreachable_because.lower()
            or any(self.health.of(member).has_responded for member in shard_map.nodes)
            or now >= record.unreachable_since + BALANCER_S
        )

    def may_be_balancer(self, node: str) -> bool:
        """Return True if connections to this address may end at different nodes."""
        shard_map = self.map
        return shard_map is not None and len(shard_map.nodes) > 1 and node not in shard_map.nodes

    def wants_other_backend(self, node: str, error: KvError, waited_s: float) -> bool:
        """Return True if a new connection to `node` might avoid a failure after `waited_s` seconds."""
        reason = reason_of(error)
        is_hasty = reason == "DEADLINE_EXCEEDED" and waited_s < STALLED_S_MIN
        return reason in BACKEND_REASONS and not is_hasty and self.may_be_balancer(node)

    def shard_for(self, call: Call) -> int | None:
        """Return the shard of `call`, or None if it has none or the shard is unknown."""
        shard_map = self.map
        if shard_map is None or call.anchor is None or not shard_map.leaders:
            return None
        return shard_of(call.anchor, shard_map.shards)

    def group_for(self, call: Call) -> Group:
        """Return the leader and the replicas of the shard of `call`, or `NO_GROUP` if it is unknown."""
        shard_map = self.map
        anchor = call.anchor
        if shard_map is None or anchor is None or not shard_map.leaders:
            return NO_GROUP
        shard = shard_of(anchor, len(shard_map.leaders))
        leader = shard_map.leaders[shard]
        group = shard_map.groups[shard]
        if group is NO_GROUP or group.leader != leader:
            replicas = frozenset(shard_map.replicas[shard])
            group = self._groups.setdefault((leader, replicas), Group(leader, replicas))
            shard_map.groups[shard] = group
        return group

    def accept_source(self, node: str, topology: cluster_pb2.TopologyResponse) -> bool:
        """Return False if `node` is not a seed and has returned another cluster's map, and remember that."""
        shard_map = self.map
        if node in self.endpoints or shard_map is None:
            return True
        is_foreign = ShardMap(topology).is_of_another_cluster(shard_map)
        self._foreign = self._foreign | {node} if is_foreign else self._foreign - {node}
        return not is_foreign

    def load(self, topology: cluster_pb2.TopologyResponse, now: float) -> bool:
        """Install a map, but keep known leaders of newer terms. Return False if it is outdated or empty."""
        new = ShardMap(topology)
        old = self.map
        if not new.nodes:
            return False
        if old is not None and not new.is_of_another_cluster(old):
            if new.epoch < old.epoch:
                return False
            if old.epoch == new.epoch and old.shards == new.shards:
                for shard, term in enumerate(old.terms):
                    if new.terms[shard] < term:
                        new.terms[shard] = term
                        new.leaders[shard] = old.leaders[shard]
        for address in new.nodes:
            if address not in self.endpoints:
                self.health.require_probe(address)
        for address in new.down:
            self.health.on_failure(address, now)
        self.map = new
        return True

    def on_split(self, shards: int, epoch: int = 0) -> bool:
        """Route by this number of shards if it is new, until a map names their nodes. Return True if so.

        A client must not use the old number again, because its leases and positions are kept by shard.
        """
        old = self.map
        if old is None or not old.shards or shards <= old.shards or shards % old.shards:
            return False
        new = ShardMap(cluster_pb2.TopologyResponse(epoch=max(old.epoch, epoch)))
        new.address_of = old.address_of
        new.nodes = old.nodes
        new.directories = old.directories
        new.down = old.down
        new.leaders = old.leaders * (shards // old.shards)
        new.replicas = old.replicas * (shards // old.shards)
        new.terms = [0] * shards
        new.groups = [NO_GROUP] * shards
        self.map = new
        return True

    def on_served(self, served: kv_pb2.Served) -> bool:
        """Update a shard's leader from a response. Return True if the map should be refreshed."""
        if served.shards and self.on_split(served.shards, served.epoch):
            return True
        shard_map = self.map
        shard: int = served.shard
        if shard_map is None or shard >= len(shard_map.leaders):
            return False
        node: str = served.node
        address = shard_map.address_of.get(node)
        if address is None:
            return bool(node)
        role: int = served.role
        if role == _ROLE_LEADER:
            shard_map.leaders[shard] = address
        elif shard_map.leaders[shard] == address and role != kv_pb2.ROLE_UNSPECIFIED:
            shard_map.leaders[shard] = None
            return True
        return bool(served.epoch > shard_map.epoch)

    def on_degraded(self, name: str, now: float) -> None:
        """Avoid the node with this name until its map no longer lists it as degraded."""
        address = None if self.map is None else self.map.address_of.get(name)
        if address is not None:
            self.health.on_failure(address, now)

    def on_error(self, call: Call, node: str, error: KvError, now: float, waited_s: float) -> bool:
        """Record a failure after `waited_s` seconds. Return True if the map should be refreshed."""
        reason = reason_of(error)
        if reason == "DEADLINE_EXCEEDED" and waited_s < STALLED_S_MIN:
            return False
        if self._is_node_failure(node, error, now - waited_s):
            self.health.on_failure(node, now)
        if reason == CONNECT_FAILED:
            self.health.of(node).on_unreachable(now, error)
        shard_map = self.map
        shard = self.shard_for(call) if reason in ("NOT_LEADER", "NO_LEADER") else None
        if shard is not None and shard_map is not None:
            hinted = error.metadata.get("leader")
            if hinted in shard_map.nodes:
                shard_map.leaders[shard] = hinted
            elif shard_map.leaders[shard] == node:
                shard_map.leaders[shard] = None
        return reason in REFRESH_REASONS

    def _is_node_failure(self, node: str, error: KvError, sent: float) -> bool:
        """Return True if unrelated operations should avoid the node too. `sent` is when the attempt began."""
        reason = reason_of(error)
        if reason in ("DEADLINE_EXCEEDED", "UNAVAILABLE") and "shard" in error.metadata:
            return False  # The node has responded, and lacks a majority, a lock or a write in one shard.
        if reason == "DEADLINE_EXCEEDED":
            # A response just after `sent` may have been the last one before the node stalled.
            return self.health.of(node).responded_at < sent + STALLED_S_MIN
        return reason in UNHEALTHY_REASONS
