"""Sends idempotent peer requests to a shard's leader, and retries them when the leader changes.

Two-phase commit and cluster map changes use this client. A request is retried until it succeeds or its
deadline expires. After a failure, the caller must know if any attempt may have reached a Raft log, so the
client reports `InDoubt` in that case and `NotSent` otherwise.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial

from kvapi.v1.members_pb2 import ChangeRequest, ChangeResponse
from kvnode.errors import (
    DeadlineExpired,
    KvnodeError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    StaleShardMap,
)
from kvnode.observability.span_context import CURRENT_SPAN, SpanContext, traceparent_of
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent
from kvnode.routing.retries import Retries
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.tasks import Step, deliver
from kvnode.types import NodeName, Seconds, Shard

ATTEMPT_TIMEOUT: Seconds = 2.0
"""The timeout of one attempt. A leader that takes longer may be frozen and may already have a successor."""


type Send[Request, Response] = Callable[
    [NodeName, Request, Seconds, SpanContext | None, Callable[[Response | BaseException], None]], Step
]
"""Starts one attempt: `send(node, request, deadline, span, callback)`. The node may be this node.

The callback receives the response or an exception.
"""


class LeaderClient[Request, Response]:
    """Finds the leader of a shard and calls it."""

    def __init__(
        self,
        shard_map: ShardMap,
        leader_of: Callable[[Shard], NodeName],
        send: Send[Request, Response],
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
    ) -> None:
        self.send = send
        self.loop = loop
        self._map = shard_map
        self._leader_of = leader_of
        self._rng = rng
        self._hints: dict[Shard, NodeName] = {}

    def call(
        self,
        shard: Shard,
        request: Request,
        until: Seconds,
        callback: Callable[[Response | BaseException], None],
        span: SpanContext | None = None,
        check: Callable[[], None] | None = None,
    ) -> LeaderCall[Request, Response]:
        """Send the request to the shard's leader. `callback` runs later, and receives one of these outcomes.

        - The response.
        - `NotSent`: The loop time `until` passed, and no attempt can have taken effect.
        - `InDoubt`: The request failed, but an attempt may have taken effect.
        - `KvnodeError`: The leader returned an error that is not retryable, and no attempt took effect.

        A read may pass `check`, which runs before each attempt. A `KvnodeError` from it becomes the outcome.
        """
        call = LeaderCall(self, shard, request, until, callback, span, check)
        call.attempt()
        return call

    def ask(self, shard: Shard, request: Request, until: Seconds) -> asyncio.Future[Response]:
        """Return a future for the outcome of `call`. Cancelling the future cancels the call."""
        if shard >= self._map.shards:  # The number may come from a peer's response.
            raise StaleShardMap(f"there is no shard {shard}; the cluster has {self._map.shards}", shard=shard)
        future: asyncio.Future[Response] = self.loop.create_future()
        call = self.call(shard, request, until, partial(_complete, future), CURRENT_SPAN.get())
        future.add_done_callback(lambda _: call.cancel())
        return future

    def target(self, shard: Shard, tried: NodeName) -> NodeName:
        """Return the known or hinted leader, or else a random replica, preferably not `tried`."""
        known = self._leader_of(shard) or self._hints.get(shard, "")
        if known:
            return known
        return self._rng.choice([name for name in self._map.replicas[shard] if name != tried] or [tried])

    def has_leader(self, shard: Shard) -> bool:
        """Return True if this node knows a leader of the shard."""
        return bool(self._leader_of(shard))

    def on_failure(self, shard: Shard, error: Exception) -> None:
        """Update the hint for the shard's leader after a failed attempt."""
        hint = error.metadata.get("leader_name", "") if isinstance(error, NotLeader) else ""
        if hint in self._map.members:
            self._hints[shard] = hint
        elif isinstance(error, (PeerUnreachable, NotLeader, StaleShardMap, DeadlineExpired)):
            self._hints.pop(shard, None)


class LeaderCall[Request, Response]:
    """One request, through all of its attempts."""

    def __init__(
        self,
        client: LeaderClient[Request, Response],
        shard: Shard,
        request: Request,
        until: Seconds,
        callback: Callable[[Response | BaseException], None],
        span: SpanContext | None,
        check: Callable[[], None] | None,
    ) -> None:
        self._client = client
        self._check = check
        self._shard = shard
        self._request = request
        self._until = until
        self._callback: Callable[[Response | BaseException], None] | None = callback
        self._span = span
        self._step: Step | None = None
        """The attempt or the timer in progress."""
        self._is_sending = False
        self._node: NodeName = ""
        self._retries = Retries(until, True)
        self._has_changed_node = False
        self._last_error = "the deadline expired before the first attempt"

    def was_certain_on(self, node: NodeName) -> bool:
        """Return True if no attempt went to any other node, and none has an unknown outcome."""
        return not self._retries.is_in_doubt and not self._has_changed_node and self._node in ("", node)

    def cancel(self) -> None:
        """Stop without an outcome. The request may still take effect."""
        self._callback = None
        self._check = None
        step = self._step
        self._step = None
        if step is not None:
            step.cancel()

    def finish(self, outcome: Response | BaseException) -> None:
        """End the call with this outcome, unless it has ended."""
        callback = self._callback
        self.cancel()
        if callback is not None:
            callback(outcome)

    def abandon(self, reason: str) -> None:
        """End the call with `InDoubt`, because an attempt may be in progress."""
        self._retries.is_in_doubt = True
        self.finish(InDoubt(reason))

    def attempt(self) -> None:
        """Send the request, or fail if its time has passed."""
        client = self._client
        now: Seconds = client.loop.time()
        if now >= self._until:
            reason = self._naming_shard(self._last_error)
            self._step = client.loop.call_soon(
                self.finish, InDoubt(reason) if self._retries.is_in_doubt else NotSent(reason)
            )
            return
        try:
            if self._check is not None:
                self._check()
        except KvnodeError as error:
            self._step = client.loop.call_soon(self.finish, error)
            return
        node = client.target(self._shard, self._node)
        if self._node and node != self._node:
            self._has_changed_node = True
        self._node = node
        deadline = min(self._until, now + ATTEMPT_TIMEOUT)
        self._is_sending = True
        self._step = client.send(self._node, self._request, deadline, self._span, self._on_outcome)
        self._is_sending = False

    def _on_outcome(self, outcome: Response | BaseException) -> None:
        if (
            self._is_sending
        ):  # A local handler has responded at once, but the caller expects a later callback.
            self._client.loop.call_soon(self._on_outcome, outcome)
            return
        self._step = None
        if self._callback is None:
            return
        if not isinstance(outcome, (PeerUnreachable, KvnodeError)):
            self.finish(outcome)
            return
        client = self._client
        client.on_failure(self._shard, outcome)
        self._last_error = str(outcome)
        if isinstance(outcome, PeerUnreachable):
            outcome = NoLeader(self._last_error) if outcome.refused else OutcomeUnknown(self._last_error)
        delay = self._retries.on_failure(outcome, is_retried(outcome), client.loop.time())
        if delay is not None or is_retried(outcome):  # Without time left, `attempt` reports the last error.
            self._step = client.loop.call_later(delay or 0.0, self.attempt)
        elif self._retries.is_in_doubt:
            self.finish(InDoubt(self._naming_shard(outcome.message)))
        else:
            self.finish(outcome)

    def _naming_shard(self, message: str) -> str:
        """Return the message with the shard as its prefix, which many errors of a leader have already."""
        prefix = f"shard {self._shard}: "
        return message if message.startswith(prefix) else prefix + message


def is_retried(error: KvnodeError) -> bool:
    """Return True if a call is repeated after the error. No client could slow down or retry in its place."""
    return error.transient or isinstance(error, (Overloaded, DeadlineExpired))


def _complete[Response](future: asyncio.Future[Response], outcome: Response | BaseException) -> None:
    if future.done():
        return
    if isinstance(outcome, BaseException):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


def send_in_task(
    me: NodeName,
    handle: Callable[[ChangeRequest, Seconds], Awaitable[ChangeResponse]],
    transport: Transport,
    loop: asyncio.AbstractEventLoop,
) -> Send[ChangeRequest, ChangeResponse]:
    """Return the `Send` for map changes. `handle(request, deadline)` serves it on this node."""

    def send(
        node: NodeName,
        request: ChangeRequest,
        deadline: Seconds,
        span: SpanContext | None,
        callback: Callable[[ChangeResponse | BaseException], None],
    ) -> asyncio.Task[None]:
        if node == me:
            return loop.create_task(deliver(partial(handle, request, deadline), callback))
        if span is not None:
            request.message.trace.traceparent = traceparent_of(span)
        return loop.create_task(
            deliver(partial(transport.call, node, request, deadline - loop.time()), callback)
        )

    return send
