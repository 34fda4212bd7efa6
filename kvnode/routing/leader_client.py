"""Sends idempotent peer requests to a shard's leader, and retries them when the leader changes.

Two-phase commit and cluster map changes use this client. A request is retried until it succeeds or its
deadline expires. After a failure, the caller must know if any attempt may have reached a Raft log, so the
client raises `InDoubt` in that case and `NotSent` otherwise.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from kvnode.errors import DeadlineExpired, KvnodeError, NotLeader, StaleShardMap
from kvnode.observability.tracing import current, traceparent_of
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent
from kvnode.routing.shard_map import ShardMap
from kvnode.types import NodeName, Seconds, Shard

BACKOFF_MIN: Seconds = 0.01
BACKOFF_MAX: Seconds = 0.2
ATTEMPT_TIMEOUT: Seconds = 2.0
"""The timeout of one attempt. A leader that takes longer may be frozen and may already have a successor."""
RETRYABLE = (
    "NO_LEADER",
    "NOT_LEADER",
    "WRONG_SHARD",
    "UNAVAILABLE",
    "OUTCOME_UNKNOWN",
    "OVERLOADED",
    "DEADLINE_EXCEEDED",
)


@dataclass(eq=False, repr=False)
class LeaderClient:
    """Finds the leader of a shard and calls it. If this node is the leader, the local handler is called."""

    me: NodeName
    shard_map: ShardMap
    leader_of: Callable[[Shard], NodeName]
    handlers: Mapping[type, Callable[[Any, Seconds], Awaitable[Any]]]
    transport: Transport
    loop: asyncio.AbstractEventLoop
    rng: random.Random

    def __post_init__(self) -> None:
        self._hints: dict[Shard, NodeName] = {}

    async def ask(self, shard: Shard, request: Any, until: Seconds) -> Any:
        """Send the request to the shard's leader and return the response.

        Raises:
            NotSent: The loop time `until` passed, and no attempt can have taken effect.
            InDoubt: The request failed, but an attempt may have taken effect.
            KvnodeError: The leader returned an error that is not retryable, and no attempt took effect.
        """
        in_doubt = False
        last_error = "the deadline expired before the first attempt"
        attempt = 0
        tried = ""
        while True:
            now = self.loop.time()
            if now >= until:
                raise (InDoubt if in_doubt else NotSent)(f"shard {shard}: {last_error}")
            node = self._target(shard, tried)
            try:
                return await self._call(node, request, min(until - now, ATTEMPT_TIMEOUT))
            except PeerUnreachable as error:
                in_doubt = in_doubt or not error.refused
                self._hints.pop(shard, None)
                last_error = str(error)
                tried = node
            except KvnodeError as error:
                # The handler's deadline can expire before or after it appends the entry. See
                # `LocalReplicas.propose`.
                in_doubt = in_doubt or not error.definite
                if error.reason not in RETRYABLE:
                    if in_doubt:
                        raise InDoubt(f"shard {shard}: {error.message}") from error
                    raise
                last_error = error.message
                tried = node
                self._update_hint(shard, error)
            attempt += 1
            backoff = min(BACKOFF_MAX, BACKOFF_MIN * 2 ** min(attempt, 6)) * self.rng.uniform(0.5, 1.0)
            await asyncio.sleep(min(backoff, max(0.0, until - self.loop.time())))

    async def _call(self, node: NodeName, request: Any, timeout: Seconds) -> Any:
        if node == self.me:
            return await self.handlers[type(request)](request, self.loop.time() + timeout)
        cause = current()
        if cause is not None:
            request.message.trace.traceparent = traceparent_of(cause)
        return await self.transport.call(node, request, timeout)

    def _target(self, shard: Shard, tried: NodeName) -> NodeName:
        """Return the known or hinted leader, or else a random replica, preferably not `tried`."""
        known = self.leader_of(shard) or self._hints.get(shard, "")
        if known:
            return known
        return self.rng.choice([name for name in self.shard_map.replicas[shard] if name != tried] or [tried])

    def _update_hint(self, shard: Shard, error: KvnodeError) -> None:
        hint = error.metadata.get("leader_name", "") if isinstance(error, NotLeader) else ""
        if hint in self.shard_map.members:
            self._hints[shard] = hint
        elif isinstance(error, NotLeader | StaleShardMap | DeadlineExpired):
            self._hints.pop(shard, None)
