"""A real `Relay` on node "a" and real `RelaySession`s on its peers, joined by streams in memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from kvnode import cluster_version
from kvnode.codec.messages import RelayRequest, RelayResponse
from kvnode.errors import KvnodeError
from kvnode.memory_budget import MemoryBudget
from kvnode.peer.header import PeerHeaders
from kvnode.peer.relay import PeerCall, Relay
from kvnode.peer.relay_server import Handler, RelayedCall, RelaySession
from kvnode.peer.transport import OnRelayEnd, OnRelayResponse, PeerUnreachable, RelayReceiver
from kvnode.protocol.placement.cluster_map import InitialMember, initial_map, successor
from kvnode.runtime.deadlines import Deadlines
from kvnode.runtime.incarnations import Incarnation, IncarnationTracker

NAMES = ("a", "b", "c")
METHODS = ("Put", "Get", "Prepare", "Collect", "ReadIndex", "TransactionStatus", "Renew")


def make_headers(me: str) -> PeerHeaders:
    """Return the headers of a member of a cluster whose members all know each other's incarnation."""
    members = {name: InitialMember(f"{name}:1", f"uid-{name}") for name in NAMES}
    known = IncarnationTracker({f"uid-{name}": Incarnation(1, 1) for name in NAMES}, lambda: None)
    cluster_map = initial_map(members, 1, 3, 7, cluster_version.MAX_SUPPORTED)
    return PeerHeaders(me, "c1", f"uid-{me}", 1, cluster_map, lambda: 1, bool, known, lambda *_: None)


async def settle() -> None:
    """Let all messages in flight arrive, without letting time pass."""
    for _ in range(20):
        await asyncio.sleep(0)


class Peer:
    """The serving side of a node. Its calls stay open until the test ends them.

    Attributes:
        started: The serialized request of every call that has started, in order.
        calls: The latest call for each serialized request.
        cancelled: The serialized requests of the calls that were cancelled.
    """

    def __init__(self, name: str) -> None:
        self.headers = make_headers(name)
        self.handlers: dict[str, Handler] = dict.fromkeys(METHODS, self._start)
        self.started: list[bytes] = []
        self.calls: dict[bytes, RelayedCall] = {}
        self.cancelled: list[bytes] = []

    def _start(self, call: RelayedCall, request: bytes) -> None:
        self.started.append(request)
        self.calls[request] = call
        call.on_cancel = lambda: self.cancelled.append(request)

    def open_relay(
        self,
        peer: str,
        send: OnRelayResponse,
        end: Callable[[KvnodeError | None], None],
        is_congested: Callable[[], bool] | None = None,
    ) -> RelayReceiver:
        """Begin to serve a stream."""
        return RelaySession(
            self.handlers, self.headers, asyncio.get_running_loop(), peer, send, end, is_congested
        )

    def advance_map(self, changes_access: bool = False) -> None:
        """Adopt a newer cluster map than the other nodes have."""
        newer = successor(self.headers.map)
        if changes_access:
            newer.access.epoch = newer.epoch
        self.headers.apply_cluster_map(newer)


class MemoryStream:
    """A `RelayStream` that encodes each message and delivers it in the next loop iteration."""

    def __init__(
        self, peer: Peer, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> None:
        self.is_control = is_control
        self.is_retired = False
        self.is_closed = False
        self.requests: list[RelayRequest] = []
        self.responses: list[RelayResponse] = []
        self._loop = asyncio.get_running_loop()
        self._on_response = on_response
        self._on_end = on_end
        self._unread: list[RelayRequest] | None = None
        self.receiver = peer.open_relay("ipv4:127.0.0.1:1", self._respond, self.end)

    def send(self, request: RelayRequest) -> None:
        """Send a message to the peer."""
        self.requests.append(RelayRequest.decode(request.encode()))
        if self._unread is None:
            self._loop.call_soon(self.receiver.on_request, self.requests[-1])
        else:
            self._unread.append(self.requests[-1])

    def close(self) -> None:
        """Cancel the stream."""
        self.is_closed = True
        self._loop.call_soon(self.receiver.close)

    def pause(self) -> None:
        """Make the peer stop reading."""
        self._unread = []

    def resume(self) -> None:
        """Make the peer read again."""
        for request in self._unread or ():
            self._loop.call_soon(self.receiver.on_request, request)
        self._unread = None

    def end(self, error: Exception | None) -> None:
        """End the stream with an error, or with OK."""
        self._loop.call_soon(self._deliver, self._on_end, error)

    def _respond(self, response: RelayResponse) -> None:
        self.responses.append(RelayResponse.decode(response.encode()))
        self._loop.call_soon(self._deliver, self._on_response, self.responses[-1])

    def _deliver(self, callback: Callable[[Any], None], message: object) -> None:
        if not self.is_closed:
            callback(message)


class MemoryTransport:
    """The part of a `Transport` that opens relay streams, to the peers "b" and "c"."""

    def __init__(self) -> None:
        self.peers = {name: Peer(name) for name in NAMES[1:]}
        self.streams: list[MemoryStream] = []
        self.opens_paused = False

    def open_relay(
        self, to: str, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> MemoryStream:
        """Open a stream to a peer."""
        if to not in self.peers:
            raise PeerUnreachable(f"{to} is not a member", refused=True)
        stream = MemoryStream(self.peers[to], is_control, on_response, on_end)
        if self.opens_paused:
            stream.pause()
        self.streams.append(stream)
        return stream


class Caller:
    """The relay of node "a" on a transport.

    Attributes:
        outcomes: The outcome of each call of `call` that has ended, by its serialized request.
        fetches: The peer, the epoch and a future for each fetch of a cluster map. The test ends the future.
    """

    def __init__(self, transport: Any) -> None:
        self.loop = asyncio.get_running_loop()
        self.headers = make_headers("a")
        self.deadlines = Deadlines(self.loop)
        self.relay = Relay(
            transport, self.headers, self.deadlines, self.loop, self._fetch_map, MemoryBudget()
        )
        self.outcomes: dict[bytes, Any] = {}
        self.fetches: list[tuple[str, int, asyncio.Future[None]]] = []

    async def _fetch_map(self, peer: str, epoch: int) -> None:
        self.fetches.append((peer, epoch, self.loop.create_future()))
        await self.fetches[-1][2]

    def call(self, request: bytes, method: str = "Put", to: str = "b", timeout: float = 60.0) -> PeerCall:
        """Start a call. The request must be unique."""

        def record(outcome: Any) -> None:
            assert request not in self.outcomes, "a callback ran twice"
            self.outcomes[request] = outcome

        call = self.relay.call(to, method, request, self.loop.time() + timeout, record)
        assert request not in self.outcomes, "a callback ran before `Relay.call` returned"
        return call

    def is_refused(self, request: bytes) -> bool:
        """Assert that a call has failed with `PeerUnreachable`, and return True if that is definite."""
        outcome = self.outcomes[request]
        assert isinstance(outcome, PeerUnreachable)
        return outcome.refused


class RelayPair(Caller):
    """A caller with its peers. `peer` is node "b"."""

    def __init__(self, wrap: Callable[[Any], Any] = lambda transport: transport) -> None:
        self.transport = MemoryTransport()
        super().__init__(wrap(self.transport))
        self.peer = self.transport.peers["b"]
        self.streams = self.transport.streams

    async def start(self, *requests: bytes, method: str = "Put") -> None:
        """Start calls to "b", and let their messages arrive."""
        for request in requests:
            self.call(request, method)
        await settle()
