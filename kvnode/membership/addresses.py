"""Chooses the address of each peer, and corrects this node's address and zone in the cluster map (ADR 23).

A node's `node.advertise` setting is authoritative, and every heartbeat carries it. A peer is first called at
the address that it advertises. While that fails, the addresses in the cluster map and in `cluster.members`
are tried in rotation, and an address that works is kept. Once a peer has reached a node at a new address,
that node asks the leader of shard 0 to update the map.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import structlog

from kvapi.v1 import members_pb2, message_pb2
from kvcommon.member_names import node_of
from kvnode.config.settings import Config
from kvnode.errors import StaleDataDir, Unavailable
from kvnode.membership.controller import ClusterMapController
from kvnode.membership.split_restore import awaited_members
from kvnode.peer.transport import CheckedTransport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.failure_detection.reachability import Link
from kvnode.protocol.placement.cluster_map import ClusterMap, member_with, peers_in
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.lifecycle import Subsystem
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Route:
    """The address at which one peer is called, and the state of the search for it."""

    mapped: str
    """The peer's address in the cluster map."""
    address: str
    """The address in use."""
    kept_until: Seconds
    """Failures of heartbeats that were sent before this time do not count against `address`."""
    incarnation: int = 0
    """The latest incarnation of the peer whose advertised address has been tried."""
    claim: tuple[int, Seconds] | None = None
    """The boot id of an unaccepted incarnation at another address, and the time when it was first seen."""
    is_reported: bool = False
    """True after a warning that the peer is unreachable has been logged."""


@dataclass(eq=False, repr=False)
class Addresses(Subsystem):
    """Tracks the address at which each peer is reachable, and reports changes of this node's address."""

    me: NodeName
    uid: str
    config: Config
    loop: asyncio.AbstractEventLoop
    detector: FailureDetector
    transport: CheckedTransport
    shard_map: ShardMap
    controller: ClusterMapController

    def __post_init__(self) -> None:
        self._reachability = self.detector.reachability
        self._own = self._reachability.address = self.config.node.advertise
        self._routes: dict[NodeName, _Route] = {}
        self._mismatches: dict[str, tuple[str, str]] = {}
        self._mapped = members_pb2.MapMember(address=self._own, zone=self.config.node.zone)
        """This node's entry in the cluster map."""
        self.on_cluster_map(self.controller.map)

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Adopt the members and addresses of the map."""
        self._mapped = member_with(cluster_map, self.uid) or self._mapped
        routes = {}
        for name, mapped in peers_in(cluster_map, self.me).items():
            known = self._routes.get(name)
            routes[name] = (
                known if known and known.mapped == mapped else _Route(mapped, mapped, self.loop.time())
            )
        self._routes = routes
        self._apply()
        self._log_mismatches()

    def of(self, peer: NodeName) -> str:
        """Return the "host:port" at which a peer is called now."""
        return self._routes[peer].address

    def tick(self) -> None:
        """Try other addresses of peers that do not answer, and report this node's new address or zone."""
        now = self.loop.time()
        for name, route in self._routes.items():
            link = self._reachability.links[name]
            before = route.address
            if link.advertised and link.incarnation != route.incarnation:
                # The peer sends heartbeats a moment before it listens, so the first failures do not count.
                route.incarnation = link.incarnation
                route.address = link.advertised
                route.kept_until = now + self._reachability.patience
            elif link.is_failing and link.failed_at > route.kept_until and not self.detector.routable(name):
                route.address = self._next_address(name, route, link)
                route.kept_until = now
            if route.address != before:
                self._apply()
            self._log_reachability(name, route, now)
        self.transport.unconfirmed_peers = [name for name in self._routes if self._is_guess(name)]
        is_confirmed = self._reachability.is_address_confirmed or not self._routes
        address = self._own if is_confirmed else self._mapped.address
        zone = self.config.node.zone
        if (address, zone) != (self._mapped.address, self._mapped.zone):
            self.controller.report_address(
                members_pb2.Admission(name=self.me, uid=self.uid, address=address, zone=zone)
            )

    def _next_address(self, name: NodeName, route: _Route, link: Link) -> str:
        configured = self.config.cluster.addresses.get(node_of(name), "")
        known = (route.mapped, link.advertised, configured)
        candidates = [address for address in dict.fromkeys(known) if address not in ("", self._own)]
        if route.address not in candidates:
            return candidates[0] if candidates else route.address
        return candidates[(candidates.index(route.address) + 1) % len(candidates)]

    def _apply(self) -> None:
        for name, route in self._routes.items():
            self._reachability.links[name].other_address = (
                "" if route.address == route.mapped else route.address
            )
        addresses = {name: route.address for name, route in self._routes.items()}
        self.transport.set_peers(awaited_members(self.controller.map) | addresses)

    def _is_guess(self, name: NodeName) -> bool:
        """Return True if the peer's address comes only from the configuration and has not responded yet."""
        route = self._routes[name]
        link = self._reachability.links[name]
        return route.address not in (route.mapped, link.advertised) and link.answered_at <= route.kept_until

    def check_incarnation(self, peer: NodeName, boot_id: int, advertised: str, is_response: bool) -> None:
        """Reject a peer's new incarnation while the old one may still run (invariant 52).

        Args:
            peer: The member's name.
            boot_id: The random id of the new incarnation. See `runtime.incarnations`.
            advertised: The "host:port" of the new incarnation.
            is_response: True if the new incarnation has answered a call of this node.

        Raises:
            StaleDataDir: The old incarnation responded after the new one appeared. A data directory never has
                two processes, so the new one runs on a copy.
            Unavailable: It is not yet known whether the old incarnation has stopped. The peer's next
                heartbeat repeats the check.
        """
        route = self._routes[peer]
        link = self._reachability.links[peer]
        previous = link.advertised or route.mapped
        now = self.loop.time()
        # A cloned machine may advertise its original's address. Only a call to it tells them apart.
        is_answering = not link.is_failing and now - link.answered_at <= self._reachability.patience
        if advertised == previous and (is_response or not is_answering):
            return
        if route.claim is None or route.claim[0] != boot_id:
            route.claim = boot_id, now
        if link.answered_at > route.claim[1]:
            raise StaleDataDir(
                f"{peer} runs at {previous}, so the data directory that has just started is a copy. "
                f"Delete the copy and never start it again. To move {peer}, stop it first, "
                "and then copy its data directory",
                node=peer,
            )
        heard_at = self.detector.last_heard(peer)
        has_left = heard_at is None or self.detector.state(peer) == message_pb2.NODE_STATE_INACTIVE
        if not link.is_failing or not (has_left or now - (heard_at or 0.0) >= self._reachability.patience):
            raise Unavailable(
                f"{peer} will be accepted at {advertised} once it is known to have stopped at {previous}"
            )

    def _log_reachability(self, name: NodeName, route: _Route, now: Seconds) -> None:
        link = self._reachability.links[name]
        if not route.is_reported and self._reachability.cannot_call(name, now):
            route.is_reported = True
            logger.warning(
                "peer can reach this node but is unreachable from it; "
                "check its firewall, port mapping and node.advertise",
                peer=name,
                address=link.advertised or route.mapped,
            )
        elif route.is_reported and not link.is_failing:
            route.is_reported = False
            logger.info("peer is reachable again", peer=name, address=route.address)

    def _log_mismatches(self) -> None:
        """Log each difference between `cluster.members` and the map when it appears and disappears."""
        mapped = {node_of(member.name): member.address for member in self.controller.map.members}
        mapped[self.config.node.name] = self.shard_map.address(self.me)
        configured = {**self.config.cluster.addresses, self.config.node.name: self._own}
        found = {
            name: (address, mapped[name])
            for name, address in configured.items()
            if mapped.get(name, address) != address
        }
        for name, (address, in_map) in found.items():
            if self._mismatches.get(name) != (address, in_map):
                logger.warning(
                    "the configuration and the cluster map have different addresses for a member; "
                    "the map adopts the member's node.advertise once a peer has reached it there",
                    member=name,
                    configured=address,
                    cluster_map=in_map,
                )
        for name in self._mismatches:
            if name not in found and name in mapped:
                logger.info(
                    "the cluster map now has the configured address of a member",
                    member=name,
                    address=mapped[name],
                )
        self._mismatches = found
