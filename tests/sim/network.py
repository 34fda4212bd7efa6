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
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from kvapi.v1.replication_pb2 import InstallSnapshotRequest, InstallSnapshotResponse
from kvnode.errors import KvnodeError
from kvnode.peer.rpcs import deserializer_of, serializer_of
from kvnode.peer.transport import PeerUnreachable, ResponseCallback

from .endpoint import Endpoint as Endpoint
from .endpoint import received_parts, serve
from .loop import SimulatedLoop
from .named_crash_points import ANSWERED, ARRIVED, HEARD, SENT, PowerCut, name_of_message
from .relay_streams import KEEPALIVE_S, OpenRelay, SimulatedRelayStream
from .scheduler import Handle, exponential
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

_serializer_of: Final[Any] = cache(serializer_of)
_deserializer_of: Final[Any] = cache(deserializer_of)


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
        self._scheduler = loop.scheduler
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
        for name, own in self.addresses.items():
            if own == address:
                return name
        return f"no node at {address}"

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

    def _later(self, delay: float, callback: Callable[..., None], *args: Any) -> Handle:
        return self._scheduler.add_timer(self._scheduler.now + delay, Handle(callback, args, self._context))

    def _at(self, when: float, callback: Callable[..., None], *args: Any) -> None:
        # An absolute time avoids rounding, which could reorder two messages of one stream.
        self._scheduler.add_timer(when, Handle(callback, args, self._context))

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
            + exponential(rng, quality.latency_s_mean)
            + size / quality.bandwidth_bytes_per_s
        )
        if rng.random() < quality.spike_probability:
            latency += rng.random() * quality.spike_s_max
            self.faults["spike"] += 1
        now = self._scheduler.now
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
            handle = Handle(self._arrive, (source, life, link, deliver, args), self._context)
            self._scheduler.add_timer(self._arrival(link, size, stream), handle)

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

    def _call(self, endpoint: Endpoint, target: str, request: Any, timeout: float) -> _Call:
        """Send a peer's request."""
        call = self._open(endpoint, target, timeout)
        data = _serializer_of(type(request))(request)
        call.name = name_of_message(request)
        self._leave(call)
        kind = type(request).__name__
        stream = kind if kind in STREAMED else ""
        self._send(call.source, target, len(data), self._deliver, call, type(request), data, stream=stream)
        if self._rng.random() < self._link(call.source, target).quality.duplicate_probability:
            self.faults["duplicate"] += 1
            self._send(
                call.source, target, len(data), self._deliver, call, type(request), data, stream=stream
            )
        call.cancels_handlers = not stream
        return call

    def _open(self, endpoint: Endpoint, target: str, timeout: float) -> _Call:
        self._call_number += 1
        source = endpoint.name
        call = _Call(self._call_number, source, target, endpoint.life, self._scheduler.now + timeout)
        if endpoint.closed or self._node(source).life != endpoint.life:
            raise PeerUnreachable(f"{source} has closed its transport")
        call.future = self._scheduler.create_future()
        self._calls[call.number] = call
        endpoint.calls[call.number] = call
        return call

    def _leave(self, call: _Call) -> None:
        """Reach the crash point just before a request is sent."""
        if self.on_crash_point(call.source, f"{call.name} {SENT}"):
            raise PowerCut

    def _set_deadline(self, call: _Call) -> Handle:
        return self._scheduler.add_timer(call.deadline, Handle(self._time_out, (call,), None))

    def _close(self, call: _Call, endpoint: Endpoint, timer: Handle) -> None:
        """Forget a call. If it has failed, try to cancel the remote handler."""
        assert call.future is not None
        timer.cancel()
        self._calls.pop(call.number, None)
        endpoint.calls.pop(call.number, None)
        if call.cancels_handlers and (call.future.cancelled() or call.future.exception() is not None):
            self._send(call.source, call.target, 0, self._cancel_handlers, call)

    def _post(
        self, endpoint: Endpoint, to: str, request: Any, timeout: float, callback: ResponseCallback
    ) -> None:
        """Make a call without a task, because most of a run's messages are posted.

        It takes a task's number and the same steps of the loop as `PostsByCall`, on which saved seeds depend.
        """
        self._scheduler.call_soon(self._start_post, endpoint, to, request, timeout, callback)
        self._scheduler.skip_task_number()

    def _start_post(
        self, endpoint: Endpoint, to: str, request: Any, timeout: float, callback: ResponseCallback
    ) -> None:
        try:
            call = self._call(endpoint, endpoint._target(to), request, timeout)
        except PowerCut:
            self._scheduler.add_empty_step()
        except Exception as error:
            self._end_post(callback, error)
        else:
            assert call.future is not None
            timer = self._set_deadline(call)
            call.future.add_done_callback(partial(self._on_post_done, call, endpoint, timer, callback))

    def _on_post_done(
        self,
        call: _Call,
        endpoint: Endpoint,
        timer: Handle,
        callback: ResponseCallback,
        future: asyncio.Future[Any],
    ) -> None:
        self._close(call, endpoint, timer)
        self._end_post(callback, future.exception() or future.result())

    def _end_post(self, callback: ResponseCallback, outcome: object) -> None:
        try:
            callback(outcome)
        finally:
            self._scheduler.add_empty_step()

    def _time_out(self, call: _Call) -> None:
        self.faults["timeout"] += 1
        self._reset(call, "no answer in time")

    def _reset(self, call: _Call, reason: str, refused: bool = False, lost: bool = False) -> None:
        if call.future is not None and not call.future.done():
            message = f"{call.target} is unreachable from {call.source}: {reason}"
            call.future.set_exception(PeerUnreachable(message, refused, lost))
            call.future.exception()  # The caller's process may die before it retrieves the error.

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
        coro = serve(self, call, node, node.life, node.handler, _deserializer_of(request_type)(data))
        name = f"{call.target}:{request_type.__name__}#{call.number}"
        call.handlers.append(self._scheduler.create_task(coro, name=name, context=node.context.copy()))

    def _refuse(self, call: _Call) -> None:
        self.faults["no listener"] += 1
        if self._rng.random() < self._link(call.target, call.source).quality.reset_probability:
            self._send(call.target, call.source, 0, self._reset, call, "connection refused", True)
        else:
            self._later(KEEPALIVE_S, self._reset, call, "no connection", False, False)

    def _answer(self, call: _Call, node: _Node, life: int, response: Any) -> None:
        data = _serializer_of(type(response))(response)
        if node.life == life and not self.on_crash_point(call.target, f"{call.name} {ANSWERED}"):
            self._send(call.target, call.source, len(data), self._finish, call, type(response), data)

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
            call.future.set_result(_deserializer_of(response_type)(data))

    def _finish_error(self, call: _Call, error: KvnodeError) -> None:
        if call.future is not None and not call.future.done():
            copy = type(error).__new__(type(error), error.message)
            copy.__dict__.update(error.__dict__, metadata=dict(error.metadata))
            call.future.set_exception(copy)
            call.future.exception()  # The caller's process may die before it retrieves the error.

    # ---- Client requests ----

    def _ask(self, endpoint: Endpoint, target: str, request: Message, timeout: float) -> _Call:
        """Make a unary call that is never duplicated, so that a refusal proves that it was not handled."""
        call = self._open(endpoint, target, timeout)
        data = request.SerializeToString()
        call.name = name_of_message(request)
        self._send(
            call.source, target, len(data), self._deliver_from_client, call, type(request), data, timeout
        )
        return call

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
        # As in gRPC, the server counts the timeout from the request's arrival.
        coro = serve(self, call, node, node.life, serve_client, request_type.FromString(data), timeout)
        name = f"{call.target}:{request_type.__name__}#{call.number}"
        call.handlers.append(self._scheduler.create_task(coro, name=name, context=node.context.copy()))

    # ---- Snapshots ----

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
        coro = serve(self, call, node, node.life, node.install_snapshot, received_parts(parts))
        name = f"{call.target}:InstallSnapshot#{call.number}"
        call.handlers.append(self._scheduler.create_task(coro, name=name, context=node.context.copy()))
        self._scheduler.call_at_true(call.deadline, self._cancel_handlers, call, context=self._context)
