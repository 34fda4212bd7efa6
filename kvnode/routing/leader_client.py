"""Requests of two-phase commit to whoever leads a shard: found, asked, and asked again elsewhere when leaders change.

Every request of the protocol may be repeated, so it is repeated until it is answered or the time is over. What the caller must
know is whether an attempt may have reached a log without an answer: `InDoubt`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from kvnode.errors import DeadlineExpired, KvnodeError, NotLeader, StaleShardMap
from kvnode.observability.tracing import current, traceparent_of
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent
from kvnode.routing.shard_map import ShardMap
from kvnode.types import NodeName, Seconds, Shard

PAUSE_MIN: Seconds = 0.01
PAUSE_MAX: Seconds = 0.2
ATTEMPT_MAX: Seconds = 2.0
"""A leader that does not answer for so long may be frozen: perhaps there is another by then."""
RETRYABLE = (
    "NO_LEADER",
    "NOT_LEADER",
    "WRONG_SHARD",
    "UNAVAILABLE",
    "OUTCOME_UNKNOWN",
    "OVERLOADED",
    "DEADLINE_EXCEEDED",
)


class LeaderClient:
    """Asks the leaders of shards, this node among them."""

    def __init__(
        self,
        me: NodeName,
        shard_map: ShardMap,
        leader_of: Callable[[Shard], NodeName],
        handlers: Mapping[type, Callable[[Any, Seconds], Awaitable[Any]]],
        transport: Transport,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
    ) -> None:
        self._me = me
        self._map = shard_map
        self._leader_of = leader_of
        self._handlers = handlers
        self._transport = transport
        self._loop = loop
        self._rng = rng
        self._hints: dict[Shard, NodeName] = {}

    async def ask(self, shard: Shard, request: Any, until: Seconds) -> Any:
        """The shard's leader's answer. Raises `NotSent` or `InDoubt` when the time is over, and errors that no other attempt
        would mend."""
        in_doubt = False
        last = "no time was left"
        attempt = 0
        tried = ""
        while True:
            now = self._loop.time()
            if now >= until:
                raise (InDoubt if in_doubt else NotSent)(f"shard {shard}: {last}")
            node = self._target(shard, tried)
            try:
                return await self._once(node, request, min(until - now, ATTEMPT_MAX))
            except PeerUnreachable as error:
                in_doubt = in_doubt or not error.refused
                self._hints.pop(shard, None)
                last = str(error)
                tried = node
            except KvnodeError as error:
                # (A handler's own deadline may have passed with the entry in the log, or before: see `LocalReplicas.propose`.)
                in_doubt = in_doubt or not error.definite
                if error.reason not in RETRYABLE:
                    if in_doubt:
                        raise InDoubt(f"shard {shard}: {error.message}") from error
                    raise
                last = error.message
                tried = node
                self._learn(shard, error)
            attempt += 1
            pause = min(PAUSE_MAX, PAUSE_MIN * 2 ** min(attempt, 6)) * self._rng.uniform(0.5, 1.0)
            await asyncio.sleep(min(pause, max(0.0, until - self._loop.time())))

    async def _once(self, node: NodeName, request: Any, timeout: Seconds) -> Any:
        if node == self._me:
            return await self._handlers[type(request)](request, self._loop.time() + timeout)
        cause = current()
        if cause is not None:
            request.message.trace.traceparent = traceparent_of(cause)
        return await self._transport.call(node, request, timeout)

    def _target(self, shard: Shard, tried: NodeName) -> NodeName:
        """The leader as this node knows it, or as somebody said; else a replica, another one than just tried."""
        known = self._leader_of(shard) or self._hints.get(shard, "")
        if known:
            return known
        return self._rng.choice([name for name in self._map.replicas[shard] if name != tried] or [tried])

    def _learn(self, shard: Shard, error: KvnodeError) -> None:
        named = error.metadata.get("leader_name", "") if isinstance(error, NotLeader) else ""
        if named in self._map.members:
            self._hints[shard] = named
        elif isinstance(error, NotLeader | StaleShardMap | DeadlineExpired):
            self._hints.pop(shard, None)
