"""Sends operations to one node, batches concurrent ones, and translates failures into `KvError`.

A connection never retries and never chooses a node.

An RPC that waits for a connection inside the transport cannot give back one operation of its batch, and
grpcio does not even report whether it was sent. Such writes therefore wait here until a probe, which is a
request for the cluster map, has connected the channel.

Invariants:
- An RPC slot is always released, even if its caller is cancelled.
- Every queued call gets its response or its error exactly once. A cancelled caller does not affect others.
- A write whose caller times out is an `OutcomeUnknown` if it was sent, and a definite error otherwise.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Sequence
from typing import Any

import grpc

from kvapi.v1 import cluster_pb2_grpc, kv_pb2, kv_pb2_grpc
from kvclient import _tracing
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import ChannelClosed, Options, must_connect
from kvclient._batcher import DONE, HELD, Batcher, QueuedCall
from kvclient._health import NodeHealth
from kvclient._lanes import NONBLOCKING
from kvclient._requests import BATCH, GET, Call, topology_call
from kvclient._retry import BATCH_TOO_LARGE, LARGE_REQUEST_BYTES
from kvclient._tracing import RpcSpans, ServerAttributes
from kvclient.errors import ClientClosed, DeadlineExceeded, InternalError, KvError, Overloaded, QueueTimeout
from kvclient.uri import MAX_INFLIGHT_DEFAULT, ClusterUri
from kvcommon.portable import boot_time
from kvcommon.status import (
    CONNECT_FAILED,
    PING_TIMEOUT,
    REQUEST_TOO_LARGE,
    error_from,
    expired_unsent,
    failure_of_operation,
    failure_of_rpc_error,
    unknown,
)

NOT_SENT = "the timeout expired before the operation was sent"
NOT_CONNECTED = "the timeout expired before a connection to the node could take the operation"


class Connection:
    """The channel to one node, and the queues of operations that wait for it."""

    def __init__(
        self,
        address: str,
        settings: ClusterUri,
        health: NodeHealth,
        background: _backend.Background,
        options: Options,
        on_slow_link: Callable[[], None],
    ) -> None:
        self.address = address
        self._server = ServerAttributes(address)
        self._health = health
        self._background = background
        self._mutex = _backend.Mutex()
        self._timers = _backend.TimerWheel()
        self._batcher = Batcher(settings.max_inflight or MAX_INFLIGHT_DEFAULT)
        self._closed = False
        self._is_grpcio = settings.transport == "grpcio"
        self.opened_at = time.monotonic()
        self._sent_alone: dict[Call, None] = {}
        self._on_slow_link = on_slow_link
        self.channel = _backend.open_channel(address, settings.transport, settings.credentials, options)
        self._stubs: dict[str, Any] = {
            "kvapi.v1.KV": kv_pb2_grpc.KVStub(self.channel),
            "kvapi.v1.Cluster": cluster_pb2_grpc.ClusterStub(self.channel),
        }

    @property
    def is_idle(self) -> bool:
        """True if no operation is queued or in flight."""
        return not (self._sent_alone or self._batcher.in_flight)

    async def run(self, call: Call) -> Any:
        """Send one operation and return its response message. Raise `KvError` if it fails."""
        if not call.method.batched:
            call.sent = boot_time()
            return await self._send_alone(call)
        if call.skips_queue:
            return await self._send_alone(call)
        queued = QueuedCall(call)
        try:
            with self._mutex:
                if not self._batcher.try_send_alone(queued):
                    queued.queued_at = time.monotonic()
                    queued.future = _backend.Future(self._timers)
                    batches = self._batcher.offer([queued])
            if queued.future is None:
                return await self._send_alone(call, queued.may_block)
            if batches:
                self._send(batches)
            return await self.wait(queued)
        finally:
            if queued.future is None:
                self._release(queued)

    def start(self, calls: Sequence[Call]) -> list[QueuedCall]:
        """Queue several operations. The caller must `wait` for each result or `abandon` it."""
        entries = [QueuedCall(call, _backend.Future(self._timers)) for call in calls]
        with self._mutex:
            batches = None if self._closed else self._batcher.offer(entries)
        if batches is None:
            self._fail_closed(entries)
            return entries
        now = time.monotonic()
        for queued in entries:
            queued.queued_at = now
        for batch in batches:
            self._start(batch)
        return entries

    async def wait(self, queued: QueuedCall) -> Any:
        """Wait for a queued operation until its attempt's deadline, and return its response message."""
        try:
            await queued.future.wait(queued.call.attempt_deadline)
        finally:
            withdrawn = queued.state != DONE and self.abandon(queued)
        if queued.state != DONE:
            self._reclaim()
            call = queued.call
            if withdrawn:
                raise QueueTimeout(NOT_SENT, key=call.key, node=self.address)
            late = DeadlineExceeded("no response before the deadline", key=call.key, node=self.address)
            raise unknown(late) if call.method.is_write else late
        if queued.error is not None:
            raise queued.error
        return queued.response

    def abandon(self, queued: QueuedCall) -> bool:
        """Stop waiting for an operation. Return True if it was not sent and never will be."""
        with self._mutex:
            is_withdrawn = self._batcher.withdraw(queued)
        if is_withdrawn:
            queued.call.queued_s += time.monotonic() - queued.queued_at
        return is_withdrawn

    def on_interrupted(self) -> None:
        """Free the slots, because an interrupted caller may have left one without an RPC."""
        with self._mutex:
            batches = self._batcher.release_all()
        self._send(batches)

    def fetch_topology(self, timeout: float, on_topology: Callable[[Any, KvError | None], None]) -> None:
        """Request the cluster map in the background, then call `on_topology` with the map or an error."""
        call = topology_call()

        def on_done(response: Any, error: Exception | None) -> None:
            on_topology(response, None if error is None else self._error_of(call, error))

        self._background.call(self._stubs[call.method.service].Topology, call.request, timeout, None, on_done)

    async def close(self) -> None:
        """Fail the queued operations and cancel the RPCs in flight."""
        with self._mutex:
            self._closed = True
            waiting = self._batcher.drain()
        self._fail_closed(waiting)
        await self.channel.close()

    async def _send_alone(self, call: Call, may_block: bool = True) -> Any:
        """Send one operation in its own RPC."""
        if self._is_grpcio and call.method.is_write and must_connect(self.channel):
            await self._connect_for(call)
        started = time.monotonic()
        timeout = call.attempt_deadline - started
        if timeout <= 0:
            raise QueueTimeout(NOT_SENT, key=call.key, node=self.address)
        span = None if call.span is None else call.span.start_call(started, self._server, {})
        method = getattr(self._stubs[call.method.service], call.method.name)
        metadata = _tracing.with_wait(_tracing.metadata_of(span), call.queued_s)
        if not may_block:
            metadata = NONBLOCKING + (metadata or ())
        try:
            self._sent_alone[call] = None
            response = await _backend.invoke(method, call.request, timeout, metadata)
        except (grpc.RpcError, ChannelClosed) as caught:
            self._detect_slow_link(caught, call.size_bytes)
            raise self._error_of(call, caught) from None
        finally:
            self._sent_alone.pop(call, None)
        now = time.monotonic()
        self._health.on_response(now)
        if call.method is GET:
            self._batcher.on_value(len(response.value))
            if not call.strong:
                self._health.on_latency(now - started)
        return response

    async def _connect_for(self, call: Call) -> None:
        """Connect the channel with a probe. Raise a definite error if `call` cannot be sent."""
        probe = topology_call()
        probe.attempt_deadline = call.attempt_deadline
        try:
            await self._send_alone(probe)
        except KvError as probe_error:
            if (error := self._unsent_error(call, probe_error)) is not None:
                raise error from None

    def _unsent_error(self, call: Call, probe_error: KvError | None) -> KvError | None:
        """Return the error of an operation that has waited for a probe, or None if it should be sent."""
        if isinstance(probe_error, (DeadlineExceeded, QueueTimeout)):
            return QueueTimeout(NOT_CONNECTED, key=call.key, node=self.address)
        if probe_error is None or probe_error.reason != CONNECT_FAILED:
            return None
        error = copy.copy(probe_error)
        error.key = call.key
        return error

    def _release(self, first: QueuedCall) -> None:
        with self._mutex:
            batches = self._batcher.release(first)
        if batches:
            self._send(batches)

    def _reclaim(self) -> None:
        with self._mutex:
            batches = self._batcher.reclaim(time.monotonic())
        self._send(batches)

    def _send(self, batches: list[list[QueuedCall]]) -> None:
        """Send batches that have waited for a slot."""
        now = time.monotonic()
        for batch in batches:
            for queued in batch:
                queued.call.queued_s += now - queued.queued_at
            self._start(batch)

    def _start(self, batch: list[QueuedCall]) -> None:
        """Send a batch that has a slot. If it contains writes, connect the channel first."""
        if not (must_connect(self.channel) and any(queued.call.method.is_write for queued in batch)):
            self._start_rpc(batch)
            return
        with self._mutex:
            self._batcher.hold(batch)
        timeout = max(queued.call.attempt_deadline for queued in batch) - time.monotonic()
        self.fetch_topology(max(0.0, timeout), lambda _, error: self._on_probed(batch, error))

    def _on_probed(self, held: list[QueuedCall], probe_error: KvError | None) -> None:
        """Send or fail the operations of a held batch whose callers are still waiting."""
        batch = []
        if self._unsent_error(held[0].call, probe_error) is None:
            with self._mutex:
                batch = self._batcher.resume(held)
        if batch:
            self._start_rpc(batch)
            return
        self._release(held[0])
        for queued in held:
            if queued.state == HELD:
                queued.error = self._unsent_error(queued.call, probe_error)
                self._wake(queued)

    def _start_rpc(self, batch: list[QueuedCall]) -> None:
        """Start the RPC of a batch that has a slot. `_on_done` runs when it completes."""
        calls = [queued.call for queued in batch]
        now = time.monotonic()
        timeout = max(call.attempt_deadline for call in calls) - now
        if timeout <= 0:
            self._fail(batch, QueueTimeout(NOT_SENT, node=self.address))
            return
        spans = _tracing.start_rpc(calls, now, self._server)
        if len(calls) == 1:
            method = getattr(self._stubs[calls[0].method.service], calls[0].method.name)
            request = calls[0].request
        else:
            method = self._stubs[BATCH.service].Batch
            request = kv_pb2.BatchRequest()
            add = request.operations.add
            for call in calls:
                getattr(add(), call.method.batched).CopyFrom(call.request)
            if spans is not None:
                spans.inject(request)

        def on_done(response: Any, error: Exception | None) -> None:
            self._on_done(batch, response, error, spans)

        # The first operation has waited longest in its lane.
        metadata = _tracing.with_wait(spans.metadata if spans is not None else None, calls[0].queued_s)
        if not batch[0].may_block:
            metadata = NONBLOCKING + (metadata or ())
        self._background.call(method, request, timeout, metadata, on_done)

    def _on_done(
        self, batch: list[QueuedCall], response: Any, error: Exception | None, spans: RpcSpans | None
    ) -> None:
        """Complete a batch. Release its slot first, so that the next batch is sent before callers resume."""
        completed_at = time.monotonic()
        if error is not None:
            self._set_errors(batch, error)
        self._release(batch[0])
        if error is None:
            self._health.on_response(completed_at)
            self._distribute(batch, response)
        if spans is not None:
            errors = [queued.error for queued in batch]
            spans.end(completed_at, None if error is None else errors[0], errors)
        for queued in batch:
            self._wake(queued)

    def _set_errors(self, batch: list[QueuedCall], caught: Exception) -> None:
        self._detect_slow_link(caught, sum(queued.call.size_bytes for queued in batch))
        for queued in batch:
            queued.error = error = self._error_of(queued.call, caught)
            if error.reason == REQUEST_TOO_LARGE and len(batch) > 1:
                queued.error = Overloaded(
                    error.message, reason=BATCH_TOO_LARGE, key=error.key, node=error.node
                )
        if error.reason == REQUEST_TOO_LARGE and len(batch) > 1:
            with self._mutex:
                self._batcher.on_too_large(batch)

    def _detect_slow_link(self, caught: Exception, size_bytes: int) -> None:
        """Notice that a ping has waited behind a request. grpcio and proxies give no sign of its progress."""
        details = caught.details() if isinstance(caught, grpc.RpcError) else None
        if size_bytes >= LARGE_REQUEST_BYTES and PING_TIMEOUT.search(details or ""):
            self._on_slow_link()

    def _distribute(self, batch: list[QueuedCall], response: Any) -> None:
        """Distribute an RPC's response to the operations of its batch."""
        if len(batch) == 1:
            self._set_response(batch[0], response)
            return
        results = response.results
        if len(results) != len(batch):
            mismatch = InternalError(
                f"the node returned {len(results)} results for {len(batch)} operations", node=self.address
            )
            for queued in batch:
                queued.error = unknown(mismatch) if queued.call.method.is_write else mismatch
            return
        for queued, result in zip(batch, results, strict=True):
            call = queued.call
            kind = result.WhichOneof("result")
            if kind == call.method.batched:
                self._set_response(queued, getattr(result, kind))
            else:
                # A result of the wrong kind is decoded as an error without a reason.
                failure = failure_of_operation(result.error)
                queued.error = error_from(
                    failure, is_write=call.method.is_write, key=call.key, node=self.address
                )

    def _set_response(self, queued: QueuedCall, response: Any) -> None:
        queued.response = response
        if queued.call.method is GET:
            self._batcher.on_value(len(response.value))

    def _wake(self, queued: QueuedCall) -> None:
        """Mark an operation as done and wake its caller."""
        queued.state = DONE
        queued.future.set()

    def _fail(self, batch: list[QueuedCall], error: KvError) -> None:
        self._release(batch[0])
        for queued in batch:
            queued.error = error
            self._wake(queued)

    def _fail_closed(self, unsent: list[QueuedCall]) -> None:
        for queued in unsent:
            queued.error = self._error_of(queued.call, ChannelClosed(sent=False))
            self._wake(queued)

    def _error_of(self, call: Call, caught: Exception) -> KvError:
        """Translate the failure of an RPC into the error of one of its operations."""
        is_write = call.method.is_write
        if isinstance(caught, grpc.RpcError):
            if expired_unsent(caught):
                return QueueTimeout(NOT_CONNECTED, key=call.key, node=self.address)
            failure = failure_of_rpc_error(caught, self.address, self.channel)
            return error_from(failure, is_write=is_write, key=call.key, node=self.address)
        if isinstance(caught, ChannelClosed):
            definite = not caught.sent or not is_write
            closed = ClientClosed("the client was closed", definite=definite, key=call.key, node=self.address)
            return closed if definite else unknown(closed)
        error = InternalError(f"the call failed in the client: {caught!r}", key=call.key, node=self.address)
        return unknown(error) if is_write else error
