"""The synchronous part of `PeerHandler`: validates peer requests, and handles heartbeats and appends."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

import structlog

from kvapi.v1 import failure_detection_pb2, gossip_pb2, members_pb2
from kvnode.codec.messages import (
    AppendRequest,
    AppendResponse,
    AppendTiming,
    HeartbeatRequest,
    ShardAppend,
    ShardAppendResult,
)
from kvnode.errors import InvalidRequest, KvnodeError, split_in_progress
from kvnode.invariant import InvariantViolated
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.header import PeerHeaders, header_of
from kvnode.peer.heartbeats import Heartbeats
from kvnode.runtime.driver import Driver
from kvnode.runtime.waiters import Collector
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)

REJECTION_LOG_INTERVAL: Final[Seconds] = 1.0
"""The minimum interval between log lines about one peer, which usually repeats an invalid message."""

EARLY_APPENDS_MAX: Final = 64
_WITHOUT_SHARDS: Final[tuple[type, ...]] = (
    failure_detection_pb2.ProbeRequest,
    gossip_pb2.ExchangeRequest,
    members_pb2.JoinRequest,
    members_pb2.SplitStepRequest,
)
"""The requests that mean the same before and after a split."""

_UINT32_MAX: Final = 2**32 - 1


class FastPeerHandler:
    """Handles heartbeats and appends, which make up most peer traffic, without creating a task."""

    def __init__(
        self,
        driver: Driver,
        replicas: dict[Shard, Replica],
        headers: PeerHeaders,
        heartbeats: Heartbeats,
        times: WalTimings,
        check: Callable[[Any], None],
    ) -> None:
        self._driver = driver
        self._replicas = replicas
        self._headers = headers
        self._heartbeats = heartbeats
        self._times = times
        self._check = check
        self._rejection_logged_at: dict[NodeName, Seconds] = {}
        self._early: list[tuple[AppendRequest, Callable[[AppendResponse], None]]] = []
        """The appends to new shards that have arrived while this node was still switching to them."""

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget when the invalid messages of removed members were logged."""
        self._rejection_logged_at = {
            name: at for name, at in self._rejection_logged_at.items() if name in peers
        }

    def handle(self, request: Any, respond: Callable[[Any], None]) -> None:
        """Validate and handle a heartbeat or an append, and pass the response to `respond`."""
        self._headers.check(request)
        header = header_of(request)
        sender = header.from_node
        if header.splits > self._headers.splits and isinstance(request, AppendRequest):
            if self.maybe_hold(request, lambda answer: respond(self._headers.add_header(sender, answer))):
                return
        self.admit(sender, request)
        try:
            if isinstance(request, HeartbeatRequest):
                respond(self._headers.add_header(sender, self._heartbeats.on_heartbeat(request)))
            else:
                self.handle_append(request, lambda answer: respond(self._headers.add_header(sender, answer)))
        except InvariantViolated as violated:
            self._driver.fatal(violated)
            raise

    def validate(self, sender: NodeName, request: Any) -> None:
        """Validate a request's body. If it is invalid, log that and raise `InvalidRequest`.

        An invalid message means that one of the two nodes is faulty, so the operator needs to know.
        """
        try:
            self._check(request)
        except InvalidRequest as error:
            now = self._driver.time()
            if now - self._rejection_logged_at.get(sender, -REJECTION_LOG_INTERVAL) >= REJECTION_LOG_INTERVAL:
                self._rejection_logged_at[sender] = now
                logger.error(
                    "rejected an invalid message from a peer",
                    sender=sender,
                    kind=type(request).__name__,
                    error=error.message,
                )
            raise

    def admit(self, sender: NodeName, request: Any) -> None:
        """Validate a request. One from the other side of a split must reach no replica (invariant 42)."""
        if header_of(request).splits != self._headers.splits:
            if isinstance(request, HeartbeatRequest):
                request.leads = []
            elif type(request) not in _WITHOUT_SHARDS:
                raise split_in_progress()
        self.validate(sender, request)

    def maybe_hold(self, request: AppendRequest, respond: Callable[[AppendResponse], None]) -> bool:
        """Keep an append until this node has switched to its shards. Return False if it is not early.

        All nodes switch at about the same time, and the retry after a rejection would prolong the pause.
        """
        if header_of(request).splits <= self._headers.splits or len(self._early) >= EARLY_APPENDS_MAX:
            return False
        self._early.append((request, respond))
        return True

    def release_early(self) -> None:
        """Handle the appends that `maybe_hold` has kept, if this node has switched by now."""
        early = self._early
        self._early = []
        for request, respond in early:
            if not self.maybe_hold(request, respond):
                try:
                    self.admit(header_of(request).from_node, request)
                except KvnodeError:
                    respond(AppendResponse())
                else:
                    self.handle_append(request, respond)

    def handle_append(
        self,
        request: AppendRequest,
        respond: Callable[[AppendResponse], None],
    ) -> None:
        """Handle a validated append. `respond` receives the response without its header."""
        appends = request.appends
        now = self._driver.time()
        sender = header_of(request).from_node
        arrived_at = self._times.clock()

        def answer(results: list[ShardAppendResult]) -> None:
            respond(AppendResponse(results=results, timing=self._timing(appends, arrived_at)))

        collector: Collector[ShardAppendResult] = Collector(len(appends), answer)
        for append in appends:
            replica = self._replicas.get(append.shard)
            if replica is None:
                # The replica has not been created yet or was removed. Reject only this shard's append, so
                # that the other shards proceed.
                rejection = ShardAppendResult(shard=append.shard, term=append.term, out_of_space=True)
                collector.set_result(rejection)
                continue
            replica.on_append(sender, append, collector, now)
            self._driver.wake(replica.shard)

    def _timing(self, appends: list[ShardAppend], arrived_at: float) -> AppendTiming:
        """Return the durations that the leader attributes to the requests that waited for this append."""
        timing = AppendTiming(total_us=_us(self._times.clock() - arrived_at))
        for append in appends:
            if count := len(append.entries):
                write = self._times.write_of(append.shard, append.previous_index + count)
                # A resent append may find its entries on disk already. That earlier write does not count.
                if write is not None and write.done > arrived_at:
                    timing.wal_queue_us = _us(write.began - arrived_at)
                    timing.was_throttled = write.was_throttled
                    timing.wal_write_us = _us(write.write_s)
                    timing.fsync_us = _us(write.fsync_s)
                    break
        return timing


def _us(duration: Seconds) -> int:
    """Convert to microseconds, clamped to uint32 so that a very long disk stall cannot fail the response."""
    return min(max(int(duration * 1e6), 0), _UINT32_MAX)
