"""The handlers of the calls that peers make through `Relay`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from google.protobuf.message import DecodeError

from kvnode import limits
from kvnode.api import methods
from kvnode.api.kv_service import KvService
from kvnode.codec.messages import ReadIndexRequest, ResolveRequest
from kvnode.codec.protobuf import Message
from kvnode.errors import InvalidRequest, KvnodeError
from kvnode.peer.relay_server import Handler, RelayedCall
from kvnode.protocol.two_phase_commit.messages import Request
from kvnode.routing.operation import Callback, Operation
from kvnode.routing.reads import ConfirmReadIndex
from kvnode.runtime.call import Call
from kvnode.runtime.request_context import RequestContext
from kvnode.transactions import participants
from kvnode.types import NodeName, Seconds


class RelayedMethods:
    """Serves forwarded `KV` requests, read indexes and the steps of two-phase commit."""

    def __init__(
        self, kv: KvService, shards: participants.Participants, validate: Callable[[NodeName, Request], None]
    ) -> None:
        """Create the handlers. `validate(sender, request)` raises `InvalidRequest` for a faulty request."""
        self._kv = kv
        self._participants = shards
        self._validate = validate

    def handlers(self) -> dict[str, Handler]:
        """Return the handler of each method, by name."""
        found: dict[str, Handler] = {"ReadIndex": self._read_index}
        for method in (*methods.METHODS, *methods.KEYSPACE_METHODS):
            found[method.name] = partial(self._forwarded, method)
        for request_class, step in participants.METHODS.items():
            found[step.name] = partial(self._two_phase_commit, request_class.decode)
        return found

    def _forwarded(self, method: methods.Method, call: RelayedCall, message: bytes) -> None:
        # Only the entry node knows the user, and has authorized the request. It also decides about the
        # response to a write if the rules change later.
        call.check_access_rules()
        call.hops = max(call.hops, 1)
        self._kv.serve(method, call, "", call.flow, message, partial(_parse_forwarded, method, call, message))

    def _read_index(self, call: RelayedCall, message: bytes) -> None:
        request = _parse(ReadIndexRequest.decode, message)
        _start(
            ConfirmReadIndex(
                self._kv.services, RequestContext(self._deadline_of(call), 1), call.sender, request
            ),
            call,
        )

    def _two_phase_commit(
        self, decode: Callable[[bytes], Request], call: RelayedCall, message: bytes
    ) -> None:
        request = _parse(decode, message)
        self._validate(call.sender, request)
        call.is_urgent = not isinstance(request, ResolveRequest)
        _start(
            self._participants.operation(request, self._deadline_of(call), call.headers.remote_span()), call
        )

    def _deadline_of(self, call: RelayedCall) -> Seconds:
        latest = self._kv.services.driver.time() + limits.REQUEST_WAIT_S_MAX
        return latest if call.deadline is None else min(call.deadline, latest)


def _parse_forwarded(
    method: methods.Method, call: RelayedCall, message: bytes, has_waited: bool
) -> tuple[Call, methods.KvRequest]:
    if has_waited:
        call.check_access_rules()
    request = method.parse(message)
    call.is_read = not methods.may_write(request)
    return call, request


def _parse[M: Message](decode: Callable[[bytes], M], message: bytes) -> M:
    try:
        return decode(message)
    except DecodeError as error:
        raise InvalidRequest("request", f"cannot be parsed: {error}") from None


def _start[M: Message](operation: Operation[M], call: RelayedCall) -> None:
    call.on_cancel = operation.cancel
    operation.start(Callback(partial(_end, call)))


def _end(call: RelayedCall, outcome: Message | KvnodeError) -> None:
    if isinstance(outcome, KvnodeError):
        call.fail(outcome)
    else:
        call.respond(outcome.encode())
