"""Limits the open calls of a grpcio server, which has no memory quota (invariants 15 and 39).

A call keeps its memory until its client has read the response, and the server cannot end it earlier.
`runtime.response_memory` counts only large responses, so this module bounds the number of the others.

A rejection needs no flow-control window, but it too stays in memory if the client does not read its socket.
The node closes such a connection when too many rejections are unsent.

With a small memory budget, the server also receives only a few requests at a time. Flow control stops the
others after their first 64 KiB.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import unquote

import grpc

from kvnode import limits
from kvnode.api.auth.policy import DENY_ALL, POLICIES
from kvnode.api.methods import CLIENT_PATHS
from kvnode.api.validation.malformed import shape_of
from kvnode.errors import KvnodeError, Overloaded
from kvnode.grpc_status import CODES, DETAILS_KEY, to_status
from kvnode.memory_budget import MemoryBudget
from kvnode.scheduling.shared_limit import SharedLimit
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS
from kvnode.types import Seconds

READ_TURN_MAX: Final[Seconds] = 2.0
"""A request that takes longer to arrive stops counting, so that a stalled client does not block others."""


def _is_small(memory: MemoryBudget) -> bool:
    return memory.grpcio_calls_max < limits.GRPCIO_CALLS_MAX


def memory_options(memory: MemoryBudget) -> list[tuple[str, int]]:
    """Return the options that a grpcio server needs in order to stay within the budget."""
    if not _is_small(memory):
        return []
    # The probes would raise the window of every stream to several MiB.
    return [("grpc.http2.bdp_probe", 0), ("grpc.max_allowed_incoming_connections", memory.connections_max)]


class _ReadTurn:
    """One call's permission to receive its request."""

    def __init__(self, turns: asyncio.Semaphore) -> None:
        self._turns = turns
        self._timer: asyncio.TimerHandle | None = None

    async def wait(self) -> None:
        """Wait for the turn, which lasts until `end`, the end of the call or `READ_TURN_MAX`."""
        await self._turns.acquire()
        self._timer = asyncio.get_running_loop().call_later(READ_TURN_MAX, self.end)
        _call_task().add_done_callback(self.end)

    def end(self, request: Any = None) -> Any:
        """End the turn. This returns its argument, so that it can be the call's deserializer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._turns.release()
        return request


class OpenCallLimiter(grpc.aio.ServerInterceptor):
    """Counts every call from the arrival of its headers until grpcio has sent its status."""

    def __init__(self, authenticator: Authenticator, memory: MemoryBudget) -> None:
        self._memory = memory
        self._read_turns = asyncio.Semaphore(memory.grpcio_reads_max) if _is_small(memory) else None
        self._authenticator = authenticator
        self._calls = SharedLimit("calls are open or have unread responses")
        self._identified_calls = SharedLimit("further calls are open or have unread responses")
        """The caller of a call below the limit is not known, so further calls share a second limit."""
        self._peer_calls = SharedLimit("calls of peers are open or have unread responses")
        self._rejections: dict[asyncio.Task[Any], str] = {}
        """The connection of each rejected call whose status has not been sent, oldest first."""
        self._refusal: KvnodeError | None = None

    def refuse_calls(self, error: KvnodeError) -> None:
        """Reject every further call with this error."""
        self._refusal = error

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> Any:
        """Return the method's handler. At the limit, return one that first identifies the caller."""
        if self._refusal is not None:
            return grpc.stream_stream_rpc_method_handler(partial(self._refuse, self._refusal))
        handler = await continuation(handler_call_details)
        if self._calls.total < self._memory.grpcio_calls_max:
            _count_call(self._calls, "", self._memory.grpcio_calls_max)
            if handler is not None and (turn := await self._wait_to_read(handler_call_details.method)):
                return grpc.unary_unary_rpc_method_handler(handler.unary_unary, turn.end)
            return handler
        handler = handler or grpc.stream_stream_rpc_method_handler(_serve_unknown_method)
        # Only a streaming handler runs before the request has arrived, and can end a call without a message,
        # which would wait for the client's flow-control window.
        return grpc.stream_stream_rpc_method_handler(
            partial(self._serve_from_reserve, handler_call_details.method, handler),
            handler.request_deserializer,
            handler.response_serializer,
        )

    async def _wait_to_read(self, path: str) -> _ReadTurn | None:
        """Wait until the call may receive its request. Return None if it needs no turn."""
        if self._read_turns is None or path not in CLIENT_PATHS:
            return None
        turn = _ReadTurn(self._read_turns)
        await turn.wait()
        return turn

    async def _serve_from_reserve(
        self, path: str, handler: Any, requests: AsyncIterator[Any], context: Any
    ) -> None:
        try:
            _count_call(*self._reserve_for(path, context))
        except Overloaded as error:
            self._reject(context, error)
            return
        turn = await self._wait_to_read(path)
        request = requests if handler.request_streaming else await context.read()
        if turn is not None:
            turn.end()
        if request is grpc.aio.EOF:
            context.set_code(grpc.StatusCode.INTERNAL)
            context.set_details("the call has ended without a request")
            return
        result = getattr(handler, shape_of(handler))(request, context)
        if isinstance(result, AsyncIterator):
            async for response in result:
                await context.write(response)
                del response  # The next response may be hours away.
        elif (response := await result) is not None:
            await context.write(response)

    def _reserve_for(self, path: str, context: Any) -> tuple[SharedLimit, str, int]:
        """Return the limit that a call counts against, its flow, and the size of that limit."""
        calls_max = self._memory.grpcio_calls_max
        connection = context.peer()
        try:
            caller = self._authenticator.authenticate(
                context.auth_context(), context.invocation_metadata() or (), connection
            )
        except KvnodeError:
            # Health checks need no credentials.
            return self._identified_calls, "unauthenticated", calls_max // 2
        is_peer = caller.permissions.peer and POLICIES.get(path, DENY_ALL).permission == "peer"
        owner = connection if caller is ANONYMOUS else str(caller)
        if is_peer:
            return self._peer_calls, owner, calls_max
        return self._identified_calls, owner, calls_max // 2

    async def _refuse(self, error: KvnodeError, requests: AsyncIterator[Any], context: Any) -> None:
        self._reject(context, error)

    def _reject(self, context: Any, error: KvnodeError) -> None:
        # grpcio would keep the traceback of an abort, and with it the call, until a garbage collection.
        context.set_code(CODES[error.code])
        context.set_details(error.message)
        context.set_trailing_metadata(((DETAILS_KEY, to_status(error).SerializeToString()),))
        task = _call_task()
        self._rejections[task] = context.peer()
        task.add_done_callback(lambda _: self._rejections.pop(task, None))
        if len(self._rejections) > limits.GRPCIO_CALLS_MAX:
            ((heaviest, _),) = Counter(self._rejections.values()).most_common(1)
            self._rejections = {call: peer for call, peer in self._rejections.items() if peer != heaviest}
            _shut_down_connection(heaviest)


async def _serve_unknown_method(requests: AsyncIterator[Any], context: Any) -> None:
    context.set_code(grpc.StatusCode.UNIMPLEMENTED)
    context.set_details("Method not found!")


def _call_task() -> asyncio.Task[Any]:
    """Return the task of the current call, which ends when grpcio has sent the status."""
    task = asyncio.current_task()
    assert task is not None
    return task


def _count_call(calls: SharedLimit, owner: str, calls_max: int) -> None:
    """Count the current call until it ends, or raise `Overloaded`."""
    calls.acquire(owner, calls_max)
    _call_task().add_done_callback(lambda _: calls.release(owner))


def _shut_down_connection(peer: str) -> None:
    """Shut down the TCP socket with this gRPC `peer()`, because grpcio has no way to close a connection.

    grpcio then cancels the connection's calls and closes the file descriptor, which it still owns.
    """
    host, _, port = unquote(peer.partition(":")[2]).rpartition(":")
    for descriptor in os.listdir("/dev/fd"):
        with suppress(OSError, ValueError):  # Most descriptors are not connected TCP sockets.
            borrowed = socket.socket(fileno=int(descriptor))
            try:
                if borrowed.family in (socket.AF_INET, socket.AF_INET6):
                    other_host, other_port = borrowed.getpeername()[:2]
                    if str(other_port) == port and _unmapped(other_host) == _unmapped(host.strip("[]")):
                        borrowed.shutdown(socket.SHUT_RDWR)
            finally:
                borrowed.detach()


def _unmapped(host: str) -> object:
    """Return an IP address in comparable form. grpcio accepts IPv4 connections on IPv6 sockets."""
    address = ip_address(host.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address
