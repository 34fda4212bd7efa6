"""The client: routes operations, tries them again where that is safe, and keeps its map of the cluster fresh.

Owns the connections, the router, and the attempts of each operation. When its turn is comes from `_window`, what may be retried
from `_retry`, where it goes from `_routing`; `connection` sends it, and `group` the many of a batch.

Invariants:
- All attempts of an operation together keep its deadline.
- A strong write has its request id from before its first attempt until it has ended for good.
- At most one refresh of the map runs at a time, and no operation waits for one; only the first of all waits for the first map.
- A client stays on the event loop on which it was first used: connections cannot move.
- A forked child neither uses nor finalizes the connections, queues, leases and watches that it inherits. It makes its own.
- Cancelling any operation, at any point, leaves the client as usable as before.
"""

from __future__ import annotations

import math
import random
import time
import warnings
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Any

from opentelemetry.trace import TracerProvider

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient import _requests as requests
from kvclient import _retry, types
from kvclient._async.batch_executor import Group
from kvclient._async.coordination import Coordination
from kvclient._async.keepalive import LeaseKeepAlive
from kvclient._async.limiter import Limiter
from kvclient._async.operations import AsyncOperations
from kvclient._async.pool import ConnectionPool
from kvclient._async.session import AsyncSession
from kvclient._async.subscription import WatchStreams
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import process_lock
from kvclient._concurrency_limit import Permit
from kvclient._discovery import SeedDiscovery
from kvclient._lease_requests import LEASES
from kvclient._request_ids import RequestIds
from kvclient._requests import LOCATE, OPERATION, RANGE, TXN, TXN_READ_ONLY, Call
from kvclient._routing import Router
from kvclient._statistics import Counters
from kvclient._tracing import OperationSpan, Tracing
from kvclient.errors import ClientClosed, KvError, RequestIdExpired, Unavailable, Unsupported
from kvclient.types import StrOrBytes
from kvclient.uri import ClusterUri

REFRESH_S_MIN = 0.05
"""Between two refreshes of the map."""
ASK_TIMEOUT_S = 1.0
"""For one node to answer with its map: three round trips, with the connection, also around the world."""
LAST_ATTEMPT_S = 0.1
"""What a write's last attempt needs at most, if the one before took so long."""
REFRESH_NODES_MAX = 3
"""Nodes that one refresh asks before it gives up; the next failure starts another."""

_inherited: list[dict[str, Any]] = []
"""The state of clients that this process inherited by a fork. Finalizing it could close sockets that the parent uses."""


class AsyncClient(AsyncOperations, Coordination):
    """A connection to a cluster: make one with `kvclient.connect` and share it.

    It connects with its first operation, or at once in `async with` or by `open`, so that a wrong address shows early.
    """

    def __init__(
        self, uri: ClusterUri, tracer_provider: TracerProvider | None = None, rng: random.Random | None = None
    ) -> None:
        self._uri = uri
        self._rng = rng or random.Random()
        self._router = Router(uri.endpoints, self._rng)
        self._tracing = Tracing(tracer_provider)
        self._closed = False
        self._reset()

    def _reset(self) -> None:
        """Create the state that belongs to one process."""
        home = _backend.LoopBinding()
        new_pool = partial(ConnectionPool, self._uri, self._router.health)
        self._pool = new_pool()
        self._mutex = _backend.Mutex()
        self._request_ids = RequestIds(_backend.Mutex())
        self._counters = Counters()
        self._admissions = Limiter(self._uri.timeout)
        self._search = SeedDiscovery(self._uri.endpoints, 2 * ASK_TIMEOUT_S)
        self._seekers: dict[_backend.Future, None] = {}
        """The callers that wait for the first map."""
        self._alarm = _backend.TimerWheel()
        self._refreshed_at = 0.0
        self._refreshing_until = 0.0
        self._streams = WatchStreams(self, home)
        self._renewals = LeaseKeepAlive(self._uri, home, new_pool, self._rng)
        self._home = home  # This comes last, because other threads use the new state as soon as they see it.

    def _enter_process(self) -> None:
        """Replace the inherited state if this process is a forked child. The map of the cluster is kept."""
        if self._home.is_inherited() and not self._closed:
            with process_lock():
                if self._home.is_inherited():
                    _inherited.append(dict(vars(self)))
                    self._rng.seed()  # All children would otherwise choose the same transaction ids and pauses.
                    self._reset()

    def __del__(self) -> None:
        if not hasattr(self, "_home"):
            return
        if self._home.is_inherited():
            _inherited.append(dict(vars(self)))
        elif self._pool.connections and not self._home.is_gone():
            message = (
                f"a client of {', '.join(self._uri.endpoints)} was not closed: use `with`, or call close()"
            )
            warnings.warn(message, ResourceWarning, source=self, stacklevel=1)
            connections = [*self._pool.connections.values(), *self._renewals.pool.connections.values()]
            _backend.abandon(self._home, [connection.channel for connection in connections])

    async def __aenter__(self) -> AsyncClient:
        try:
            await self.open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def open(self, *, timeout: float | None = None) -> None:
        """Connect and learn the cluster's map, unless that is done already.

        Without a `timeout` every address is tried once: if nobody listens, that is said at once. With one, they are tried until
        it is over, for a program that starts with its cluster. Raises `Unavailable`, `DeadlineExceeded`; the client may
        be used, or opened again, nevertheless.
        """
        deadline = self.deadline_of(timeout)
        if self._router.map is None:
            await self._open(deadline, is_patient=timeout is not None)

    async def close(self) -> None:
        """Release the client's locks and leases, end its watches, and close its connections.

        Operations that wait fail with `ClientClosed`, and writes in flight with `OutcomeUnknown`. If the cluster cannot be
        reached, releasing takes at most one timeout. In a forked child, the parent's locks and connections are not affected.
        """
        self._enter_process()
        if self._home.is_gone():
            self._closed = True
            self._pool.detach()
            return
        self._home.check()
        self._closed = True
        await _backend.run_to_completion(self._close)

    async def _close(self) -> None:
        await self._streams.close()
        await self._pool.close()
        await self._renewals.close()

    def session(self, token: bytes = b"") -> AsyncSession:
        """A session; with the `token` of another session, one that goes on from there."""
        return AsyncSession(self, token)

    async def locate(self, key: StrOrBytes, *, timeout: float | None = None) -> types.Location:
        """Where `key` lives, as a node sees it now."""
        response = await self._execute(requests.locate_call(key), timeout)
        return types.Location(response.shard, response.leader, tuple(response.replicas), response.epoch)

    def statistics(self) -> types.Statistics:
        """How often the operations of this client ended how, and how long they took: all of them, also of its sessions,
        batches and transactions, since it was made. A forked child counts from zero."""
        self._enter_process()
        return self._counters.statistics()

    def deadline_of(self, timeout: float | None) -> float:
        """When an operation that begins now must have ended, in monotonic seconds: after `timeout`, or the client's.

        Raises `InvalidArgument` for a wrong time-out, and on another event loop than the client's.
        """
        until = self.until(timeout)
        return time.monotonic() + self._uri.timeout if until == math.inf else until

    def until(self, timeout: float | None) -> float:
        """As `deadline_of` for a single operation: `math.inf` without a `timeout`, as the client's begins with its turn."""
        self._enter_process()
        self._home.check()
        return math.inf if timeout is None else time.monotonic() + requests.timeout_seconds(timeout)

    def _carrier(self) -> AsyncClient:
        return self

    # One operation: its span, its attempts.

    async def _execute(self, call: Call, timeout: float | None) -> Any:
        return await self._execute_by(call, self.until(timeout))

    async def _execute_by(self, call: Call, until: float) -> Any:
        """Carry one operation, when its turn has come; `until` as that function says. Returns its response message."""
        call.span = self._tracing.start(call)
        admission = Permit((call,), until)
        try:
            await self._admissions.acquire(admission)
            response = await self._attempts(call, admission, self._pool)
        except BaseException as error:
            self._on_end(call, error)
            raise
        finally:
            self._admissions.release(admission)
        self._on_end(call, None)
        return response

    async def _execute_at_once(self, call: Call, timeout: float | None, pool: ConnectionPool) -> Any:
        """Carry one operation on the connections of `pool`, without waiting behind the application's operations."""
        call.deadline = self.deadline_of(timeout)
        try:
            response = await self._attempts(call, None, pool)
        except BaseException as error:
            self._on_end(call, error)
            raise
        self._on_end(call, None)
        return response

    def _on_end(self, call: Call, error: BaseException | None) -> None:
        if call.span is not None:
            call.span.end(call.attempts, error)
        self._counters.count(call, error)

    async def _attempts(self, call: Call, admission: Permit | None, pool: ConnectionPool) -> Any:
        recording = call.span
        if self._router.map is None:
            await self._open(call.deadline, recording)
        attempt = 1
        not_this = None
        last: KvError | None = None
        try:
            if call.executes_once:
                self._request_ids.begin(call)
            while True:
                now = time.monotonic()
                call.attempts = attempt
                if recording is not None:
                    recording.start_attempt(attempt, self._router.shard_for(call))
                node = self._node_for(call, now, not_this)
                share = _retry.attempt_share(attempt, is_repeatable=call.is_repeatable)
                call.attempt_deadline = now + (call.deadline - now) * share
                try:
                    response = await pool.get(node).run(call)
                except KvError as error:
                    error.attempts = attempt
                    if recording is not None:
                        recording.end_stage(error)
                    pause = self._on_failure(call, node, error, attempt, now, admission)
                    if pause is None:
                        final = _retry.final_error(error, last, in_doubt=call.in_doubt)
                        if final is error:
                            raise
                        raise final from final.__cause__
                    if pause:
                        if recording is not None:
                            recording.start_backoff(error)
                        await _backend.sleep(pause)
                    last = error
                    attempt = attempt + 1
                    not_this = None if error.reason in _retry.SAME_NODE else node
                else:
                    self._on_answer(call, response, now)
                    return response
        finally:
            self._request_ids.end(call)

    async def _execute_many(self, calls: list[Call], timeout: float | None) -> list[Any | KvError]:
        until = self.until(timeout)
        answers = list[Any | KvError]()
        while len(answers) < len(calls):
            following = calls[len(answers) : len(answers) + self._admissions.size_max]
            answers += await self._execute_many_by(following, until)
        return answers

    async def _execute_many_by(self, calls: list[Call], until: float) -> list[Any | KvError]:
        """As `_execute_by`, all in one turn: each with its answer or its error, in the order of `calls`."""
        return await Group(self, calls).run(until)

    # Learning from what comes back.

    def _on_answer(self, call: Call, response: Any, started: float) -> None:
        if not call.continues_txn:  # (What keeps those waiting is a key that many want, not the node.)
            self._admissions.on_success(started)
        method = call.method
        if method is RANGE or method is OPERATION or method is LOCATE or method is LEASES:
            return
        if method is TXN or method is TXN_READ_ONLY:
            for served in response.served:
                self._on_served(served)
        else:
            self._on_served(response.served)

    def _on_served(self, served: kv_pb2.Served) -> None:
        self._request_ids.on_clock(served.hlc)
        if self._router.on_served(served):
            self._refresh_soon()

    def _on_failure(
        self,
        call: Call,
        node: str,
        error: KvError,
        attempt: int,
        started: float,
        admission: Permit | None = None,
    ) -> float | None:
        """Seconds to wait before the next attempt; None: there is none, the error is final. `admission`: the call's own."""
        now = time.monotonic()
        call.in_doubt = call.in_doubt or not error.definite
        if self._router.on_error(call, node, error, now, now - started):
            self._refresh_soon()
        if call.continues_txn:
            pass  # (As in `_on_answer`.)
        elif _retry.is_overload(error, now - started):
            self._admissions.on_overload(started, now)
        elif admission is not None:
            self._admissions.release_during_backoff(admission)
        if isinstance(error, RequestIdExpired) and self._request_ids.renew(call, error.clock):
            pause = 0.0
        elif _retry.may_retry_corruption(error, attempt) or _retry.may_retry(
            error, is_repeatable=call.is_repeatable, in_doubt=call.in_doubt
        ):
            pause = _retry.backoff_after(error, attempt, self._rng)
        else:
            return None
        # (What was refused for certain shall not end in doubt because the last attempt had no time for its answer.)
        spare = min(now - started, LAST_ATTEMPT_S) if call.method.is_write else 0.0
        if now + pause + spare >= call.deadline:
            return None
        return pause

    # The map of the cluster.

    async def _open(
        self, deadline: float, recording: OperationSpan | None = None, *, is_patient: bool = True
    ) -> None:
        """Wait for the first map, until `deadline`, or, without patience, until every address has failed once."""
        if recording is not None:
            recording.start_discovery()
        search = self._search
        rounds = self._search.rounds
        while self._router.map is None:
            now = time.monotonic()
            if search.permanent_error is not None or now >= deadline or (not is_patient and search.rounds > rounds):
                raise search.failure()
            news = _backend.Future(self._alarm)
            with self._mutex:
                node = search.next(now)
                self._seekers[news] = None
                wake_at = search.next_at()
            if node is not None:
                self._ask(node, self._on_searched)
            try:
                await news.wait(min(deadline, wake_at))
            finally:
                with self._mutex:
                    self._seekers.pop(news, None)

    async def _count_shards(self, deadline: float) -> int:
        """For what only works where this client knows the shard of a key. Raises `Unsupported` where it does not."""
        await self._open(deadline)
        if self._router.map is None or not self._router.map.shards:
            raise Unsupported(
                "the cluster spreads its keys by a rule that this client does not know; upgrade the client"
            )
        return self._router.map.shards

    def _on_searched(self, node: str, error: KvError | None) -> None:
        """A given address told its map, or did not: all who wait look again."""
        with self._mutex:
            if error is not None:
                self._search.on_failure(node, error, time.monotonic())
            seekers = self._seekers
            self._seekers = {}
        for news in seekers:
            news.set()

    def _refresh_soon(self) -> None:
        """Have a newer map fetched, while operations go on; nobody waits for it."""
        now = time.monotonic()
        with self._mutex:
            if self._closed or now < self._refreshing_until or now - self._refreshed_at < REFRESH_S_MIN:
                return
            # (An end of its own, in case the caller's thread is interrupted right here.)
            self._refreshing_until = now + REFRESH_NODES_MAX * (ASK_TIMEOUT_S + 0.1)
        self._refresh(1, None)

    def _refresh(self, attempt: int, not_this: str | None) -> None:
        """Ask a usable node for its map, then another. Failing is not an error: the old map still works, by one hop more."""

        def on_answer(node: str, error: KvError | None) -> None:
            if error is None or attempt == REFRESH_NODES_MAX or self._closed:
                self._refreshed_at = time.monotonic()
                self._refreshing_until = 0.0
            else:
                self._refresh(attempt + 1, node)

        self._ask(self._router.nearest(time.monotonic(), not_this), on_answer)

    def _node_for(self, call: Call, now: float, not_this: str | None) -> str:
        """Where an operation goes. Nodes that it would have gone to, had they not failed, are asked whether they are back."""
        node = self._router.node_for(call, now, not_this)
        for due in self._router.health.take_due(now, ASK_TIMEOUT_S):
            self._ask(due, _ignore)
        return node

    def _ask(self, node: str, on_answer: Callable[[str, KvError | None], None]) -> None:
        """Ask a node for its map, in the background, and learn from its answer or its silence; then `on_answer(node, error)`:
        an error also if its map was older than ours."""

        def on_topology(topology: cluster_pb2.TopologyResponse | None, error: KvError | None) -> None:
            now = time.monotonic()
            if topology is not None:
                self._router.health.of(node).on_probe_succeeded()
                if not self._take(topology, now):
                    error = Unavailable("the node has no map, or an old one", definite=True, node=node)
            elif not isinstance(error, ClientClosed):
                self._router.health.on_probe_failed(node, now)
            on_answer(node, error)

        try:
            self._pool.get(node).ask_topology(ASK_TIMEOUT_S, on_topology)
        except ClientClosed as closed:
            on_answer(node, closed)

    def _take(self, topology: cluster_pb2.TopologyResponse, now: float) -> bool:
        self._request_ids.on_clock(topology.hlc)
        return self._router.load(topology, now)


def _ignore(node: str, error: KvError | None) -> None:
    """What was to be learned from an answer is learned already."""
