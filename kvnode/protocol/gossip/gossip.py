"""Push-pull gossip of member records: each member's state, and who suspects it.

This module does no I/O and reads no clock. Gossip is delayed, second-hand and possibly wrong, so only
`Cluster.Status` reads the records. They must never influence a vote, a lease, a commit or a route.

Each round pushes the recently changed records, with digests of all records, to `fanout` peers. A peer
responds with its newer records and requests those that it lacks, which are sent at once (Demers et al.,
"Epidemic algorithms for replicated database maintenance", PODC 1987, section 1.3). Each node pushes an update
about 3 * log2(n) times (SWIM, section 4.1), and the digests repair any gaps.

Invariants:

- Only this node changes its own record. It refutes a suspicion with a higher version.
- A member's record never gets older. It only moves up in the order that `record.py` defines.
- The next round repairs any effect of a delayed, duplicated or lost message.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from random import Random
from typing import Final

from kvapi.v1.gossip_pb2 import ExchangeRequest, ExchangeResponse, MemberRecord
from kvapi.v1.message_pb2 import NodeState
from kvnode.protocol.gossip.record import VERSION_MAX, Age, age, digest, merge, next_own_version, suspected
from kvnode.protocol.gossip.settings import GossipSettings
from kvnode.types import NodeName, Seconds

PUSH_FACTOR: Final = 3
"""SWIM's lambda: a node pushes each update lambda * log2(n + 1) times."""
IDLE_FACTOR: Final = 5
"""Without updates to push, the interval between rounds is this many times longer and the fanout is 1."""
JITTER: Final = 0.1
"""The jitter as a fraction of the interval, so that nodes that start together do not stay synchronized."""


@dataclass(frozen=True, slots=True)
class GossipActions:
    """The work that the driver must do now."""

    exchange: tuple[tuple[NodeName, ExchangeRequest], ...] = ()
    """The (peer, request) pairs to send, without headers. Pass each response to `on_exchange_response`."""
    deadline: Seconds | None = None
    """The monotonic time by which `step` must be called, or None if there are no peers."""


class Gossip:
    """The gossip state of one node. Records of nodes that are not in `peers` are ignored.

    `me` is this node's initial record, with its name, incarnation and state. Its version is assigned here.
    """

    def __init__(
        self, me: MemberRecord, peers: Sequence[NodeName], settings: GossipSettings, rng: Random
    ) -> None:
        own = deepcopy(me)
        own.version = next_own_version(me.version)
        own.suspected_by = ""
        self._me: NodeName = me.name
        self._records: dict[NodeName, MemberRecord] = {self._me: own}
        self._names: list[NodeName] = sorted(name for name in dict.fromkeys(peers) if name != self._me)
        self._fanout = settings.fanout
        self._interval: Seconds = settings.interval_ms / 1000.0
        self._rng = rng
        self._untried: list[NodeName] = []
        self._pushes_left: dict[NodeName, int] = {}
        self._replies_due: dict[NodeName, list[NodeName]] = {}
        """The names of the records that each peer has requested."""
        self._round_at: Seconds | None = None
        self._schedule_push(self._me)

    def set_peers(self, peers: Sequence[NodeName]) -> None:
        """Update the set of peers, and drop all state about removed members."""
        self._names = sorted(name for name in dict.fromkeys(peers) if name != self._me)
        members = [self._me, *self._names]
        for known in (self._records, self._pushes_left, self._replies_due):
            for name in [name for name in known if name not in members]:
                del known[name]
        for wanted in self._replies_due.values():
            wanted[:] = [name for name in wanted if name in members]
        self._untried = [name for name in self._untried if name in members]
        self._schedule_push(self._me)

    def record_of(self, name: NodeName) -> MemberRecord | None:
        """Return a copy of the newest known record of a member, or None if there is none."""
        return deepcopy(self._records.get(name))

    # Local updates.

    def update_self(self, state: NodeState) -> None:
        """Publish this node's state if it has changed, which can make `step` due earlier."""
        own = self._records[self._me]
        if state != own.state:
            own.state = state
            self._publish(own.version)

    def report_suspicion(self, name: NodeName, suspected_by: NodeName) -> bool:
        """Spread a suspicion of a member. Return False if it is unknown, already suspected or this node."""
        record = self._records.get(name)
        if record is None or name == self._me or record.suspected_by:
            return False
        self._records[name] = suspected(record, suspected_by)
        self._schedule_push(name)
        return True

    def _publish(self, above: int) -> None:
        """Publish this node's record with a version higher than `above`."""
        self._records[self._me].version = next_own_version(above)
        self._schedule_push(self._me)

    # Rounds.

    def step(self, now: Seconds) -> GossipActions:
        """Start a round if one is due, and send the records that peers have requested."""
        if not self._names:
            return GossipActions()
        peers = sorted(self._replies_due)
        if self._round_at is None or now >= self._next_round_at():
            count = self._fanout if self._pushes_left else 1
            spread = self._interval * JITTER
            self._round_at = now + self._rng.uniform(-spread, spread) / 2.0
            peers += [peer for peer in self._choose(count) if peer not in peers]
        exchange = tuple((peer, self._request_to(peer)) for peer in peers)
        return GossipActions(exchange, max(now, self._next_round_at()))

    def _next_round_at(self) -> Seconds:
        # An update during an idle period brings the next round forward, but rounds stay at least one interval
        # apart.
        factor = 1 if self._pushes_left else IDLE_FACTOR
        return (self._round_at or 0.0) + factor * self._interval

    def _choose(self, count: int) -> list[NodeName]:
        """Choose peers in shuffled round-robin order, so that none is skipped (SWIM, section 4.3)."""
        chosen: list[NodeName] = []
        while len(chosen) < min(count, len(self._names)):
            if not self._untried:
                self._untried = [name for name in self._names if name not in chosen]
                self._rng.shuffle(self._untried)
            chosen.append(self._untried.pop())
        return chosen

    def _request_to(self, peer: NodeName) -> ExchangeRequest:
        requested = self._replies_due.pop(peer, ())
        names = [*self._pushes_left, *(name for name in requested if name not in self._pushes_left)]
        for name in list(self._pushes_left):
            self._pushes_left[name] -= 1
            if self._pushes_left[name] <= 0:
                del self._pushes_left[name]
        return ExchangeRequest(
            digests=[digest(record) for _, record in sorted(self._records.items())],
            records=[self._records[name] for name in names],
        )

    # Messages.

    def on_exchange(self, request: ExchangeRequest, now: Seconds) -> ExchangeResponse:
        """Merge a peer's records.

        Respond with the records that it lacks and the names of those wanted from it.
        """
        self._merge_records(request.records)
        # This set is never iterated, so its order cannot affect determinism.
        received = {record.name for record in request.records}
        theirs = {entry.name: age(entry) for entry in request.digests}
        self._refute(theirs.get(self._me))
        wanted = [
            name
            for name, their_age in sorted(theirs.items())
            if name in self._names and name not in received and self._age_of(name) < their_age
        ]
        newer = [
            record
            for name, record in sorted(self._records.items())
            if theirs.get(name, (0, -1)) < age(record)
        ]
        return ExchangeResponse(records=newer, wanted=wanted)

    def on_exchange_response(self, peer: NodeName, response: ExchangeResponse, now: Seconds) -> None:
        """Merge a peer's newer records. Call `step` afterwards to send the records that it requested."""
        if peer not in self._names:
            return
        self._merge_records(response.records)
        wanted = [name for name in dict.fromkeys(response.wanted) if name in self._records]
        if wanted:
            self._replies_due[peer] = wanted

    def _merge_records(self, records: Iterable[MemberRecord]) -> None:
        for record in records:
            if record.name == self._me:
                self._refute(age(record))
            elif record.name in self._names and record.version < VERSION_MAX:
                self._learn(record)

    def _learn(self, record: MemberRecord) -> None:
        known = self._records.get(record.name)
        if known is not None and merge(known, record) == known:
            return
        self._records[record.name] = deepcopy(record)
        self._schedule_push(record.name)

    def _refute(self, heard: Age | None) -> None:
        """Publish a higher version if a peer has a newer record of this node, such as a suspicion.

        This applies only within the current incarnation. A later incarnation is another process with this
        node's name. Refuting it would never end, and gossip does not decide which of the two may stay.
        """
        own = self._records[self._me]
        if heard is not None and heard[0] == own.incarnation and own.version < heard[1] < VERSION_MAX:
            self._publish(heard[1])

    # Bookkeeping.

    def _age_of(self, name: NodeName) -> Age:
        record = self._records.get(name)
        return (0, -1) if record is None else age(record)

    def _schedule_push(self, name: NodeName) -> None:
        self._pushes_left[name] = PUSH_FACTOR * math.ceil(math.log2(len(self._names) + 2))
