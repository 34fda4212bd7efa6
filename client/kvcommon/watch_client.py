"""Multiplexes per-shard watches onto one stream per node, and resumes them elsewhere after a failure.

A stream is always read, and each watch has its own flow-control credit, so a slow consumer does not block
others. The SDK uses this module, and so does a node for the shards that it does not host. It never blocks and
does no locking.

Invariants:
- A watch resumes after the token of its last response, under a new id, so no event is lost or duplicated.
- A watch requests a resync only after every replica has failed to resume it from its event buffer.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from kvapi.v1 import kv_pb2
from kvcommon import errors
from kvcommon.errors import KvError
from kvcommon.status import error_from, failure_of_operation

PROGRESS_INTERVAL_MS = 1_000
SILENCE_S_MAX = 3.0
"""A stream is dropped after three missed progress notifications, or after being unused for as long."""
STEP_S = 0.1
"""The interval at which `WatchMultiplexer.step` must be called, unless `pause_s` allows more."""
QUIET_STEP_S = 0.5
"""The same interval while every watch has a node and no stream is late."""
PAUSE_S_MAX = 1.0
SPREAD_S = 0.2
"""Watches fail over at a random time within this interval, because all clients of a node do so at once."""
FINAL = (errors.InvalidArgument, errors.SessionInvalid)
"""The errors that every other node would return too."""
UNHEALTHY = (errors.Unavailable, errors.DeadlineExceeded)
"""The errors that another node behind the same address might not return."""

OnResponse = Callable[[kv_pb2.WatchResponse], None]
OnEnd = Callable[[KvError], None]


def _is_split(error: KvError) -> bool:
    return error.metadata.get("kind") == "split"


def shards_after_split(error: KvError) -> int:
    """Return the new number of shards if a split has ended a watch, and otherwise 0."""
    count = error.metadata.get("shards", "")
    return int(count) if _is_split(error) and count.isdecimal() else 0


class WatchStream(Protocol):
    """A `KV.Watch` RPC. Its methods neither block nor invoke callbacks before they return."""

    def send(self, request: kv_pb2.WatchRequest) -> None: ...
    def cancel(self) -> None: ...


class Sink(Protocol):
    """The receiver of a watch's responses."""

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """Handle the next response of a shard, which other sinks may share.

        Call `WatchMultiplexer.on_read` once the response has been consumed.
        """

    def on_error(self, error: KvError) -> None:
        """Handle the permanent failure of a watch."""


@dataclass(eq=False)
class ShardWatch:
    """The state of one watch in one shard."""

    request: kv_pb2.WatchRequest
    shard: int
    credit: int
    sink: Sink
    is_patient: bool
    token: bytes
    shards: int = 0
    """The number of shards for which the watch was started, or 0 if its request does not state that."""
    link: _Link | None = None
    number: int = 0
    unread: int = 0
    """The credit that unconsumed responses use."""
    ungranted: int = 0
    """The credit that is free again but has not been granted to the node yet."""
    fresh_at: float = -math.inf
    """The last time at which the watch was known to be up to date."""
    failed: dict[str, KvError] = field(default_factory=dict)
    """The errors of the current round of attempts, by node."""
    rounds: int = 0
    needs_resync: bool = False
    error: KvError | None = None
    """The error of the last attempt, until a node serves the watch again."""
    denial_grace_s: float = 0.0
    """The seconds for which rejected credentials are retried, because they may be replaced."""
    denial: KvError | None = None
    """The rejection of the credentials in a round in which all nodes failed, until one serves the watch."""
    denied_since: float = math.inf


class _Link:
    """A stream to one node, and its watches by id."""

    stream: WatchStream

    def __init__(self, node: str, is_replica: bool) -> None:
        self.node = node
        self.is_replica = is_replica
        """False for an address that may be a load balancer."""
        self.watches: dict[int, ShardWatch] = {}
        self.silent_s = 0.0
        self.heard_at = -math.inf
        self.last_number = 0

    def hear(self, now: float) -> None:
        """Count the silence from `now` on."""
        self.silent_s = 0.0
        self.heard_at = now


class WatchMultiplexer:
    """Runs the watches of one client.

    `nodes_of(shard)` returns the nodes to try, the best first, with True for each that is believed to be a
    replica. `on_failure(error)` is called whenever a watch fails at a node.
    """

    def __init__(
        self,
        connect: Callable[[str, OnResponse, OnEnd], WatchStream],
        nodes_of: Callable[[int], Mapping[str, bool]],
        clock: Callable[[], float],
        rng: random.Random,
        on_failure: Callable[[KvError], None] = lambda error: None,
    ) -> None:
        self._connect = connect
        self._nodes_of = nodes_of
        self._clock = clock
        self._rng = rng
        self._on_failure = on_failure
        self._links: dict[_Link, None] = {}
        self._current: dict[str, _Link] = {}
        """The link that takes new watches, by node. Other links only keep the watches that they have."""
        self._waiting: dict[ShardWatch, float] = {}
        """The watches without a node, each with the time of its next attempt."""
        self._stepped_at = clock()
        self._step_s = STEP_S

    @property
    def is_idle(self) -> bool:
        """True if `step` has nothing to do until the next `add`."""
        return not self._links and not self._waiting

    @property
    def has_streams(self) -> bool:
        """True if a stream is open or is being opened."""
        return bool(self._links)

    def retry_now(self) -> None:
        """Let the next `step` start a new round of attempts for the watches without a node."""
        for watch in self._waiting:
            watch.failed = {}
            self._waiting[watch] = -math.inf

    def add(
        self,
        request: kv_pb2.WatchRequest,
        shard: int,
        credit: int,
        sink: Sink,
        *,
        is_patient: bool = True,
        token: bytes = b"",
    ) -> ShardWatch:
        """Start a watch, after `token` or else after that of the request.

        With `is_patient` it retries indefinitely, and otherwise until all nodes have failed.
        """
        watch = ShardWatch(request, shard, credit, sink, is_patient, token or request.resume, request.shards)
        self._attach(watch)
        return watch

    def remove(self, watch: ShardWatch) -> None:
        """Cancel a watch, also at its node."""
        self._waiting.pop(watch, None)
        if watch.link is not None:
            del watch.link.watches[watch.number]
            watch.link.stream.send(kv_pb2.WatchRequest(watch=watch.number, stop=True))
            watch.link = None

    def on_read(self, watch: ShardWatch, cost: int) -> None:
        """Return the credit of a consumed response."""
        watch.unread -= cost
        watch.ungranted += cost
        if watch.link is not None and 2 * watch.ungranted >= watch.credit:
            watch.link.stream.send(
                kv_pb2.WatchRequest(watch=watch.number, shard=watch.shard, grant=watch.ungranted)
            )
            watch.ungranted = 0

    def staleness(self, watch: ShardWatch) -> float:
        """Return the seconds for which a watch may have missed changes."""
        return self._clock() - watch.fresh_at

    def pause_s(self) -> float:
        """Return the seconds for which the next `step` may wait, unless `on_failure` is called earlier.

        The short pause is random, because a node's failure wakes all of its clients at the same time.
        """
        is_late = any(link.silent_s > SILENCE_S_MAX / 2 for link in self._links)
        self._step_s = STEP_S * self._rng.uniform(0.5, 1.0) if is_late or self._waiting else QUIET_STEP_S
        return self._step_s

    def step(self) -> None:
        """Drop the streams that have timed out, and attach the waiting watches to nodes."""
        now = self._clock()
        # A pause of this process must not count as silence of the nodes.
        passed = min(now - self._stepped_at, self._step_s + STEP_S)
        self._stepped_at = now
        for link in list(self._links):
            link.silent_s += min(passed, now - link.heard_at)
            if link.silent_s > SILENCE_S_MAX:
                message = f"the node sent nothing for {SILENCE_S_MAX:.0f} s"
                self._on_end(link, errors.Unavailable(message, node=link.node))
        due = [watch for watch, at in self._waiting.items() if at <= now and watch.unread < watch.credit]
        for watch in due:
            if self._waiting.pop(watch, None) is not None:
                self._attach(watch)

    def close(self, reason: str = "the client was closed") -> None:
        """End all watches with `ClientClosed`."""
        watches = list(self._waiting)
        for link in list(self._links):
            watches += self._drop(link)
        self._waiting.clear()
        for watch in watches:
            watch.sink.on_error(errors.ClientClosed(reason, definite=True))

    def _attach(self, watch: ShardWatch) -> None:
        nodes = self._nodes_of(watch.shard)
        node = next((node for node in nodes if node not in watch.failed), None)
        if node is None:
            self._on_all_failed(watch)
            return
        link = self._current.get(node)
        if link is None:
            link = _Link(node, nodes[node])
            try:
                link.stream = self._connect(
                    node, partial(self._on_response, link), partial(self._on_end, link)
                )
            except KvError as error:
                self._on_failed(watch, node, error)
                return
            self._links[link] = None
            self._current[node] = link
        if not link.watches:
            link.hear(self._clock())
        link.last_number += 1
        watch.link = link
        watch.number = link.last_number
        watch.ungranted = 0
        link.watches[watch.number] = watch
        request = kv_pb2.WatchRequest()
        request.CopyFrom(watch.request)
        request.watch = watch.number
        request.shard = watch.shard
        request.resume = watch.token
        request.resync = watch.needs_resync
        request.credit = watch.credit - watch.unread
        request.mark_ms = PROGRESS_INTERVAL_MS
        request.combine = True
        request.direct = nodes[node]
        link.stream.send(request)

    def _on_response(self, link: _Link, response: kv_pb2.WatchResponse) -> None:
        link.hear(self._clock())
        if response.state == kv_pb2.WATCH_STATE_ENDED:
            if (ended := link.watches.pop(response.watch, None)) is not None:
                error = error_from(
                    failure_of_operation(response.error), is_write=False, key=None, node=link.node
                )
                if isinstance(error, UNHEALTHY) and not link.is_replica:
                    self._retire(link)
                self._on_failed(ended, link.node, error)
            return
        served = response.served
        token = served.session
        cost = response.cost
        fresh_at = (
            self._clock() - served.staleness_ms / 1000 if served.HasField("staleness_ms") else -math.inf
        )
        for number in (response.watch, *response.also):
            if (watch := link.watches.get(number)) is not None:
                watch.token = token
                watch.unread = watch.unread + cost
                watch.fresh_at = max(watch.fresh_at, fresh_at)
                if watch.error is not None:
                    watch.error = None
                    watch.failed = {}
                    watch.rounds = 0
                    watch.needs_resync = False
                    watch.denial = None
                    watch.denied_since = math.inf
                watch.sink.on_response(response)

    def _retire(self, link: _Link) -> None:
        """Give later watches a new connection, which a load balancer may lead to another node."""
        if self._current.get(link.node) is link:
            del self._current[link.node]

    def _drop(self, link: _Link) -> list[ShardWatch]:
        del self._links[link]
        self._retire(link)
        link.stream.cancel()
        watches = list(link.watches.values())
        link.watches = {}
        for watch in watches:
            watch.link = None
        return watches

    def _on_end(self, link: _Link, error: KvError) -> None:
        if link in self._links:
            for watch in self._drop(link):
                self._on_failed(watch, link.node, error)

    def _on_failed(self, watch: ShardWatch, node: str, error: KvError) -> None:
        watch.link = None
        watch.error = error
        watch.failed[node] = error
        if isinstance(error, errors.PermissionDenied):
            watch.denied_since = min(watch.denied_since, self._clock())
            is_final = self._clock() - watch.denied_since >= watch.denial_grace_s
        else:
            is_final = isinstance(error, FINAL) or shards_after_split(error) > 0
        if is_final:
            watch.sink.on_error(error)
        else:
            self._waiting[watch] = self._clock() + self._rng.uniform(0.0, SPREAD_S - STEP_S)
        self._on_failure(error)

    def _on_all_failed(self, watch: ShardWatch) -> None:
        failed = list(watch.failed.values())
        watch.failed = {}
        watch.denial = next(
            (error for error in failed if isinstance(error, errors.PermissionDenied)), watch.denial
        )
        compacted = next((error for error in failed if isinstance(error, errors.Compacted)), None)
        if compacted is not None and watch.request.resync and not watch.needs_resync:
            watch.needs_resync = True
            self._attach(watch)
        elif compacted is not None:
            watch.sink.on_error(compacted)
        elif watch.is_patient or any(map(_is_split, failed)):
            watch.rounds += 1
            pause = min(PAUSE_S_MAX, STEP_S * watch.rounds)
            self._waiting[watch] = self._clock() + pause * self._rng.uniform(0.5, 1.0)
        else:
            reason = failed[-1].message if failed else "there is no other replica"
            watch.sink.on_error(
                errors.Unavailable(f"no replica of shard {watch.shard} serves the watch: {reason}")
            )
