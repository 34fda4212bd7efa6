"""Keeps watches going, shard by shard: at which node, from which token, and where next when that fails.

A *feed* is one watch in one shard. All feeds at a node share one stream, which is always read; each has credit of its own, so
a consumer that does not read holds up no other. Never waits, and is not locked. The SDK uses it, and so does a node for the
shards that it does not hold.

Invariants:
- A feed is asked for behind the token of its last response, under a new number each time: nothing is missed or comes twice.
- It asks for the rows again only when every replica has had its chance to go on from history.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from kvapi.v1 import kv_pb2
from kvclient import errors
from kvclient._status import error_from, failure_of_operation
from kvclient.errors import KvError

MARK_MS = 1_000
SILENCE_S_MAX = 3.0
"""A stream that misses three marks is given up; so is one that has had no feeds for as long."""
STEP_S = 0.1
"""How often `WatchMultiplexer.step` is due."""
PAUSE_S_MAX = 1.0
SPREAD_S = 0.2
"""Feeds go elsewhere at random within this: all clients of a node that has died do so."""
FINAL = (errors.InvalidArgument, errors.SessionInvalid)
"""No other node would say anything else."""

OnResponse = Callable[[kv_pb2.WatchResponse], None]
OnEnd = Callable[[KvError], None]


class WatchStream(Protocol):
    """A call of `KV.Watch`. Nothing waits, and nothing calls back before it has returned."""

    def send(self, request: kv_pb2.WatchRequest) -> None: ...
    def cancel(self) -> None: ...


class Sink(Protocol):
    """Who gets what feeds bring."""

    def on_response(self, response: kv_pb2.WatchResponse) -> None:
        """The next of its shard; others may get the same object. Tell `WatchMultiplexer.on_read` when it is dealt with."""

    def on_error(self, error: KvError) -> None:
        """A feed has ended for good."""


class ShardWatch:
    """One watch in one shard."""

    def __init__(
        self, request: kv_pb2.WatchRequest, shard: int, credit: int, sink: Sink, is_patient: bool
    ) -> None:
        self.request = request
        self.shard = shard
        self.credit = credit
        self.sink = sink
        self.is_patient = is_patient
        self.token = request.resume
        self.link: _Link | None = None
        self.number = 0
        self.unread = self.ungranted = 0
        """Credit that responses hold, and that is free again and not granted yet."""
        self.fresh_at = -math.inf
        """When it was last known to have everything."""
        self.failed: dict[str, KvError] = {}
        """By node, in this round of attempts."""
        self.rounds = 0
        self.wants_rows = False
        self.error: KvError | None = None
        """Why its last attempt failed."""
        self.denial_grace_s = 0.0
        """For how many seconds it keeps trying while the nodes refuse its credentials, which may be replaced."""
        self.denial: KvError | None = None
        """The refusal of its credentials, from a round in which no node served it until a node serves it again."""
        self.denied_since = math.inf


class _Link:
    """A stream to a node, and its feeds by their numbers."""

    stream: WatchStream

    def __init__(self, node: str) -> None:
        self.node = node
        self.feeds: dict[int, ShardWatch] = {}
        self.silent_s = 0.0
        self.last_number = 0


class WatchMultiplexer:
    """Of one client."""

    def __init__(
        self,
        connect: Callable[[str, OnResponse, OnEnd], WatchStream],
        nodes_of: Callable[[int], Mapping[str, bool]],
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        """`nodes_of`: where a shard may be watched, the best first, and whether each is taken for a replica."""
        self._connect = connect
        self._nodes_of = nodes_of
        self._clock = clock
        self._rng = rng
        self._links: dict[str, _Link] = {}
        self._waiting: dict[ShardWatch, float] = {}
        """Those without a node, and when they ask for one."""
        self._stepped_at = clock()
        self.on_failure: Callable[[str, KvError], None] = lambda node, error: None

    @property
    def is_idle(self) -> bool:
        """Whether `step` has nothing to do until the next `add`."""
        return not self._links and not self._waiting

    def add(
        self, request: kv_pb2.WatchRequest, shard: int, credit: int, sink: Sink, *, is_patient: bool = True
    ) -> ShardWatch:
        """Begins a feed. A patient one tries for ever, another one each node once after each failure."""
        feed = ShardWatch(request, shard, credit, sink, is_patient)
        self._attach(feed)
        return feed

    def remove(self, feed: ShardWatch) -> None:
        """Ends it, at its node too."""
        self._waiting.pop(feed, None)
        if feed.link is not None:
            del feed.link.feeds[feed.number]
            feed.link.stream.send(kv_pb2.WatchRequest(watch=feed.number, stop=True))
            feed.link = None

    def on_read(self, feed: ShardWatch, cost: int) -> None:
        """A response of that cost is dealt with."""
        feed.unread -= cost
        feed.ungranted += cost
        if feed.link is not None and 2 * feed.ungranted >= feed.credit:
            feed.link.stream.send(
                kv_pb2.WatchRequest(watch=feed.number, shard=feed.shard, grant=feed.ungranted)
            )
            feed.ungranted = 0

    def staleness(self, feed: ShardWatch) -> float:
        """Seconds for which it may have missed changes."""
        return self._clock() - feed.fresh_at

    def step(self) -> None:
        """Gives silent streams up, and finds nodes for feeds that have none."""
        now = self._clock()
        # (While this process stood still the nodes were not silent.)
        passed = min(now - self._stepped_at, 2 * STEP_S)
        self._stepped_at = now
        for link in list(self._links.values()):
            link.silent_s += passed
            if link.silent_s > SILENCE_S_MAX:
                self._on_end(
                    link, errors.Unavailable(f"it has said nothing for {SILENCE_S_MAX:.0f} s", node=link.node)
                )
        for feed in [feed for feed, due in self._waiting.items() if due <= now and feed.unread < feed.credit]:
            if self._waiting.pop(feed, None) is not None:
                self._attach(feed)

    def close(self, reason: str = "the client was closed") -> None:
        """End all feeds with `ClientClosed`."""
        feeds = [*self._waiting, *(feed for link in list(self._links.values()) for feed in self._drop(link))]
        self._waiting.clear()
        for feed in feeds:
            feed.sink.on_error(errors.ClientClosed(reason, definite=True))

    def _attach(self, feed: ShardWatch) -> None:
        nodes = self._nodes_of(feed.shard)
        node = next((node for node in nodes if node not in feed.failed), None)
        if node is None:
            self._on_all_failed(feed)
            return
        link = self._links.get(node)
        if link is None:
            link = _Link(node)
            try:
                link.stream = self._connect(
                    node, partial(self._on_response, link), partial(self._on_end, link)
                )
            except KvError as error:
                self._on_failed(feed, node, error)
                return
            self._links[node] = link
        if not link.feeds:
            link.silent_s = 0.0
        link.last_number += 1
        feed.link = link
        feed.number = link.last_number
        feed.ungranted = 0
        link.feeds[feed.number] = feed
        request = kv_pb2.WatchRequest()
        request.CopyFrom(feed.request)
        request.watch = feed.number
        request.shard = feed.shard
        request.resume = feed.token
        request.resync = feed.wants_rows
        request.credit = feed.credit - feed.unread
        request.mark_ms = MARK_MS
        request.combine = True
        request.direct = nodes[node]
        link.stream.send(request)

    def _on_response(self, link: _Link, response: kv_pb2.WatchResponse) -> None:
        link.silent_s = 0.0
        if response.state == kv_pb2.WATCH_STATE_ENDED:
            if (ended := link.feeds.pop(response.watch, None)) is not None:
                error = error_from(
                    failure_of_operation(response.error), is_write=False, key=None, node=link.node
                )
                self._on_failed(ended, link.node, error)
            return
        served = response.served
        token = served.session
        cost = response.cost
        fresh_at = (
            self._clock() - served.staleness_ms / 1000 if served.HasField("staleness_ms") else -math.inf
        )
        for number in (response.watch, *response.also):
            if (feed := link.feeds.get(number)) is not None:
                feed.token = token
                feed.unread = feed.unread + cost
                feed.fresh_at = max(feed.fresh_at, fresh_at)
                if feed.error is not None:
                    feed.error = None
                    feed.failed = {}
                    feed.rounds = 0
                    feed.wants_rows = False
                    feed.denial = None
                    feed.denied_since = math.inf
                feed.sink.on_response(response)

    def _drop(self, link: _Link) -> list[ShardWatch]:
        del self._links[link.node]
        link.stream.cancel()
        feeds = list(link.feeds.values())
        link.feeds = {}
        for feed in feeds:
            feed.link = None
        return feeds

    def _on_end(self, link: _Link, error: KvError) -> None:
        if self._links.get(link.node) is link:
            for feed in self._drop(link):
                self._on_failed(feed, link.node, error)

    def _on_failed(self, feed: ShardWatch, node: str, error: KvError) -> None:
        feed.link = None
        feed.error = error
        feed.failed[node] = error
        if isinstance(error, errors.PermissionDenied):
            feed.denied_since = min(feed.denied_since, self._clock())
            is_final = self._clock() - feed.denied_since >= feed.denial_grace_s
        else:
            is_final = isinstance(error, FINAL)
        if is_final:
            feed.sink.on_error(error)
        else:
            self._waiting[feed] = self._clock() + self._rng.uniform(0.0, SPREAD_S - STEP_S)
        self.on_failure(node, error)

    def _on_all_failed(self, feed: ShardWatch) -> None:
        failed = list(feed.failed.values())
        feed.failed = {}
        feed.denial = next(
            (error for error in failed if isinstance(error, errors.PermissionDenied)), feed.denial
        )
        compacted = next((error for error in failed if isinstance(error, errors.Compacted)), None)
        if compacted is not None and feed.request.resync and not feed.wants_rows:
            feed.wants_rows = True
            self._attach(feed)
        elif compacted is not None:
            feed.sink.on_error(compacted)
        elif feed.is_patient:
            feed.rounds += 1
            self._waiting[feed] = self._clock() + min(PAUSE_S_MAX, STEP_S * feed.rounds) * self._rng.uniform(
                0.5, 1.0
            )
        else:
            why = failed[-1].message if failed else "it has no other"
            feed.sink.on_error(
                errors.Unavailable(f"no replica of shard {feed.shard} serves the watch: {why}")
            )
