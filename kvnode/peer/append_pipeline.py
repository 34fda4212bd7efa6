"""The appends of all shards for one peer, in a pipeline.

It pulls: when a request may leave it asks each waiting shard for its next append, so that whatever gathered meanwhile leaves
together. A peer that cannot be reached is tried again after a pause; nothing queues for it.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from librt.strings import BytesWriter

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.codec import protobuf
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.transport import Transport
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

APPEND_TIMEOUT: Final[Seconds] = 5.0
"""For one append to be answered. A frozen peer is found much earlier, by the failure detector."""
RETRY_BACKOFF: Final[Seconds] = 0.1
_parse: Final = replication_pb2.AppendRequest.FromString


class AppendPipeline:
    """Say what you `want`, then `pump`."""

    def __init__(
        self,
        peer: NodeName,
        driver: Driver,
        replicas: dict[Shard, Replica],
        transport: Transport,
        times: WalTimings,
    ) -> None:
        self.peer = peer
        self._driver = driver
        self._replicas = replicas
        self._transport = transport
        self._times = times
        self._loop = driver.loop
        self._wanted: dict[Shard, None] = {}
        self._in_flight = 0
        self._paused = self._stopped = False

    def stop(self) -> None:
        """Nothing more is sent, or heard."""
        self._stopped = True

    def want(self, shard: Shard) -> None:
        """The shard has something for the peer; it leaves with the next `pump`."""
        self._wanted[shard] = None

    def pump(self) -> None:
        """Sends what is wanted, as far as the pipeline has room."""
        while (
            self._wanted
            and self._in_flight < limits.APPENDS_IN_FLIGHT_MAX
            and not self._paused
            and not self._stopped
        ):
            request = self._next_request(self._loop.time())
            if request is None:
                return
            self._in_flight += 1
            sent = self._times.clock()
            self._transport.post(self.peer, request, APPEND_TIMEOUT, partial(self._on_answer, request, sent))

    def _next_request(self, now: Seconds) -> replication_pb2.AppendRequest | None:
        request = BytesWriter()
        wanted = self._wanted
        self._wanted = {}
        # News of a commit that would soon need a message of its own travels along.
        for other in self._replicas.values():
            due = other.raft.commit_news_at
            if (
                due is not None
                and due < now + leader.COMMIT_NEWS_DELAY * 0.7
                and other.raft.replicates(self.peer)
            ):
                wanted[other.shard] = None
        for shard in wanted:
            if len(request) > limits.APPEND_SIZE_BYTES_MAX:
                self._wanted[shard] = None
                continue
            replica = self._replicas.get(shard)
            if replica is None:
                continue
            append = leader.next_append(replica.raft, self.peer, now) if replica.is_leader else None
            if append is None or replica.raft.append_wanted or not replica.raft.replicates(self.peer):
                self._driver.wake(shard)
            if append is not None:
                protobuf.write_message(request, 2, append.SerializeToString())
        return _parse(request.getvalue()) if len(request) else None

    def _on_answer(self, request: replication_pb2.AppendRequest, sent: float, answer: Any) -> None:
        self._in_flight -= 1
        if not self._stopped:
            if isinstance(answer, Exception):
                self._driver.run(self._on_append_failed, request)
            else:
                self._driver.run(self._on_appended, answer, sent)

    def _on_appended(self, response: replication_pb2.AppendResponse, sent: float) -> None:
        now = self._loop.time()
        timing = response.timing
        for result in response.results[:]:
            shard = result.shard
            if shard not in self._replicas:  # This node has given it up meanwhile.
                continue
            replica = self._replicas[shard]
            replica.on_append_result(self.peer, result, now)
            if result.success:
                self._times.on_append(shard, self.peer, result.index, sent, timing)
                self._times.on_commit(shard, replica.raft.commit, self.peer)
            self._driver.wake(shard)

    def _on_append_failed(self, request: replication_pb2.AppendRequest) -> None:
        now = self._loop.time()
        for append in request.appends[:]:
            replica = self._replicas.get(append.shard)
            if replica is not None and replica.is_leader and replica.raft.term == append.term:
                leader.on_append_failed(replica.raft, self.peer, now)
                self._driver.wake(append.shard)
                self._wanted[append.shard] = None
        if not self._paused:
            self._paused = True
            self._loop.call_later(RETRY_BACKOFF, self._resume)

    def _resume(self) -> None:
        self._paused = False
        if self._wanted:
            self._driver.wake(next(iter(self._wanted)))
