"""A simulated network that implements the peer transport and injects delays, loss, duplicates and partitions.

Messages are serialized, so two nodes never share an object. They may be reordered, unless their link is
`ordered` or their type is in `STREAMED`. `relay_streams` carries the calls that nodes make for clients.

Invariants:
- Every call ends by its timeout, with a response, the handler's error or `PeerUnreachable`.
- A response sent before its node crashed may still arrive. One produced after the crash never does.
- Messages in flight are not delayed by a pause of their sender.

Unless it is marked as refused, `PeerUnreachable` says nothing about the request. It may have been handled
once or twice, or may still be handled.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from kvapi.v1.replication_pb2 import InstallSnapshotRequest, InstallSnapshotResponse
from kvcommon.watch_client import OnEnd, OnResponse
from kvcommon.watch_stream import AsyncWatchStream
from kvnode.errors import KvnodeError
from kvnode.peer.rpcs import deserializer_of, serializer_of
from kvnode.peer.transport import OnRelayEnd, OnRelayResponse, PeerUnreachable, PostsByCall

from .loop import SimulatedLoop
from .named_crash_points import ANSWERED, ARRIVED, HEARD, SENT, PowerCut, name_of_message
from .relay_streams import KEEPALIVE_S, OpenRelay, SimulatedRelayStream
from .trace import Trace

if TYPE_CHECKING:
    from .wire import SimulatedServer

Handler = Callable[[Any], Awaitable[Any]]
SnapshotHandler = Callable[[AsyncIterator[InstallSnapshotRequest]], Awaitable[InstallSnapshotResponse]]
ClientHandler = Callable[[Any, float], Awaitable[Any]]
"""Takes a client's request and its timeout in seconds."""

STREAMED = ("AppendRequest", "HeartbeatRequest")
"""The requests that travel on long-lived streams.

Between two nodes, those of one type arrive in order unless they are lost. Their handlers are not cancelled
when the caller stops waiting.
"""


@dataclass(frozen=True)
class LinkQuality:
    """The behaviour of one direction of a link. Probabilities are per message."""

    latency_s_min: float = 100e-6
    latency_s_mean: float = 400e-6
    """The mean of the exponential latency that is added to the minimum. It causes occasional reordering."""
    spike_probability: float = 0.001
    spike_s_max: float = 0.050
    """The maximum delay of a latency spike, as from a retransmission or a busy switch."""
    loss_probability: float = 0.0
    duplicate_probability: float = 0.0
    """A duplicate invokes the handler a second time. Only the first response counts."""
    reset_probability: float = 0.3
    """The probability that a request to a dead node is refused at once instead of timing out."""
    bandwidth_bytes_per_s: float = float("inf")
    ordered: bool = False
    """True if messages are never reordered, as on a single TCP connection."""

    @classmethod
    def randomized(cls, rng: random.Random) -> LinkQuality:
        """Return a random quality, from good to very bad."""
        bad = rng.random() < 0.5
        return cls(
            latency_s_mean=10 ** rng.uniform(-4, -2),
            spike_probability=10 ** rng.uniform(-4, -1.5),
            spike_s_max=10 ** rng.uniform(-2, 0.3),
            loss_probability=10 ** rng.uniform(-4, -1) if bad else 0.0,
            duplicate_probability=10 ** rng.uniform(-4, -1) if bad else 0.0,
            reset_probability=rng.random(),
            ordered=rng.random() < 0.3,
        )


class _Link:
    """One direction of the link between two nodes."""

    def __init__(self, quality: LinkQuality) -> None:
        self.quality = quality
        self.is_partitioned = False
        self.flapping = 0
        """The id of the active flapping fault, or 0."""
        self.last_arrival = 0.0
        self.last_arrivals: dict[str, float] = {}
        """The last arrival time on each stream."""


@dataclass
class _Node:
    """The network's view of a node: its crash count and its handlers."""

    life: int = 0
    handler: Handler | None = None
    install_snapshot: SnapshotHandler | None = None
    serve_client: ClientHandler | None = None
    open_relay: OpenRelay | None = None
    server: SimulatedServer | None = None
    context: contextvars.Context | None = None
    is_callable: bool = True
    """If False, inbound calls fail while outbound calls still work."""


class _Call:
    """A call in flight. The caller waits for `future`."""

    def __init__(self, number: int, source: str, target: str, source_life: int, deadline: float) -> None:
        self.number = number
        self.source = source
        self.target = target
        self.source_life = source_life
        self.deadline = deadline
        self.future: asyncio.Future[Any] | None = None
        self.handlers: list[asyncio.Task[None]] = []
        self.name = ""
        """The request's name in crash points, or "" if it has none."""
        self.cancels_handlers = True
        """True if the handlers are cancelled when the caller stops waiting, as in a unary gRPC call."""


class Network:
    """All links between all nodes. `faults` and `messages` count events by kind."""

    def __init__(
        self,
        loop: SimulatedLoop,
        rng: random.Random,
        *,
        quality: LinkQuality | None = None,
        trace: Trace | None = None,
    ) -> None:
        """Create the network outside all groups, so that its timers survive a paused or killed node."""
        self.on_crash_point: Callable[[str, str], bool] = lambda node, point: False
        """Called with the node and the crash point that a message reaches. Returns True if the node crashed.
        """
        self.quality = quality or LinkQuality()
        self.faults: Counter[str] = Counter()
        self.messages: Counter[str] = Counter()
        self._loop = loop
        self._rng = rng
        self._trace = trace
        self._context = contextvars.copy_context()
        self._nodes: dict[str, _Node] = {}
        self._links: dict[tuple[str, str], _Link] = {}
        self._calls: dict[int, _Call] = {}
        self.relays: dict[SimulatedRelayStream, None] = {}
        self._call_number = 0
        self._flap_number = 0
        self.addresses: dict[str, str] = {}
        """The "host:port" of each node that has one. Nodes without one are called by name."""

    # ---- Nodes ----

    def register(
        self,
        name: str,
        handler: Handler,
        install_snapshot: SnapshotHandler | None = None,
        serve_client: ClientHandler | None = None,
        server: SimulatedServer | None = None,
        open_relay: OpenRelay | None = None,
    ) -> None:
        """Start delivering messages to a node.

        Call this within the node's group, where the handlers will run.
        """
        node = self._node(name)
        node.handler = handler
        node.install_snapshot = install_snapshot
        node.serve_client = serve_client
        node.open_relay = open_relay
        node.server = server
        node.context = contextvars.copy_context()

    def unregister(self, name: str) -> None:
        """Stop delivering messages to a node. Running handlers still finish and respond."""
        node = self._node(name)
        node.handler = node.install_snapshot = node.serve_client = node.open_relay = node.server = None
        for stream in self.relays_to(name):
            stream.drain()

    def relays_to(self, name: str) -> list[SimulatedRelayStream]:
        """Return the relay streams that a node is serving."""
        return [stream for stream in self.relays if stream.target == name and stream.is_served]

    def endpoint(self, name: str) -> Endpoint:
        """Return a transport for the node's current process."""
        return Endpoint(self, name, self._node(name).life)

    def node_at(self, address: str) -> str:
        """Return the name of the node at "host:port", or a name that no node has."""
        return next((name for name, own in self.addresses.items() if own == address), f"no node at {address}")

    def crash(self, name: str) -> None:
        """Disconnect a crashed node. Its endpoint stops working, and calls to it are reset or time out.

        The caller must also kill the node's group.
        """
        node = self._node(name)
        node.life += 1
        node.handler = node.install_snapshot = node.serve_client = node.open_relay = node.server = None
        node.context = None
        self.faults["crash"] += 1
        for stream in list(self.relays):
            stream.on_crash(name)
        for call in list(self._calls.values()):
            if call.target == name:
                back = self._link(name, call.source)
                if self._rng.random() < back.quality.reset_probability:
                    self._at(
                        self._arrival(back, 0), self._reset, call, "the connection was reset", False, True
                    )
                else:
                    self._later(KEEPALIVE_S, self._reset, call, "the connection is dead", False, True)
            elif call.source == name:
                # The request may still arrive, and the receiver may notice that the caller is gone.
                del self._calls[call.number]
                if call.cancels_handlers and self._rng.random() < 0.5:
                    self._at(self._arrival(self._link(name, call.target), 0), self._cancel_handlers, call)

    # ---- Faults ----

    def set_quality(self, quality: LinkQuality, source: str | None = None, target: str | None = None) -> None:
        """Set the quality of the matching links. With neither end given, this also sets the default."""
        if source is None and target is None:
            self.quality = quality
        for link in self._matching(source, target):
            link.quality = quality

    def slow(self, source: str, target: str, factor: float = 50.0) -> None:
        """Make one direction slower than the network by a factor."""
        latency_s_min = self.quality.latency_s_min * factor
        latency_s_mean = self.quality.latency_s_mean * factor
        link = self._link(source, target)
        link.quality = replace(link.quality, latency_s_min=latency_s_min, latency_s_mean=latency_s_mean)
        self.faults["slow"] += 1

    def cut(self, source: str, target: str) -> None:
        """Cut one direction. Messages are dropped silently, including those in flight."""
        self._link(source, target).is_partitioned = True
        self.faults["cut"] += 1
        self._note("", f"network: cut {source} -> {target}")

    def set_callable(self, name: str, is_callable: bool) -> None:
        """Block or allow calls to a node, like an inbound firewall rule. Its own calls are unaffected."""
        self._node(name).is_callable = is_callable
        self._note("", f"network: {name} {'can' if is_callable else 'cannot'} be called")

    def is_callable(self, name: str) -> bool:
        """Return whether calls to a node are allowed."""
        return self._node(name).is_callable

    def isolate(self, name: str) -> None:
        """Cut a node off from all others in both directions."""
        self.partition([name], [other for other in self._nodes if other != name])

    def partition(self, *sides: Iterable[str]) -> None:
        """Cut all links between nodes on different sides, in both directions."""
        lists = [list(side) for side in sides]
        for here in lists:
            for there in lists:
                if here is not there:
                    for source in here:
                        for target in there:
                            self.cut(source, target)

    def flap(self, source: str, target: str, up_s_mean: float = 1.0, down_s_mean: float = 0.5) -> None:
        """Cut and restore one direction at exponentially distributed intervals, until it is healed."""
        self._flap_number += 1
        link = self._link(source, target)
        link.flapping = self._flap_number
        self._later(
            self._rng.expovariate(1 / up_s_mean), self._flap, link, self._flap_number, up_s_mean, down_s_mean
        )

    def heal(self, source: str | None = None, target: str | None = None) -> None:
        """Restore the matching links and reset them to the network's default quality."""
        for link in self._matching(source, target):
            link.is_partitioned = False
            link.flapping = 0
            link.quality = self.quality
        self._note("", f"network: heal {source or 'all'} -> {target or 'all'}")

    def is_partitioned(self, source: str, target: str) -> bool:
        """Return True if messages in this direction are being dropped."""
        return self._link(source, target).is_partitioned

    def _flap(self, link: _Link, number: int, up_s_mean: float, down_s_mean: float) -> None:
        if link.flapping != number:
            return
        link.is_partitioned = not link.is_partitioned
        self.faults["flap"] += 1
        mean = down_s_mean if link.is_partitioned else up_s_mean
        self._later(self._rng.expovariate(1 / mean), self._flap, link, number, up_s_mean, down_s_mean)

    # ---- Messages ----

    def _later(self, delay: float, callback: Callable[..., None], *args: Any) -> asyncio.TimerHandle:
        return self._loop.call_at_true(self._loop.now + delay, callback, *args, context=self._context)

    def _at(self, when: float, callback: Callable[..., None], *args: Any) -> None:
        # An absolute time avoids rounding, which could reorder two messages of one stream.
        self._loop.call_at_true(when, callback, *args, context=self._context)

    def _node(self, name: str) -> _Node:
        node = self._nodes.get(name)
        if node is None:
            node = self._nodes[name] = _Node()
        return node

    def _link(self, source: str, target: str) -> _Link:
        link = self._links.get((source, target))
        if link is None:
            link = self._links[source, target] = _Link(self.quality)
        return link

    def _matching(self, source: str | None, target: str | None) -> list[_Link]:
        if source is not None and target is not None:
            return [self._link(source, target)]
        return [
            link
            for (a, b), link in self._links.items()
            if (source is None or a == source) and (target is None or b == target)
        ]

    def _note(self, node: str, text: str) -> None:
        if self._trace is not None:
            self._trace.event(node, text)

    def _arrival(self, link: _Link, size: int, stream: str = "") -> float:
        """Return the arrival time of a message sent now. Messages of one stream stay in order."""
        rng = self._rng
        quality = link.quality
        latency = (
            quality.latency_s_min
            + rng.expovariate(1 / quality.latency_s_mean)
            + size / quality.bandwidth_bytes_per_s
        )
        if rng.random() < quality.spike_probability:
            latency += rng.random() * quality.spike_s_max
            self.faults["spike"] += 1
        now = self._loop.now
        arrival = now + latency
        if stream:
            arrival = link.last_arrivals[stream] = max(arrival, link.last_arrivals.get(stream, 0.0))
        if arrival < link.last_arrival:
            if quality.ordered:
                arrival = link.last_arrival
            else:
                self.faults["reorder"] += 1
        link.last_arrival = max(link.last_arrival, arrival)
        return arrival

    def _is_lost(self, link: _Link) -> bool:
        """Return True if a cut drops a message now. This is checked both on sending and on arrival."""
        if link.is_partitioned:
            self.faults["cut message"] += 1
            return True
        return False

    def _send(
        self, source: str, target: str, size: int, deliver: Callable[..., None], *args: Any, stream: str = ""
    ) -> None:
        """Send a message, and call `deliver` when it arrives."""
        self.messages["sent"] += 1
        link = self._link(source, target)
        if not self._is_dropped(link):
            life = self._node(source).life
            self._at(self._arrival(link, size, stream), self._arrive, source, life, link, deliver, args)

    def _watch(
        self, source: str, target: str, names: Sequence[str], deliver: Callable[..., None]
    ) -> Callable[..., None] | None:
        """Let a subclass observe the calls or results in a relay message. A result of None drops it."""
        return deliver

    def _is_dropped(self, link: _Link) -> bool:
        """Return True if a message that is sent now is lost."""
        if self._is_lost(link):
            return True
        if self._rng.random() < link.quality.loss_probability:
            self.faults["loss"] += 1
            return True
        return False

    def _arrive(self, source: str, life: int, link: _Link, deliver: Callable[..., None], args: Any) -> None:
        if self._has_arrived(source, life, link):
            deliver(*args)

    def _has_arrived(self, source: str, life: int, link: _Link) -> bool:
        """Return False if a message that is due now was lost on its way."""
        if self._is_lost(link):
            return False
        if self._node(source).life != life and self._rng.random() < 0.5:
            self.faults["lost with its sender"] += 1
            return False
        self.messages["arrived"] += 1
        return True

    # ---- Calls ----

    async def _call(self, endpoint: Endpoint, target: str, request: Message, timeout: float) -> Message:
        call = self._open(endpoint, target, timeout)
        data = serializer_of(type(request))(request)
        call.name = name_of_message(request)
        self._leave(call)
        stream = type(request).__name__ if type(request).__name__ in STREAMED else ""
        self._send(call.source, target, len(data), self._deliver, call, type(request), data, stream=stream)
        if self._rng.random() < self._link(call.source, target).quality.duplicate_probability:
            self.faults["duplicate"] += 1
            self._send(
                call.source, target, len(data), self._deliver, call, type(request), data, stream=stream
            )
        call.cancels_handlers = not stream
        response: Message = await self._wait(call, endpoint)
        return response

    def _open(self, endpoint: Endpoint, target: str, timeout: float) -> _Call:
        self._call_number += 1
        source = endpoint.name
        call = _Call(self._call_number, source, target, endpoint.life, self._loop.now + timeout)
        if endpoint.closed or self._node(source).life != endpoint.life:
            raise PeerUnreachable(f"{source} has closed its transport")
        call.future = self._loop.create_future()
        self._calls[call.number] = call
        endpoint.calls[call.number] = call
        return call

    def _leave(self, call: _Call) -> None:
        """Reach the crash point just before a request is sent."""
        if self.on_crash_point(call.source, f"{call.name} {SENT}"):
            raise PowerCut

    async def _wait(self, call: _Call, endpoint: Endpoint) -> Any:
        """Wait for the response until the deadline. If the wait fails, try to cancel the remote handler."""
        assert call.future is not None
        timer = self._loop.call_at_true(call.deadline, self._time_out, call)
        try:
            return await call.future
        finally:
            timer.cancel()
            self._calls.pop(call.number, None)
            endpoint.calls.pop(call.number, None)
            if call.cancels_handlers and (call.future.cancelled() or call.future.exception() is not None):
                self._send(call.source, call.target, 0, self._cancel_handlers, call)

    def _time_out(self, call: _Call) -> None:
        self.faults["timeout"] += 1
        self._reset(call, "no answer in time")

    def _reset(self, call: _Call, reason: str, refused: bool = False, lost: bool = False) -> None:
        if call.future is not None and not call.future.done():
            message = f"{call.target} is unreachable from {call.source}: {reason}"
            call.future.set_exception(PeerUnreachable(message, refused, lost))

    def _cancel_handlers(self, call: _Call) -> None:
        for task in call.handlers:
            if not task.done():
                self.faults["handler cancelled"] += 1
                task.cancel()

    def _deliver(self, call: _Call, request_type: type[Message], data: bytes) -> None:
        """Start the handler of a request that has arrived."""
        node = self._node(call.target)
        if node.handler is None or node.context is None or not node.is_callable:
            self._refuse(call)
            return
        if self.on_crash_point(call.target, f"{call.name} {ARRIVED}"):
            return
        coro = self._serve(call, node, node.life, node.handler, deserializer_of(request_type)(data))
        name = f"{call.target}:{request_type.__name__}#{call.number}"
        call.handlers.append(self._loop.create_task(coro, name=name, context=node.context.copy()))

    def _refuse(self, call: _Call) -> None:
        self.faults["no listener"] += 1
        if self._rng.random() < self._link(call.target, call.source).quality.reset_probability:
            self._send(call.target, call.source, 0, self._reset, call, "connection refused", True)
        else:
            self._later(KEEPALIVE_S, self._reset, call, "no connection", False, False)

    async def _serve(self, call: _Call, node: _Node, life: int, handler: Handler, request: Message) -> None:
        """Run a handler in its node's group, and send back the response."""
        try:
            response = await handler(request)
        except KvnodeError as error:
            self._context.run(self._answer_error, call, node, life, error)
            return
        data = serializer_of(type(response))(response)
        if node.life == life and not self.on_crash_point(call.target, f"{call.name} {ANSWERED}"):
            self._context.run(
                self._send, call.target, call.source, len(data), self._finish, call, type(response), data
            )

    def _answer_error(self, call: _Call, node: _Node, life: int, error: KvnodeError) -> None:
        if node.life == life:
            self._send(call.target, call.source, 100, self._finish_error, call, error)

    def _finish(self, call: _Call, response_type: type[Message], data: bytes) -> None:
        """Complete a call with a response that has arrived. Later duplicates are ignored."""
        if self._node(call.source).life == call.source_life and self.on_crash_point(
            call.source, f"{call.name} {HEARD}"
        ):
            return
        if call.future is not None and not call.future.done():
            call.future.set_result(deserializer_of(response_type)(data))

    def _finish_error(self, call: _Call, error: KvnodeError) -> None:
        if call.future is not None and not call.future.done():
            copy = type(error).__new__(type(error), error.message)
            copy.__dict__.update(error.__dict__, metadata=dict(error.metadata))
            call.future.set_exception(copy)

    # ---- Client requests ----

    async def _ask(self, endpoint: Endpoint, target: str, request: Message, timeout: float) -> Message:
        """Make a unary call that is never duplicated, so that a refusal proves that it was not handled."""
        call = self._open(endpoint, target, timeout)
        data = request.SerializeToString()
        call.name = name_of_message(request)
        self._send(
            call.source, target, len(data), self._deliver_from_client, call, type(request), data, timeout
        )
        response: Message = await self._wait(call, endpoint)
        return response

    def _deliver_from_client(
        self, call: _Call, request_type: type[Message], data: bytes, timeout: float
    ) -> None:
        node = self._node(call.target)
        serve_client = node.serve_client
        if serve_client is None or node.context is None or not node.is_callable:
            self._refuse(call)
            return
        if self.on_crash_point(call.target, f"{call.name} {ARRIVED}"):
            return

        async def serve(request: Message) -> Message:
            # As in gRPC, the server counts the timeout from the request's arrival.
            return await serve_client(request, timeout)

        coro = self._serve(call, node, node.life, serve, request_type.FromString(data))
        name = f"{call.target}:{request_type.__name__}#{call.number}"
        call.handlers.append(self._loop.create_task(coro, name=name, context=node.context.copy()))

    # ---- Snapshots ----

    async def _install_snapshot(
        self,
        endpoint: Endpoint,
        target: str,
        requests: AsyncIterable[InstallSnapshotRequest] | Iterable[InstallSnapshotRequest],
        timeout: float,
    ) -> InstallSnapshotResponse:
        """Stream a snapshot's parts in order. A lost part breaks the stream after the keepalive timeout."""
        call = self._open(endpoint, target, timeout)
        call.name = "InstallSnapshot"
        sender = self._loop.create_task(
            self._send_parts(call, requests), name=f"{call.source}:snapshot#{call.number}"
        )
        try:
            response = await self._wait(call, endpoint)
        finally:
            sender.cancel()
        if not isinstance(response, InstallSnapshotResponse):
            raise TypeError(f"{target} answered a snapshot with {type(response).__name__}")
        return response

    async def _send_parts(
        self, call: _Call, requests: AsyncIterable[InstallSnapshotRequest] | Iterable[InstallSnapshotRequest]
    ) -> None:
        parts: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._send(call.source, call.target, 0, self._deliver_stream, call, parts)
        try:
            if isinstance(requests, AsyncIterable):
                async for request in requests:
                    await self._send_part(call, parts, request.SerializeToString())
            else:
                for request in requests:
                    await self._send_part(call, parts, request.SerializeToString())
            await self._send_part(call, parts, None)
            # A lost response also breaks the connection.
            self._later(KEEPALIVE_S, self._reset, call, "the connection is dead", False, True)
        except Exception as error:
            if call.future is not None and not call.future.done():
                call.future.set_exception(error)

    async def _send_part(self, call: _Call, parts: asyncio.Queue[bytes | None], data: bytes | None) -> None:
        """Send a part and wait until it is delivered, which models flow control."""
        self._leave(call)
        delivered = self._loop.create_future()
        self._send(
            call.source, call.target, len(data or b""), self._deliver_part, call, parts, data, delivered
        )
        timer = self._later(KEEPALIVE_S, self._reset, call, "the connection is dead", False, True)
        await delivered
        timer.cancel()

    def _deliver_part(
        self,
        call: _Call,
        parts: asyncio.Queue[bytes | None],
        data: bytes | None,
        delivered: asyncio.Future[None],
    ) -> None:
        if self.on_crash_point(call.target, f"{call.name} {ARRIVED}"):
            return
        parts.put_nowait(data)
        if not delivered.done():
            delivered.set_result(None)

    def _deliver_stream(self, call: _Call, parts: asyncio.Queue[bytes | None]) -> None:
        node = self._node(call.target)
        if node.install_snapshot is None or node.context is None or not node.is_callable:
            self._refuse(call)
            return

        async def received() -> AsyncIterator[InstallSnapshotRequest]:
            while (data := await parts.get()) is not None:
                yield InstallSnapshotRequest.FromString(data)

        install_snapshot = node.install_snapshot

        async def install(_: Message) -> Message:
            return await install_snapshot(received())

        coro = self._serve(call, node, node.life, install, InstallSnapshotRequest())
        name = f"{call.target}:InstallSnapshot#{call.number}"
        call.handlers.append(self._loop.create_task(coro, name=name, context=node.context.copy()))
        self._loop.call_at_true(call.deadline, self._cancel_handlers, call, context=self._context)


class Endpoint(PostsByCall):
    """A node's simulated `kvnode.peer.transport.Transport`."""

    def __init__(self, network: Network, name: str, life: int) -> None:
        super().__init__()
        self.name = name
        self.life = life
        self.closed = False
        self.calls: dict[int, _Call] = {}
        self._network = network
        self._addresses: Mapping[str, str] = {}
        self._relays: dict[tuple[str, bool], SimulatedRelayStream] = {}
        """The latest relay stream on each connection."""

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Call these peers by address from now on, and end the streams to those that have moved or left."""
        for (to, is_control), stream in list(self._relays.items()):
            if addresses.get(to) != self._addresses.get(to):
                del self._relays[to, is_control]
                stream.fail("the connection was closed")
        self._addresses = dict(addresses)

    def _target(self, to: str) -> str:
        by_address = to in self._addresses and to in self._network.addresses
        return self._network.node_at(self._addresses[to]) if by_address else to

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        """Send a request and return its response.

        Raises:
            PeerUnreachable: No response arrived within `timeout` seconds.
            KvnodeError: The handler raised it.
        """
        return await self._network._call(self, self._target(to), request, timeout)

    async def install_snapshot(
        self,
        to: str,
        requests: AsyncIterable[InstallSnapshotRequest] | Iterable[InstallSnapshotRequest],
        timeout: float,
    ) -> InstallSnapshotResponse:
        """Stream a snapshot. Raise PeerUnreachable if it does not complete within `timeout` seconds."""
        return await self._network._install_snapshot(self, self._target(to), requests, timeout)

    async def ask(self, to: str, request: Any, timeout: float) -> Any:
        """Send a `KV` request as a client. Raise PeerUnreachable or the KvnodeError of the node."""
        return await self._network._ask(self, self._target(to), request, timeout)

    def open_relay(
        self, to: str, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> SimulatedRelayStream:
        """Open a relay stream. Raise PeerUnreachable if the transport is closed."""
        if self.closed:
            raise PeerUnreachable(f"{self.name} has closed its transport")
        target = self._target(to)
        context = contextvars.copy_context()
        stream = SimulatedRelayStream(self._network, self, target, on_response, on_end, context)
        self._relays[to, is_control] = stream
        return stream

    def watch(self, to: str, on_response: OnResponse, on_end: OnEnd) -> AsyncWatchStream:
        """Open a `KV.Watch` call."""
        from .wire import SimulatedChannel

        channel = SimulatedChannel(self._network, self, self._target(to), f"{to}:1")
        return AsyncWatchStream(channel, f"{to}:1", on_response, on_end)

    async def close(self) -> None:
        """Fail the calls in flight and reject new ones."""
        self.closed = True
        for call in list(self.calls.values()):
            self._network._reset(call, "the transport was closed")
        for stream in self._relays.values():
            stream.fail("the transport was closed")
