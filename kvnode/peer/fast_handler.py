"""The part of `endpoint` that waits for nothing: the check of each request's content; heartbeats and appends."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

import structlog
from librt.strings import BytesWriter

from kvapi.v1 import failure_detection_pb2, replication_pb2
from kvnode.codec import protobuf
from kvnode.errors import InvalidRequest
from kvnode.invariant import InvariantViolated
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.header import PeerHeaders
from kvnode.peer.heartbeats import Heartbeats
from kvnode.runtime.driver import Driver
from kvnode.runtime.waiters import Collector
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)

REFUSAL_LOGGED_EVERY: Final[Seconds] = 1.0
"""Of one peer: whoever sends nonsense sends it again and again."""

_UINT32_MAX: Final = 2**32 - 1
_response: Final = replication_pb2.AppendResponse.FromString


class Inbound:
    """Of one node."""

    def __init__(
        self,
        driver: Driver,
        replicas: dict[Shard, Replica],
        envelopes: PeerHeaders,
        heartbeats: Heartbeats,
        times: WalTimings,
        check: Callable[[Any], None],
    ) -> None:
        self._driver = driver
        self._replicas = replicas
        self._envelopes = envelopes
        self._heartbeats = heartbeats
        self._times = times
        self._check = check
        self._refusal_logged: dict[NodeName, Seconds] = {}

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget when the invalid messages of removed members were logged."""
        self._refusal_logged = {name: at for name, at in self._refusal_logged.items() if name in peers}

    def take(self, request: Any, answered: Callable[[Any], None]) -> None:
        """As `Endpoint.handle`, for heartbeats and appends, which are most of what comes; without a task: `answered` gets the
        answer."""
        self._envelopes.check(request)
        self.check_content(request)
        sender = request.message.from_node
        try:
            if type(request) is failure_detection_pb2.HeartbeatRequest:
                answered(self._envelopes.seal(sender, self._heartbeats.on_heartbeat(request)))
            else:
                self.take_append(request, lambda answer: answered(self._envelopes.seal(sender, answer)))
        except InvariantViolated as violated:
            self._driver.fatal(violated)
            raise

    def check_content(self, request: Any) -> None:
        """Raises `InvalidRequest`, and tells the operator: one of the two nodes is not as it should be."""
        try:
            self._check(request)
        except InvalidRequest as error:
            sender = request.message.from_node
            now = self._driver.loop.time()
            if now - self._refusal_logged.get(sender, -REFUSAL_LOGGED_EVERY) >= REFUSAL_LOGGED_EVERY:
                self._refusal_logged[sender] = now
                logger.error(
                    "refused an invalid message from a peer",
                    sender=sender,
                    kind=type(request).__name__,
                    error=error.message,
                )
            raise

    def take_append(
        self,
        request: replication_pb2.AppendRequest,
        answered: Callable[[replication_pb2.AppendResponse], None],
    ) -> None:
        """Of a request that is checked; the answer is not sealed."""
        appends: list[replication_pb2.ShardAppend] = request.appends[:]
        now = self._driver.loop.time()
        sender = request.message.from_node
        arrived = self._times.clock()

        def answer(results: list[replication_pb2.ShardAppendResult]) -> None:
            out = BytesWriter()
            for result in results:
                protobuf.write_message(out, 2, result.SerializeToString())
            protobuf.write_message(out, 3, self._timing(appends, arrived))
            answered(_response(out.getvalue()))

        collector: Collector[replication_pb2.ShardAppendResult] = Collector(len(appends), answer)
        for append in appends:
            replica = self._replicas.get(append.shard)
            if replica is None:
                # The shard is on its way here, or has left: this must not hold up the other shards' appends.
                refused = replication_pb2.ShardAppendResult(
                    shard=append.shard, term=append.term, out_of_space=True
                )
                collector.set_result(refused)
                continue
            replica.on_append(sender, append, collector, now)
            self._driver.wake(replica.shard)

    def _timing(self, appends: list[replication_pb2.ShardAppend], arrived: float) -> bytes:
        """An `AppendTiming`. Where the time went: the leader tells it of the requests that waited for it."""
        timing = BytesWriter()
        protobuf.write_varint(timing, 1, _us(self._times.clock() - arrived))
        for append in appends:
            if count := len(append.entries):
                write = self._times.write_of(append.shard, append.previous_index + count)
                # (Of entries that were here already, when it was sent again, the write is not this append's.)
                if write is not None and write.done > arrived:
                    protobuf.write_varint(timing, 2, _us(write.began - arrived))
                    protobuf.write_varint(timing, 3, _us(write.write_s))
                    protobuf.write_varint(timing, 4, _us(write.fsync_s))
                    break
        return timing.getvalue()


def _us(duration: Seconds) -> int:
    """Microseconds as a uint32: a disk may hang for longer than that, and the answer must leave all the same."""
    return min(max(int(duration * 1e6), 0), _UINT32_MAX)
