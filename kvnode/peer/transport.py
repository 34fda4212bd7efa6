"""The interface through which nodes call each other, and a wrapper that adds and checks message headers.

`grpc_transport` implements the interface for real nodes, and the simulator has its own implementation.
Heartbeats and appends to one peer arrive in the order in which they were sent, unless they are lost. There is
no other ordering guarantee. `PeerUnreachable` does not reveal whether the peer acted on the request.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Collection, Mapping
from typing import Any, Protocol

from kvapi.v1 import backup_peer_pb2, replication_pb2
from kvcommon.errors import Unavailable
from kvcommon.watch_client import OnEnd, OnResponse, WatchStream
from kvnode.codec.messages import RelayRequest, RelayResponse
from kvnode.errors import KvnodeError
from kvnode.peer.header import PeerHeaders
from kvnode.types import NodeName, Seconds


class PeerUnreachable(Exception):
    """No response was received from a peer.

    Attributes:
        refused: The peer is not listening, is not a member, or rejected this node's credentials.
        lost: The peer closed an open connection.
        repeated: No connection was attempted. The error repeats the result of the previous attempt.
    """

    def __init__(self, message: str, refused: bool = False, lost: bool = False) -> None:
        super().__init__(message)
        self.refused = refused
        self.lost = lost
        self.repeated = False


ResponseCallback = Callable[[Any], None]
"""A callback that receives a response, a `PeerUnreachable` or a `KvnodeError`."""


OnRelayResponse = Callable[[RelayResponse], None]
OnRelayEnd = Callable[[Exception | None], None]
"""A callback that receives the error of a stream, or None if the peer has ended the stream with OK."""


class RelayStream(Protocol):
    """The caller's side of a `Relay.Relay` stream."""

    @property
    def is_retired(self) -> bool:
        """True if new calls should use a new stream, because this one's connection is being replaced."""
        ...

    def send(self, request: RelayRequest) -> None:
        """Send a message without waiting."""
        ...

    def close(self) -> None:
        """Cancel the stream. Its callbacks are not called again."""
        ...


class RelayReceiver(Protocol):
    """The serving side of a `Relay.Relay` stream."""

    def on_request(self, request: RelayRequest) -> None:
        """Handle a message of the stream."""
        ...

    def drain(self) -> None:
        """Reject new calls, and end the stream with OK when the running ones have their results."""
        ...

    def close(self) -> None:
        """Cancel the running calls, because the stream has ended."""
        ...


class Transport(Protocol):
    """Sends requests to peers, which are addressed by name."""

    def post(self, to: NodeName, request: Any, timeout: Seconds, callback: ResponseCallback) -> None:
        """Send a heartbeat or an append without waiting. `callback` may run before this method returns."""
        ...

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """Send a request and return the response. Raise `PeerUnreachable` or the peer's `KvnodeError`."""
        ...

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """Stream a snapshot's chunks and return the response. Raise the same errors as `call`."""
        ...

    def open_relay(
        self, to: NodeName, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> RelayStream:
        """Open a relay stream on the control connection or the data connection.

        `on_end` is called at most once, possibly before this method returns. Raise `PeerUnreachable` if `to`
        is not a member.
        """
        ...

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """Open a `KV.Watch` stream on its own connection. Raise `KvError` if `to` is not a member."""
        ...

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """Set the other members and their addresses, each as "host:port"."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


class PostsByCall:
    """A base class that implements `Transport.post` by running `call` in a task."""

    def __init__(self) -> None:
        self._posted: dict[asyncio.Task[None], None] = {}

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """Send a request and return the response. Subclasses must implement this."""
        raise NotImplementedError

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """Do nothing, because these transports need no addresses."""

    def post(self, to: NodeName, request: Any, timeout: Seconds, callback: ResponseCallback) -> None:
        """Run `call` in a new task, and pass its result or exception to `callback`."""
        task = asyncio.get_running_loop().create_task(self._post(to, request, timeout, callback))
        self._posted[task] = None
        task.add_done_callback(self._posted.pop)

    async def _post(self, to: NodeName, request: Any, timeout: Seconds, callback: ResponseCallback) -> None:
        try:
            outcome = await self.call(to, request, timeout)
        except Exception as error:
            outcome = error
        callback(outcome)
        del outcome  # An error's traceback refers to this frame, which would be a reference cycle.


class CheckedTransport:
    """A transport wrapper that adds headers to requests, and checks responses as strictly as requests.

    A node that returns under its old name without its disk must not count towards a quorum, no matter which
    side made the call. A response that no correct peer would send is rejected too.
    """

    def __init__(
        self,
        transport: Transport,
        headers: PeerHeaders,
        check_response: Callable[[Any], None],
        fetch_map: Callable[[NodeName, int], Awaitable[None]],
    ) -> None:
        self._transport = transport
        self._headers = headers
        self._check_response = check_response
        self._fetch_map = fetch_map
        """Fetches and adopts a peer's cluster map of at least the given epoch."""
        self.unconfirmed_peers: Collection[NodeName] = ()
        """The peers that are being tried at an address from the configuration file.

        Watch requests have no header, so they must not be sent there: the address may now belong to another
        cluster.
        """

    def post(self, to: NodeName, request: Any, timeout: Seconds, callback: ResponseCallback) -> None:
        """Post a request with its header. `callback` receives an error if the response is invalid."""
        self._transport.post(
            to,
            self._headers.add_header(to, request),
            timeout,
            lambda outcome: callback(self._checked(outcome)),
        )

    def _checked(self, outcome: Any) -> Any:
        if isinstance(outcome, Exception):
            return outcome
        try:
            self._headers.check(outcome)
            self._check_response(outcome)
        except KvnodeError as error:
            return error
        return outcome

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """Send a request with its header, and return the checked response."""
        until = asyncio.get_running_loop().time() + timeout
        response = await self._transport.call(to, self._headers.add_header(to, request), timeout)
        self._headers.check(response)
        self._check_response(response)
        if (
            type(response) is backup_peer_pb2.ReadSnapshotResponse
            and response.message.map_epoch > self._headers.map.epoch
        ):
            # Invariant 58: the read is authorized by rules that are at least as new as the peer's.
            try:
                async with asyncio.timeout_at(until):
                    await self._fetch_map(to, response.message.map_epoch)
            except TimeoutError:
                raise PeerUnreachable(f"timed out fetching the newer cluster map from {to}") from None
        return response

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """Stream a snapshot with a header on each chunk, and check the response's header."""
        with_headers = (self._headers.add_header(to, request) async for request in requests)
        response = await self._transport.install_snapshot(to, with_headers, timeout)
        self._headers.check(response)
        return response

    def open_relay(
        self, to: NodeName, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> RelayStream:
        """Open a relay stream. `peer.relay` adds and checks the headers of its messages."""
        return self._transport.open_relay(to, is_control, on_response, on_end)

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """Open a watch stream, unless the peer's address is unconfirmed."""
        if to in self.unconfirmed_peers:
            raise Unavailable(f"{to} is unreachable at its address in the cluster map")
        return self._transport.watch(to, on_response, on_end)

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """Set the other members and their addresses."""
        self._transport.set_peers(addresses)

    async def close(self) -> None:
        """Close all connections."""
        await self._transport.close()


class PeerEndpoint(Protocol):
    """The receiving side of a transport, implemented by `PeerHandler`."""

    async def handle(self, request: Any) -> Any: ...
    async def install_snapshot(
        self, requests: AsyncIterator[replication_pb2.InstallSnapshotRequest]
    ) -> replication_pb2.InstallSnapshotResponse: ...

    def open_relay(
        self,
        peer: str,
        send: OnRelayResponse,
        end: Callable[[KvnodeError | None], None],
        is_congested: Callable[[int], bool] | None = None,
    ) -> RelayReceiver: ...
