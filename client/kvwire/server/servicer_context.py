"""The `grpc.aio.ServicerContext` that an async handler receives for its call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NoReturn

import grpc
import grpc.aio

from kvwire.core import limits
from kvwire.core.metadata import encode_metadata
from kvwire.server.requests import read_request

if TYPE_CHECKING:
    from kvwire.server.call import ServerCall

_CODES = {code.value[0]: code for code in grpc.StatusCode}


def _check_details(details: Any) -> None:
    if details is not None and not isinstance(details, str):
        raise TypeError(f"details must be str, not {type(details).__name__}")


class ServicerContext(grpc.aio.ServicerContext[Any, Any]):
    """An implementation of `grpc.aio.ServicerContext`.

    `status`, `message` and `trailing` hold the code, details and trailing metadata that the handler has set.
    """

    message = ""
    trailing: Any = ()
    _code: Any = None
    _aborted = False

    def __init__(self, call: ServerCall) -> None:
        self.call = call

    # ---- used by `ServerCall` ------------------------------------------------------------------------------

    @property
    def status(self) -> int:
        """The numeric status code that the handler set. It is OK by default, and UNKNOWN if invalid."""
        code = self._code
        number = 0 if code is None else code if isinstance(code, int) else code.value[0]
        return number if number in _CODES else 2

    @property
    def failed(self) -> bool:
        """True if the handler set a status other than OK."""
        return self._code is not None and self.status != 0

    # ---- grpc.aio.ServicerContext --------------------------------------------------------------------------

    async def read(self) -> Any:
        """Return the next request message, or `grpc.aio.EOF` at the end of the stream."""
        self._check()
        return await read_request(self.call)

    async def write(self, message: Any) -> None:
        """Send a response, and wait while flow control or backpressure blocks it."""
        self._check()
        await write_response(self.call, message)

    def _check(self) -> None:
        if self.call.done and not self.call.is_cancelled:
            raise grpc.aio.UsageError("RPC already finished.")

    async def send_initial_metadata(self, initial_metadata: Any) -> None:
        """Send the initial metadata now. Raises UsageError if it has been sent already."""
        self._check()
        if self.call.headers_sent:
            raise grpc.aio.UsageError("Send initial metadata failed: already sent")
        self.call.initial_metadata = encode_metadata(initial_metadata)
        if not self.call.done:
            self.call.send_headers()

    async def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """Set an error status and raise `grpc.aio.AbortError` to end the handler."""
        if self._aborted:
            raise grpc.aio.UsageError("Abort already called!")
        if code in (0, grpc.StatusCode.OK):
            raise ValueError("abort() requires a status code other than OK")
        _check_details(details)
        self._aborted = True
        self._code = code
        self.message = details or ""
        if trailing_metadata:
            self.trailing = trailing_metadata
        raise grpc.aio.AbortError("Locally aborted.")

    async def abort_with_status(self, status: grpc.Status) -> NoReturn:
        """Abort the call with the code, details and trailing metadata of `status`."""
        await self.abort(status.code, status.details, status.trailing_metadata)

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        """Set the metadata that is sent with the status."""
        self.trailing = trailing_metadata

    def trailing_metadata(self) -> Any:
        """Return the trailing metadata that the handler has set."""
        return self.trailing

    def invocation_metadata(self) -> Any:
        """Return the metadata that the client sent."""
        return self.call.head.metadata

    def set_code(self, code: Any) -> None:
        """Set the status code of the call."""
        self._code = code

    def code(self) -> Any:
        """Return the status code that the handler has set, or None."""
        return _CODES.get(self._code, self._code) if isinstance(self._code, int) else self._code

    def set_details(self, details: str) -> None:
        """Set the status details of the call."""
        _check_details(details)
        self.message = details or ""

    def details(self) -> str:
        """Return the status details that the handler has set."""
        return self.message

    def set_compression(self, compression: grpc.Compression) -> None:
        """Compress the responses if the client accepts that. Raises RuntimeError after headers are sent."""
        if self.call.headers_sent:
            raise RuntimeError("compression must be set before the initial metadata is sent")
        self.call.server.compress(self.call, compression)

    def disable_next_message_compression(self) -> None:
        """Send the next message uncompressed, to protect secrets from attacks such as CRIME and BREACH."""
        self.call.skip_next_compression = True

    def peer(self) -> str:
        """Return the client's address, such as "ipv4:127.0.0.1:1234"."""
        return str(self.call.protocol.peer)

    def peer_identities(self) -> Iterable[bytes] | None:
        """Return the names in the client's certificate, or None if there is no certificate."""
        key = self.peer_identity_key()
        return self.auth_context().get(key) if key else None

    def peer_identity_key(self) -> str | None:
        """Return the key of the `auth_context` entry that holds `peer_identities`."""
        context = self.auth_context()
        return next(
            (key for key in ("x509_subject_alternative_name", "x509_common_name") if key in context), None
        )

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return the security properties of the client's connection."""
        found: Mapping[str, Iterable[bytes]] = self.call.protocol.auth_context
        return found

    def time_remaining(self) -> float | None:  # type: ignore[override]
        """Return the seconds until the deadline, or None if there is no deadline."""
        deadline = self.call.deadline
        return None if deadline is None else max(0.0, deadline - self.call.server.loop.time())

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Register `callback(context)` to run when the call has ended and no response is queued."""
        self.call.add_done_callback(lambda _: callback(self))

    def cancelled(self) -> bool:
        """Return True if the call was cancelled by the client, its deadline or a server shutdown."""
        return self.call.is_cancelled

    def done(self) -> bool:
        """Return True if the call has ended."""
        return self.call.done


async def write_response(call: ServerCall, response: Any) -> None:
    """Send a response, and wait while flow control or backpressure blocks it.

    Raises `MessageRejected` if the response is too large, and CancelledError if the call has ended.
    """
    data = call.serialized(response)
    if call.done:
        raise asyncio.CancelledError("the call has ended")
    call.send_headers()
    call.writes_since_yield += 1
    if call.send_framed(data):
        if call.writes_since_yield >= limits.WORK_PER_ITERATION_MAX:
            call.writes_since_yield = 0
            await asyncio.sleep(0)
    else:
        call.writes_since_yield = 0
        if call.drained is None:
            call.drained = call.server.loop.create_future()
        await asyncio.shield(call.drained)  # Several writers may share this future.
        if call.done:
            raise asyncio.CancelledError("the call has ended")
