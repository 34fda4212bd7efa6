"""The relay streams of the simulated network, on which the nodes' real `Relay` and `RelaySession` run.

- The messages of one direction arrive in order. Different streams overtake each other.
- A lost message either leaves a gap, as with injected faults, or breaks its stream, as on a dead connection.
- A stream belongs to one process on each side. It ends with OK only if every response has arrived.
- Read indexes and the calls of two-phase commit are duplicated at random (invariant 9). A duplicate travels
  on its own stream, so it may arrive before or long after its original. Forwarded requests are never
  duplicated.
- Each call reaches the crash points of its method.
"""

from __future__ import annotations

import contextvars
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from kvnode.codec.messages import RelayCall, RelayRequest, RelayResponse, RelayResult
from kvnode.errors import KvnodeError
from kvnode.grpc_status import from_operation_error, to_operation_error
from kvnode.peer.transport import OnRelayEnd, OnRelayResponse, PeerUnreachable, RelayReceiver

from .named_crash_points import ANSWERED, ARRIVED, HEARD, SENT, PowerCut, name_of_relayed

if TYPE_CHECKING:
    from .network import Endpoint, Network

OpenRelay = Callable[[str, OnRelayResponse, Callable[[KvnodeError | None], None]], RelayReceiver]

KEEPALIVE_S = 15.0
"""The time after which a silent connection is closed, as `grpc_transport` configures it."""
GAP_PROBABILITY = 0.5
"""The probability that a stream continues after a lost message."""
BROKEN_NOTICED_S_MAX = 2.0
"""A node replaces a broken connection this soon, because its heartbeats or appends time out."""


def ended_by(response: RelayResponse) -> list[RelayResult]:
    """Return the results of a message, and an empty one for a call whose last part it carries."""
    part = response.part
    is_last = part is not None and part.offset + len(part.data) == part.size_bytes
    return response.results + ([RelayResult(id=part.id)] if part is not None and is_last else [])


class _Inbox:
    """Runs callbacks in a node's process, in order even if the loop shuffles its ready callbacks."""

    def __init__(self, network: Network, context: contextvars.Context) -> None:
        self._network = network
        self._context = context
        self._waiting: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()

    def put(self, callback: Callable[..., None], *args: Any) -> None:
        self._waiting.append((callback, args))
        self._network._loop.call_soon(self._run_next, context=self._context)

    def _run_next(self) -> None:
        callback, args = self._waiting.popleft()
        callback(*args)


class _Direction:
    """The messages that are in flight in one direction of a stream."""

    def __init__(self, network: Network, source: str, target: str, on_loss: Callable[[], None]) -> None:
        self._network = network
        self._source = source
        self._target = target
        self._link = network._link(source, target)
        self._on_loss = on_loss
        self._in_flight: deque[tuple[int, Callable[..., None], tuple[Any, ...]]] = deque()
        self._last_arrival = 0.0
        self.is_broken = False
        self.has_gap = False

    def send(self, size: int, deliver: Callable[..., None], *args: Any, carries: Sequence[str] = ()) -> None:
        """Send a message. `carries` names its requests or results, such as "PrepareRequest"."""
        network = self._network
        network.messages["sent"] += 1
        if self.is_broken:
            return
        life = network._node(self._source).life
        watched = network._watch(self._source, self._target, carries, deliver)
        if watched is None:
            self.has_gap = True
            return
        if network._is_dropped(self._link):
            self._lose()
            return
        self._in_flight.append((life, watched, args))
        self._last_arrival = max(self._last_arrival, network._arrival(self._link, size))
        network._at(self._last_arrival, self._arrive)

    def _arrive(self) -> None:
        life, deliver, args = self._in_flight.popleft()
        if self.is_broken:
            return
        if self._network._has_arrived(self._source, life, self._link):
            deliver(*args)
        else:
            self._lose()

    def _lose(self) -> None:
        self.has_gap = True
        self._on_loss()


class SimulatedRelayStream:
    """Both sides of one stream. The caller uses it as a `RelayStream`."""

    def __init__(
        self,
        network: Network,
        endpoint: Endpoint,
        target: str,
        on_response: OnRelayResponse,
        on_end: OnRelayEnd,
        context: contextvars.Context,
    ) -> None:
        """Open the stream. The callbacks run in `context`, which belongs to the caller's process."""
        self.source = endpoint.name
        self.target = target
        self.is_retired = False
        self._network = network
        self._endpoint = endpoint
        self._on_response = on_response
        self._on_end = on_end
        self._context = context
        self._requests = _Direction(network, self.source, target, self._on_loss)
        self._responses = _Direction(network, target, self.source, self._on_loss)
        self._names: dict[int, str] = {}
        """The name in crash points of each call that the caller waits for."""
        self._caller = _Inbox(network, context)
        self._is_closed = False
        self._server: _Inbox | None = None
        self._server_life = -1
        self._receiver: RelayReceiver | None = None
        self._served: dict[int, str] = {}
        """The name of each call that has arrived and has no result yet."""
        self.is_served = False
        """True while the server has the stream open."""
        network.relays[self] = None

    @property
    def calls_served(self) -> int:
        """The number of calls that the server has received, and has neither answered nor seen cancelled."""
        return len(self._served)

    # ---- The caller's side ----

    def send(self, request: RelayRequest) -> None:
        """Send a message. Raise `PowerCut` if the caller crashes at one of its calls."""
        network = self._network
        if self._is_closed or network._node(self.source).life != self._endpoint.life:
            return
        for number in request.cancelled:
            self._names.pop(number, None)
        for call in request.calls:
            name = self._names[call.id] = name_of_relayed(call)
            if network.on_crash_point(self.source, f"{name} {SENT}"):
                raise PowerCut
        self._transmit(request)
        probability = network._link(self.source, self.target).quality.duplicate_probability
        if probability:
            for call in request.calls:
                if not call.hops and network._rng.random() < probability:
                    self._duplicate(request, call)
            if not self.is_retired and network._rng.random() < probability / 10:
                network.faults["relay stream retired"] += 1
                self.is_retired = True

    def _transmit(self, request: RelayRequest) -> None:
        data = request.encode()
        self._requests.send(
            len(data), self._deliver, data, carries=[f"{c.method}Request" for c in request.calls]
        )

    def _duplicate(self, request: RelayRequest, call: RelayCall) -> None:
        """Send a call again on a stream of its own. Only the first result counts."""
        self._network.faults["duplicate"] += 1
        self._network.faults["relayed duplicate"] += 1

        def on_response(response: RelayResponse) -> None:
            if response.results:
                copy.close()
                self._receive(response)

        copy = SimulatedRelayStream(
            self._network, self._endpoint, self.target, on_response, lambda _: None, self._context
        )
        copy._transmit(RelayRequest(message=request.message, calls=[call], access_epoch=request.access_epoch))
        self._network._later(call.timeout_us / 1e6, copy.close)

    def close(self) -> None:
        """Cancel the stream. The server learns of it from a message, or else from its keepalive."""
        if not self._is_closed:
            self._is_closed = True
            self._requests.send(0, self._close_server)
            self._network._later(KEEPALIVE_S, self._close_server)

    def _receive(self, response: RelayResponse) -> None:
        if self._is_closed:
            return
        for result in ended_by(response):
            name = self._names.pop(result.id, "")
            if name and result.error is None and self._network.on_crash_point(self.source, f"{name} {HEARD}"):
                return
        self._on_response(response)

    def _end(self, error: Exception | None) -> None:
        if not self._is_closed:
            self.close()
            self._on_end(error)

    def fail(self, reason: str, refused: bool = False) -> None:
        """End the caller's side with `PeerUnreachable`."""
        message = f"{self.target} is unreachable from {self.source}: {reason}"
        self._caller.put(self._end, PeerUnreachable(message, refused, not refused))

    # ---- Faults ----

    def _on_loss(self) -> None:
        network = self._network
        if network._rng.random() >= GAP_PROBABILITY:
            network.faults["relay stream broken"] += 1
            self._requests.is_broken = self._responses.is_broken = True
            network._later(network._rng.uniform(0, BROKEN_NOTICED_S_MAX), self.fail, "the stream broke")
            network._later(network._rng.uniform(0, BROKEN_NOTICED_S_MAX), self._close_server)

    def on_crash(self, name: str) -> None:
        """Let the surviving side notice that a node has crashed, at once or after its keepalive timeout."""
        network = self._network
        if name == self.source:
            self._is_closed = True
            if network._rng.random() < 0.5:
                self._requests.send(0, self._close_server)
            network._later(KEEPALIVE_S, self._close_server)
        elif name == self.target and self.is_served:
            self.is_served = False
            self._reset(
                "the connection was reset", network._link(name, self.source).quality.reset_probability
            )

    def _reset(self, reason: str, probability: float, refused: bool = False) -> None:
        if self._network._rng.random() < probability:
            self._responses.send(0, self.fail, reason, refused)
        self._network._later(KEEPALIVE_S, self.fail, "the connection is dead")

    # ---- The server's side ----

    def _deliver(self, data: bytes) -> None:
        network = self._network
        node = network._node(self.target)
        reset_probability = network._link(self.target, self.source).quality.reset_probability
        if self._server is None:
            if node.open_relay is None or node.context is None or not node.is_callable:
                network.faults["no listener"] += 1
                self._reset("connection refused", reset_probability, refused=True)
                return
            self._server = _Inbox(network, node.context.copy())
            self._server_life = node.life
            self.is_served = True
            network.relays[self] = None
            self._server.put(self._open, node.open_relay)
        elif node.life != self._server_life:
            self._reset("the connection was reset", 1.0 if node.context else reset_probability)
        elif not node.is_callable:
            self._close_server()
        if self.is_served:
            self._server.put(self._on_request, RelayRequest.decode(data))
        elif node.life == self._server_life:
            # The caller has missed the end of the stream, or the firewall has just closed it.
            self._reset("the stream was reset", 1.0 if node.is_callable else reset_probability)

    def _open(self, open_relay: OpenRelay) -> None:
        self._receiver = open_relay(f"ipv4:127.0.0.1:{self.source}", self._respond, self._finish)

    def _on_request(self, request: RelayRequest) -> None:
        assert self._receiver is not None
        for number in request.cancelled:
            if self._served.pop(number, None) is not None:
                self._network.faults["handler cancelled"] += 1
        for call in request.calls:
            name = self._served[call.id] = name_of_relayed(call)
            if self._network.on_crash_point(self.target, f"{name} {ARRIVED}"):
                return
        self._receiver.on_request(request)

    def _respond(self, response: RelayResponse) -> None:
        if not self.is_served:
            return
        carries = []
        for result in ended_by(response):
            name = self._served.pop(result.id, "")
            if (
                name
                and result.error is None
                and self._network.on_crash_point(self.target, f"{name} {ANSWERED}")
            ):
                return
            carries.append(
                name.removeprefix("forwarded ") + ("Response" if result.error is None else "Error")
            )
        data = response.encode()
        self._responses.send(
            len(data), self._caller.put, self._receive, RelayResponse.decode(data), carries=carries
        )

    def _finish(self, error: KvnodeError | None) -> None:
        if self.is_served:
            self.is_served = False
            self._responses.send(
                0, self._on_status, error and from_operation_error(to_operation_error(error))
            )
            self._network._later(KEEPALIVE_S, self.fail, "the connection is dead")

    def _on_status(self, error: KvnodeError | None) -> None:
        if error is None and self._responses.has_gap:
            # An end with OK would claim that the calls without a result were never started.
            self.fail("a response was lost")
        else:
            self._caller.put(self._end, error)

    def drain(self) -> None:
        """End the stream with OK once its running calls have their results."""
        if self.is_served and self._server is not None:
            self._server.put(self._drain_receiver)

    def _drain_receiver(self) -> None:
        assert self._receiver is not None
        self._receiver.drain()

    def abort(self) -> None:
        """Cancel the running calls and reset the stream, because the server's grace period is over."""
        if self.is_served:
            self._close_server()
            self._reset("the server has stopped", 1.0)

    def _close_server(self) -> None:
        if self.is_served and self._server is not None:
            self.is_served = False
            self._server.put(self._close_receiver)
        if self._is_closed:
            self._network.relays.pop(self, None)

    def _close_receiver(self) -> None:
        assert self._receiver is not None
        self._receiver.close()
