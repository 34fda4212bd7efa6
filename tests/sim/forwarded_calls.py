"""Applies the checks of clients' requests to the requests that a node receives from its peers."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from kvnode.codec.messages import RelayRequest, RelayResponse
from kvnode.errors import KvnodeError
from kvnode.peer.transport import OnRelayResponse, RelayReceiver
from tests.support.messages import method_name, parse_kv_request, parse_kv_response

from .relay_streams import ended_by

if TYPE_CHECKING:
    from .machine import SimNode

End = Callable[[KvnodeError | None], None]


class _Forwarded(NamedTuple):
    """A forwarded request that has no result yet."""

    request: Any
    timeout: float
    deadline: float
    busy_s: float
    check: Callable[[Any], None]


class CheckedReceiver:
    """A `RelayReceiver` that checks the response to each forwarded request, and when it is sent."""

    def __init__(
        self,
        sim: SimNode,
        open_relay: Callable[[OnRelayResponse, End], RelayReceiver],
        send: OnRelayResponse,
        end: End,
    ) -> None:
        self._sim = sim
        self._life = sim.life
        self._send = send
        self._calls: dict[int, _Forwarded] = {}
        self._parts: dict[int, bytes] = {}
        self._receiver = open_relay(self._check_and_send, end)

    def on_request(self, request: RelayRequest) -> None:
        """Note the arrival of the forwarded requests, and pass the message on."""
        for number in request.cancelled:
            self._end_call(number)
        for call in request.calls:
            if call.hops and call.method not in ("Keyspace", "KeepAlive"):
                forwarded = parse_kv_request(call.method, call.request)
                timeout = call.timeout_us / 1e6
                deadline = self._sim.world.loop.time() + timeout
                busy_s = self._sim.processor.busy_s
                check = self._sim.watch_request(forwarded)
                self._calls[call.id] = _Forwarded(forwarded, timeout, deadline, busy_s, check)
        self._receiver.on_request(request)

    def drain(self) -> None:
        """Drain the stream."""
        self._receiver.drain()

    def close(self) -> None:
        """Cancel the running calls, none of which may be overdue."""
        for number in list(self._calls):
            self._end_call(number)
        self._receiver.close()

    def _check_and_send(self, response: RelayResponse) -> None:
        if response.part is not None:
            self._parts[response.part.id] = self._parts.get(response.part.id, b"") + response.part.data
        for result in ended_by(response):
            data = result.response or self._parts.get(result.id, b"")
            call = self._end_call(result.id)
            if call is not None and result.error is None:
                call.check(parse_kv_response(method_name(call.request), data))
        self._send(response)

    def _end_call(self, number: int) -> _Forwarded | None:
        sim = self._sim
        self._parts.pop(number, None)
        call = self._calls.pop(number, None)
        if call is None or sim.life != self._life or not sim.up:
            return None
        now = sim.world.loop.time()
        deadline = call.deadline + sim.processor.busy_s - call.busy_s  # A busy node's timers fire late.
        sim.world.checker.bounds.check_response_time(sim, now, deadline, call.timeout, call.request)
        return call
