"""Detects one-way connectivity and broken links between nodes from their heartbeats.

A firewall rule, a dead port mapping or a wrong address stops calls in one direction only. The affected node
still calls its peers, so they do not suspect it and it keeps its leaderships, although no request reaches it.
Its peers see the fault, because its heartbeats arrive while theirs fail. They report that in their responses.

A link is *broken* if one node cannot call another while a third one can. Both ends may still have a majority,
but a transaction needs calls between the leaders of its shards. A node therefore asks its peers about the
nodes that it fails to call. No peer reaches a dead node, so its links do not count as broken.

This module does no I/O and reads no clock. Its results influence only which node leads and which address is
called. No guarantee about data depends on them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import Final

from kvnode.codec.messages import HeartbeatRequest, HeartbeatResponse, Message
from kvnode.protocol.failure_detection.degradation import HOLD_MAX, HOLD_MIN
from kvnode.protocol.raft.configuration import Configuration
from kvnode.types import NodeName, Seconds

PATIENCE_S_MIN: Final[Seconds] = 2.5
"""Longer than two heartbeat timeouts, so that a peer that has just started or reconnected is not reported."""
ESTABLISHED_PATIENCE_S_MIN: Final[Seconds] = 0.4
"""The same time for a peer that has called without a gap since it last answered, and so has done neither."""


@dataclass(slots=True)
class Link:
    """The state of the heartbeats between this node and one peer. Times are monotonic seconds."""

    incarnation: int = 0
    advertised: str = ""
    """The peer's `node.advertise`, or empty if the peer has not been heard."""
    other_address: str = ""
    """The address at which this node calls the peer, if it is not the one in the cluster map."""
    answered_at: Seconds = -inf
    """The send time of the last heartbeat that the peer answered."""
    failed_at: Seconds = -inf
    """The send time of the last heartbeat that failed."""
    is_failing: bool = False
    """True if the last heartbeat failed."""
    called_at: Seconds = -inf
    """The arrival time of the peer's last heartbeat."""
    calling_since: Seconds = inf
    """The time since which the peer's heartbeats have been arriving without a gap."""
    one_way_since: Seconds = inf
    """The time since which the peer's heartbeats have been arriving while this node's heartbeats fail."""
    avoids_leading: bool = False
    """True if the peer reports that a majority cannot call it."""
    callable_instead: tuple[NodeName, ...] = ()
    """If the peer cannot call this node: the nodes that it can call, itself included. Otherwise empty."""
    vouched_at: Seconds = -inf
    """The last time at which another node reached the peer, if the peer has not answered this node since."""
    vouched_since: Seconds = inf
    """The time since which such reports have been arriving without a gap."""
    held_until: Seconds = -inf
    """The time until which the link counts as recently broken. That is `hold` after it last was broken."""
    hold: Seconds = HOLD_MIN
    """It doubles with each relapse, so that leaderships do not follow a flapping link."""
    is_reported_broken: bool = False
    """True if the peer counts its link to this node as broken."""
    is_reported_recently_broken: bool = False
    broken_links: int = 0
    """The number of broken links that the peer reports for itself."""
    recently_broken_links: int = 0


class Reachability:
    """The links between this node and its peers. Events about other nodes are ignored."""

    def __init__(self, me: NodeName, peers: Iterable[NodeName], heartbeat_interval: Seconds) -> None:
        self._me = me
        self.patience: Seconds = PATIENCE_S_MIN + 2 * heartbeat_interval
        """The time for which a link must work in one direction only before that is reported."""
        self._established_patience: Seconds = ESTABLISHED_PATIENCE_S_MIN + 2 * heartbeat_interval
        self.links = {name: Link() for name in peers}
        self.address = ""
        """This node's `node.advertise`."""
        self.is_address_confirmed = False
        """True once a peer has called this node at `address` while the peer's map had another address."""
        self.avoids_leading = False
        """True if a majority of some shard cannot call this node. Peers then offer it no leadership."""

    def set_peers(self, peers: Iterable[NodeName]) -> None:
        """Add the links of new members and drop those of removed members."""
        self.links = {name: self.links.get(name) or Link() for name in peers}

    def fill_request(self, peer: NodeName, request: HeartbeatRequest, now: Seconds) -> None:
        """Add this node's address and reachability to a heartbeat for `peer`."""
        request.address = self.address
        request.called_address = self.links[peer].other_address
        request.avoids_leading = self.avoids_leading
        request.failing_peers.extend(
            [name for name, link in self.links.items() if link.is_failing and name != peer]
        )
        request.broken_links = self.broken_links(self._me, now)
        request.recently_broken_links = self.recently_broken_links(self._me, now)

    def on_request(
        self, header: Message, request: HeartbeatRequest, response: HeartbeatResponse, now: Seconds
    ) -> None:
        """Record a peer's heartbeat, and report in `response` if this node cannot call the peer."""
        peer = header.from_node
        link = self.links.get(peer)
        if link is None:
            return
        self._on_heard(link, header.from_incarnation, request.address)
        if link.is_failing and (link.one_way_since == inf or now - link.called_at > self.patience):
            link.one_way_since = now
        if not self.is_called_by(peer, now) or link.calling_since == inf:
            link.calling_since = now
        link.called_at = now
        link.avoids_leading = request.avoids_leading
        link.broken_links = request.broken_links
        link.recently_broken_links = request.recently_broken_links
        response.reached_peers.extend([name for name in request.failing_peers if self._answers(name, now)])
        response.link_broken = self._is_broken(link, now)
        response.link_recently_broken = now < link.held_until
        if request.called_address and request.called_address == self.address:
            self.is_address_confirmed = True
        response.address = self.address
        if self.cannot_call(peer, now):
            response.callable_instead.append(self._me)
            response.callable_instead.extend(
                name for name, other in self.links.items() if not other.is_failing
            )

    def on_response(
        self, peer: NodeName, incarnation: int, response: HeartbeatResponse, sent_at: Seconds
    ) -> None:
        """Record the answer to the heartbeat that was sent at `sent_at`."""
        link = self.links[peer]
        self._on_heard(link, incarnation, response.address)
        link.answered_at = sent_at
        link.is_failing = False
        link.one_way_since = inf
        link.callable_instead = tuple(response.callable_instead)
        link.vouched_at = -inf
        link.is_reported_broken = response.link_broken
        link.is_reported_recently_broken = response.link_recently_broken
        for name in response.reached_peers:
            other = self.links.get(name)
            if other is not None and other.is_failing:
                self._on_vouched(other, sent_at)

    def _on_vouched(self, link: Link, now: Seconds) -> None:
        if now - link.vouched_at > self._established_patience:
            link.vouched_since = now
        link.vouched_at = max(link.vouched_at, now)
        if now - link.vouched_since < PATIENCE_S_MIN:
            return
        if now > link.held_until:
            is_relapse = now < link.held_until + HOLD_MAX
            link.hold = min(HOLD_MAX, 2 * link.hold) if is_relapse else HOLD_MIN
        link.held_until = now + link.hold

    def on_failure(self, peer: NodeName, sent_at: Seconds) -> None:
        """Record that the heartbeat that was sent at `sent_at` was refused or not answered."""
        link = self.links[peer]
        link.failed_at = sent_at
        link.is_failing = True
        link.callable_instead = ()
        link.is_reported_broken = False
        link.is_reported_recently_broken = False

    @staticmethod
    def _on_heard(link: Link, incarnation: int, advertised: str) -> None:
        if incarnation > link.incarnation:
            link.incarnation = incarnation
            link.advertised = advertised
            link.one_way_since = inf
            link.calling_since = inf
            link.avoids_leading = False

    def is_called_by(self, peer: NodeName, now: Seconds) -> bool:
        """Return True if the peer's heartbeats are arriving. Otherwise it cannot replicate to this node."""
        return peer in self.links and now - self.links[peer].called_at <= self._established_patience

    def cannot_call(self, peer: NodeName, now: Seconds) -> bool:
        """Return True if the peer has called this node for some time while calls to it failed."""
        link = self.links.get(peer)
        if link is None or now - link.called_at > self.patience:
            return False
        is_established = link.answered_at > link.calling_since
        return link.called_at - link.one_way_since >= (
            self._established_patience if is_established else self.patience
        )

    def _answers(self, peer: NodeName, now: Seconds) -> bool:
        link = self.links.get(peer)
        return (
            link is not None and not link.is_failing and now - link.answered_at <= self._established_patience
        )

    def _is_broken(self, link: Link, now: Seconds) -> bool:
        return (
            now - link.vouched_at <= self._established_patience
            and link.vouched_at - link.vouched_since >= PATIENCE_S_MIN
        )

    def reached_only_by_others(self, now: Seconds) -> list[NodeName]:
        """Return the peers that this node cannot call at the moment, although another node can."""
        return [
            name for name, link in self.links.items() if now - link.vouched_at <= self._established_patience
        ]

    def broken_peers(self, now: Seconds) -> list[NodeName]:
        """Return those of `reached_only_by_others` whose link already counts as broken."""
        return [name for name, link in self.links.items() if self._is_broken(link, now)]

    def broken_links(self, node: NodeName, now: Seconds) -> int:
        """Return the number of a node's links that are broken in either direction.

        Only the node itself counts them, so its peers cannot disagree about who should lead.
        """
        if node != self._me:
            return self.links[node].broken_links if node in self.links else 0
        return len(
            [link for link in self.links.values() if link.is_reported_broken or self._is_broken(link, now)]
        )

    def recently_broken_links(self, node: NodeName, now: Seconds) -> int:
        """Return the number of a node's links that are broken, or were so within their hold time."""
        if node != self._me:
            return self.links[node].recently_broken_links if node in self.links else 0
        return len(
            [
                link
                for link in self.links.values()
                if link.is_reported_recently_broken or now < link.held_until
            ]
        )

    def better_leaders(self, voters: Configuration) -> list[NodeName]:
        """Return the voters that should lead a shard instead of this node.

        The list is empty unless the voters that cannot call this node form a majority. It then holds those of
        them that can call a majority. Any other voter would lose the election, and leadership would go back
        and forth.
        """
        reports = {name: link.callable_instead for name, link in self.links.items() if link.callable_instead}
        if not voters.has_won(dict.fromkeys(reports, True)):
            return []
        return [name for name in voters.voters if voters.has_won(dict.fromkeys(reports.get(name, ()), True))]
