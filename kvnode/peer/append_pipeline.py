"""Pipelines the Raft appends of all shards to one peer.

The pipeline pulls: when it may send another request, it asks each waiting shard for its next append, so the
entries that have accumulated travel together. If the peer is unreachable, the pipeline retries after a
backoff and queues no messages for it.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from kvnode import limits
from kvnode.codec.messages import AppendRequest, AppendResponse, AppendTiming, ShardAppend
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.transport import Transport
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

APPEND_TIMEOUT_MIN: Final[Seconds] = 5.0
"""The timeout for one append, unless that of a heartbeat is longer."""
RETRY_BACKOFF: Final[Seconds] = 0.1
OVERHEAD_BYTES: Final = 16
"""The approximate encoded size of an entry without its data."""


class AppendPipeline:
    """Sends appends to one peer. Mark the shards that have work with `want`, then call `pump`."""

    def __init__(
        self,
        peer: NodeName,
        driver: Driver,
        replicas: dict[Shard, Replica],
        transport: Transport,
        timeout: Seconds,
        times: WalTimings,
    ) -> None:
        self.peer = peer
        self._driver = driver
        self._replicas = replicas
        self._transport = transport
        self._timeout = timeout
        self._times = times
        self._loop = driver.loop
        self._wanted: dict[Shard, None] = {}
        self._in_flight = 0
        self._paused = False
        self._stopped = False

    def stop(self) -> None:
        """Stop sending, and ignore the responses that are still in flight."""
        self._stopped = True

    def want(self, shard: Shard) -> None:
        """Include the shard in the next `pump`."""
        self._wanted[shard] = None

    def pump(self) -> None:
        """Send appends for the waiting shards until the limit of requests in flight is reached."""
        while (
            self._wanted
            and self._in_flight < limits.APPENDS_IN_FLIGHT_MAX
            and not self._paused
            and not self._stopped
        ):
            request = self._next_request(self._driver.time())
            if request is None:
                return
            self._in_flight += 1
            sent_at = self._times.clock()
            self._transport.post(
                self.peer, request, self._timeout, partial(self._on_response, request, sent_at)
            )

    def _next_request(self, now: Seconds) -> AppendRequest | None:
        appends: list[ShardAppend] = []
        size_bytes = 0
        wanted = self._wanted
        self._wanted = {}
        # Piggyback the commit indexes that would soon need a message of their own.
        for other in self._replicas.values():
            due = other.raft.commit_broadcast_at
            if (
                due is not None
                and due < now + leader.COMMIT_BROADCAST_DELAY * 0.7
                and other.raft.replicates(self.peer)
            ):
                wanted[other.shard] = None
        for shard in wanted:
            if size_bytes > limits.APPEND_SIZE_BYTES_MAX:
                self._wanted[shard] = None
                continue
            replica = self._replicas.get(shard)
            if replica is None:
                continue
            append = leader.next_append(replica.raft, self.peer, now) if replica.is_leader else None
            if append is None or replica.raft.append_wanted or not replica.raft.replicates(self.peer):
                self._driver.wake(shard)
            if append is not None:
                appends.append(append)
                for entry in append.entries:
                    size_bytes += OVERHEAD_BYTES + len(entry.data)
        return AppendRequest(appends=appends) if appends else None

    def _on_response(self, request: AppendRequest, sent_at: float, response: Any) -> None:
        self._in_flight -= 1
        if not self._stopped:
            if isinstance(response, Exception):
                self._driver.run(self._on_append_failed, request)
            else:
                self._driver.run(self._on_appended, response, sent_at)

    def _on_appended(self, response: AppendResponse, sent_at: float) -> None:
        now = self._driver.time()
        timing = response.timing or AppendTiming()
        for result in response.results:
            shard = result.shard
            if shard not in self._replicas:  # The replica was removed while the append was in flight.
                continue
            replica = self._replicas[shard]
            replica.on_append_result(self.peer, result, now)
            if result.success:
                self._times.on_append(shard, self.peer, result.index, sent_at, timing)
                self._times.on_commit(shard, replica.raft.commit, self.peer)
            self._driver.wake(shard)

    def _on_append_failed(self, request: AppendRequest) -> None:
        now = self._driver.time()
        for append in request.appends:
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
