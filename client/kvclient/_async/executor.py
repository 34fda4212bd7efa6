"""Routes operations to nodes and retries them. Single operations and batches share one retry loop.

`_routing` chooses the node, `_retry` decides what may be retried, and `connection` sends the request.

Invariants:
- All attempts of an operation together keep its deadline.
- A strong write has its request id from before its first attempt until it has completed.
- Each operation of a batch gets its own response or error, and is not sent again once it has one.
- Cancelling an operation at any point leaves the executor usable.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import _retry
from kvclient._async.connection import Connection
from kvclient._async.limiter import Limiter
from kvclient._async.pool import DEGRADED_REPLACE_AFTER_S, ConnectionPool
from kvclient._async.topology import TopologyFetcher
from kvclient._backend import async_ as _backend
from kvclient._batcher import QueuedCall
from kvclient._concurrency_limit import Permit
from kvclient._lanes import NO_GROUP
from kvclient._lease_requests import LEASES
from kvclient._metrics import DurationMetric
from kvclient._request_ids import RequestIds
from kvclient._requests import (
    DELETE,
    DELETE_PREFIX,
    GET,
    GET_RESERVED,
    INCREMENT,
    LOCATE,
    OPERATION,
    POP,
    PUT,
    RANGE,
    TXN,
    TXN_READ_ONLY,
    Call,
    unite_kinds,
)
from kvclient._routing import Router
from kvclient._session import ClientSeen
from kvclient._statistics import Counters
from kvclient._tracing import Tracing
from kvclient.errors import ClientClosed, KvError, RequestIdExpired, Unavailable
from kvclient.uri import ClusterUri
from kvcommon.status import CONNECT_FAILED, WOULD_BLOCK

LAST_ATTEMPT_S = 0.1
"""A write is retried only if this much time is left, or as much as its previous attempt took."""


class Executor:
    """Executes the operations of one client in one process.

    The parameter `until` is a monotonic deadline. If it is infinite, the client's default timeout applies and
    starts when the limiter admits the operation.
    """

    def __init__(
        self,
        uri: ClusterUri,
        router: Router,
        seen: ClientSeen,
        tracing: Tracing,
        durations: DurationMetric,
        rng: random.Random,
    ) -> None:
        self._router = router
        self._seen = seen
        self._tracing = tracing
        self._durations = durations
        self._rng = rng
        self.fails_fast = uri.fail_fast
        self.request_ids = RequestIds(_backend.Mutex())
        self.pool = ConnectionPool(uri, router.health)
        self.topology = TopologyFetcher(router, self.pool, self.request_ids)
        self.limiter = Limiter(uri.timeout)
        self.counters = Counters()
        self._unbatched_max = _backend.UNBATCHED_MAX if uri.max_inflight is None else 0

    async def execute(self, call: Call, until: float) -> Any:
        """Execute one operation and return its response message."""
        call.span = self._tracing.start(call)
        call.group = self._router.group_for(call)
        calls = (call,)
        permit = Permit(calls, until)
        try:
            if _backend.DEFERS_ADMISSION or not self.limiter.try_acquire(permit):
                await self.limiter.acquire(permit)
            call.skips_queue = permit.concurrency <= self._unbatched_max
            if permit.is_leader_busy:
                call.is_spread = call.strong and call.method is GET and not call.continues_txn
            await self._run_attempts(calls, self.pool, permit, is_batch=False)
            if isinstance(call.result, KvError):
                raise call.result
        except BaseException as error:
            self._on_raised(calls, error)
            self._durations.record(call, error)
            raise
        finally:
            self.limiter.release(permit)
        self._durations.record(call, None)
        if call.span is not None:
            call.span.end(call.attempts, None)
        return call.result

    async def execute_unqueued(self, call: Call, deadline: float, pool: ConnectionPool) -> Any:
        """Execute one operation on `pool`, untraced and ahead of the application's operations."""
        call.deadline = deadline
        try:
            await self._run_attempts((call,), pool, None, is_batch=False)
        except BaseException as error:
            self._on_raised((call,), error)
            raise
        if isinstance(call.result, KvError):
            raise call.result
        return call.result

    async def execute_batch(self, calls: list[Call], until: float) -> list[Any | KvError]:
        """Execute one or more operations under one permit. Return the response or the error of each."""
        started = time.monotonic()
        span = self._tracing.start_many(calls, started)
        for call in calls:
            call.span = span
            call.group = self._router.group_for(call)
        unite_kinds(calls)
        permit = Permit(calls, until)
        try:
            await self.limiter.acquire(permit)
            await self._run_attempts(calls, self.pool, permit, is_batch=True)
        except BaseException as error:
            self._on_raised(calls, error)
            self._durations.record_batch(calls, started, error)
            raise
        finally:
            self.limiter.release(permit)
        self._durations.record_batch(calls, started, None)
        if span is not None:
            if failed := sum(isinstance(call.result, KvError) for call in calls):
                span.attributes["kvnode.batch.failed"] = failed
            span.end(max(call.attempts for call in calls), None)
        return [call.result for call in calls]

    async def _run_attempts(
        self, calls: Sequence[Call], pool: ConnectionPool, permit: Permit | None, *, is_batch: bool
    ) -> None:
        """Send and retry `calls` until each has a `result`. `permit` is released during a backoff."""
        span = calls[0].span
        # The renewals and revocations of leases have their own pool, and must keep trying.
        fails_fast = self.fails_fast and pool is self.pool
        if self._router.map is None:
            await self.topology.wait_for_map(calls[0].deadline, span, fail_fast=fails_fast)
        elif self._router.map is self.topology.wrong_map:
            await self.topology.replace_wrong_map(calls[0].deadline)
        if pool.retired or pool.slow_link_until:
            await pool.tidy()
        try:
            self._begin(calls)
            pending = calls
            attempt = 1
            while True:
                started = time.monotonic()
                self._start_attempt(pending, attempt, started, is_batch)
                if fails_fast and self._fail_if_unreachable(pending, started):
                    return
                outcomes: Sequence[Any | KvError]
                if is_batch:
                    outcomes = await _send_together(pending, pool)
                else:
                    try:
                        outcomes = (await pool.get(pending[0].node).run(pending[0]),)
                    except KvError as error:
                        outcomes = (error,)
                        error.attempts = attempt
                        if span is not None:
                            span.end_stage(error)
                backoffs = self._on_outcomes(pending, outcomes, started, permit, pool)
                if not backoffs:
                    return
                await _back_off(backoffs)
                pending = list(backoffs)
                attempt += 1
        except BaseException:
            if _backend.IS_INTERRUPTIBLE:
                pool.on_interrupted()
            raise
        finally:
            for call in calls:
                if call.executes_once:
                    self.request_ids.end(call)

    def _begin(self, calls: Sequence[Call]) -> None:
        """Give each strong write its request id, and tell the requests what the client has seen."""
        for call in calls:
            if call.executes_once:
                self.request_ids.begin(call)
            method = call.method
            if not (self._seen.has_pending if call.strong else method.is_write):
                continue
            if method is PUT or method is DELETE or method is INCREMENT or method is POP:
                key = call.request.key if call.strong else None
                self._seen.fill(call.request.seen, self._router.shard_for(call) or 0, key)
            elif method is GET or method is GET_RESERVED:
                self._seen.fill_get(call.request, self._router.shard_for(call) or 0)
            elif method is TXN or method is TXN_READ_ONLY or method is RANGE or method is DELETE_PREFIX:
                self._seen.fill_shards(call.request, method.is_write)

    def _start_attempt(self, calls: Sequence[Call], attempt: int, now: float, is_batch: bool) -> None:
        """Set the node and the deadline of each call's attempt, and probe the failed nodes that are due."""
        if (span := calls[0].span) is not None:
            span.start_attempt(attempt, None if is_batch else self._router.shard_for(calls[0]))
        for call in calls:
            previous = call.last_error
            avoid = call.node if previous is not None and _retry.avoids_node(previous) else None
            call.attempts = attempt
            call.node = self._router.node_for(call, now, avoid)
            if attempt > 1 or call.queued_s or call.group is NO_GROUP:  # The map may have changed.
                call.group = self._router.group_for(call)
            self.topology.probe_due(now)
            # An attempt that has ended with WOULD_BLOCK has not used its share.
            share = _retry.attempt_share(
                attempt - call.is_blocked, is_repeatable=call.is_repeatable, size_bytes=call.size_bytes
            )
            call.attempt_deadline = now + (call.deadline - now) * share
            if call.is_spread:
                call.attempt_deadline = min(call.attempt_deadline, now + self._router.spread_timeout(call))

    def _fail_if_unreachable(self, calls: Sequence[Call], now: float) -> bool:
        """Fail the calls and return True if all nodes are unreachable."""
        if not self._router.are_all_unreachable(now):
            return False
        for call in calls:
            self._fail_unsent(call)
        return True

    def _fail_unsent(self, call: Call) -> None:
        """Set the final error of an operation for which no node is reachable."""
        if self.pool.is_closed:
            error: KvError = ClientClosed("the client is closed", definite=True, key=call.key)
        else:
            cause = self._router.health.of(call.node).unreachable_because
            message = f"all nodes are unreachable, and fail_fast is set; this one: {cause}"
            error = Unavailable(message, reason=CONNECT_FAILED, definite=True, key=call.key, node=call.node)
        error.attempts = max(1, call.attempts - 1)
        call.result = _retry.final_error(error, None, in_doubt=call.in_doubt)
        self.counters.count(call, call.result)

    def _on_outcomes(
        self,
        calls: Sequence[Call],
        outcomes: Sequence[Any | KvError],
        started: float,
        permit: Permit | None,
        pool: ConnectionPool,
    ) -> dict[Call, float]:
        """Handle the outcomes of one attempt. Return the calls to retry, with their backoffs in seconds."""
        backoffs = {}
        for index, call in enumerate(calls):
            outcome = outcomes[index]
            if not isinstance(outcome, KvError):
                self._on_response(call, outcome, started, pool)
            elif (backoff := self._on_failure(call, outcome, started, permit, pool)) is not None:
                backoffs[call] = backoff
        return backoffs

    def _on_response(self, call: Call, response: Any, started: float, pool: ConnectionPool) -> None:
        # The latency of an open transaction or a blocked call reflects contention, not the load of the node.
        if not (call.continues_txn or call.is_blocked):
            self.limiter.on_success(call.kind, started)
        if call.is_spread:
            self._router.health.of(call.node).spread_read_s = time.monotonic() - started
        method = call.method
        if method is TXN or method is TXN_READ_ONLY:
            for served in response.served:
                self._on_served(served, call, pool)
        elif method is RANGE:
            for served in response.served:
                self._seen.on_served(served, call.request)
                if self._router.on_split(served.shards, served.epoch):
                    self.topology.refresh_soon()
        elif not (method is OPERATION or method is LOCATE or method is LEASES):
            self._on_served(response.served, call, pool)
        call.result = response
        self.counters.count(call, None)

    def _on_served(self, served: kv_pb2.Served, call: Call, pool: ConnectionPool) -> None:
        self.request_ids.on_clock(served.hlc)
        self._seen.on_served(served, call.request)
        if served.degraded:
            self._router.on_degraded(served.node, time.monotonic())
            if self._router.may_be_balancer(call.node):
                pool.replace(call.node, DEGRADED_REPLACE_AFTER_S)
        # A recreated cluster may have other shards. The client would then miss its own eventual writes.
        if served.sequence and self._router.shard_for(call) not in (served.shard, None):
            self.topology.wrong_map = self._router.map
        if self._router.on_served(served):
            self.topology.refresh_soon()

    def _on_failure(
        self, call: Call, error: KvError, started: float, permit: Permit | None, pool: ConnectionPool
    ) -> float | None:
        """Handle a failed attempt. Return the backoff in seconds, or set the final error and return None."""
        if call.is_spread:
            call.is_spread = False  # The leader serves the retry.
            if error.reason != WOULD_BLOCK:
                self._router.health.of(call.node).spread_read_s = 0.0
        if error.reason == WOULD_BLOCK and not call.is_blocked:
            call.is_blocked = True
            call.last_error = None  # The next attempt must not avoid this node.
            if permit is not None:
                self.limiter.release_during_backoff(permit)
            return 0.0
        now = time.monotonic()
        elapsed = now - started
        error.attempts = call.attempts
        call.in_doubt = call.in_doubt or not error.definite
        if self._router.on_error(call, call.node, error, now, elapsed):
            self.topology.refresh_soon()
        if self._router.wants_other_backend(call.node, error, elapsed):
            pool.replace(call.node)
        if not (call.continues_txn or call.is_blocked):
            if _retry.is_overload(error, elapsed):
                self.limiter.on_overload(call.kind, started, now)
            elif permit is not None:
                self.limiter.release_during_backoff(permit)
        backoff = self._backoff(call, error)
        # A last attempt that has no time for its response would turn a definite error into OutcomeUnknown.
        needed = min(elapsed, LAST_ATTEMPT_S) if call.method.is_write else 0.0
        if backoff is not None and now + backoff + needed < call.deadline:
            call.last_error = error
            if error.reason == "NO_LEADER":
                call.no_leader = error
            return backoff
        call.result = _retry.final_error(
            error, call.last_error, in_doubt=call.in_doubt, no_leader=call.no_leader
        )
        self.counters.count(call, call.result)
        return None

    def _backoff(self, call: Call, error: KvError) -> float | None:
        """Return the seconds to wait before a retry, or None if `error` must not be retried."""
        if isinstance(error, RequestIdExpired) and self.request_ids.renew(call, error.clock):
            return 0.0
        if "executed" in error.metadata:  # The response is lost permanently.
            return None
        # A get conflicts only if transactions are queued for its key. Its own must then join that queue.
        retries_conflict = call.method is not GET and (call.in_doubt or not call.continues_txn)
        if _retry.may_retry_corruption(error, call.attempts) or _retry.may_retry(
            error, is_repeatable=call.is_repeatable, retries_conflict=retries_conflict
        ):
            return _retry.backoff_after(error, call.attempts, self._rng)
        return None

    def _on_raised(self, calls: Sequence[Call], error: BaseException) -> None:
        """Count the operations that `error` has left without a result, and end their span."""
        for call in calls:
            if call.result is None:
                self.counters.count(call, error)
        if (span := calls[0].span) is not None:
            span.end(max(call.attempts for call in calls), error)


async def _back_off(backoffs: dict[Call, float]) -> None:
    """Wait for the longest backoff of the calls that are retried together."""
    call = max(backoffs, key=backoffs.__getitem__)
    if backoffs[call] > 0:
        if call.span is not None and call.last_error is not None:
            call.span.start_backoff(call.last_error)
        await _backend.sleep(backoffs[call])


async def _send_together(calls: Sequence[Call], pool: ConnectionPool) -> list[Any | KvError]:
    """Make one attempt of each call: to all nodes concurrently, and in as few RPCs per node as possible."""
    by_node: dict[str, list[Call]] = {}
    for call in calls:
        by_node.setdefault(call.node, []).append(call)
    outcomes: dict[Call, Any | KvError] = {}
    started: list[tuple[Connection, QueuedCall]] = []
    try:
        for node, group in by_node.items():
            try:
                connection = pool.get(node)
            except ClientClosed as closed:
                outcomes |= dict.fromkeys(group, closed)
            else:
                started += [(connection, queued) for queued in connection.start(group)]
        for connection, queued in started:
            try:
                outcomes[queued.call] = await connection.wait(queued)
            except KvError as error:
                outcomes[queued.call] = error
    except BaseException:
        for connection, queued in started:
            connection.abandon(queued)
        raise
    if (span := calls[0].span) is not None:
        span.end_stage()
    return [outcomes[call] for call in calls]
