"""One call, where it is served: from the request's headers to the trailers, whatever happens in between.

The handler runs in a task of its own. The call ends once: by an answer, an error of the handler, the deadline, a reset, or the
loss of the connection; what comes later is ignored. Invariants:

- Exactly one end: `is_over` is set before the trailers are put, and nothing is put after them.
- A handler whose caller has gone is cancelled, also one that has not begun.
- Nothing of a request is delivered after its end was refused.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from kvwire.core import compression, frames, limits
from kvwire.core.codes import (
    DEADLINE_EXCEEDED,
    INTERNAL,
    OK,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    UNKNOWN,
)
from kvwire.core.frames import END_STREAM
from kvwire.core.header_block import HeadersTooLarge, encode
from kvwire.core.headers import RequestHead
from kvwire.core.inbox import Inbox
from kvwire.core.stream import PREFIX_SIZE, MessageRefused, Stream
from kvwire.server import handler
from kvwire.server.admission import LIMIT_EXCEEDED, Refusal, refusal
from kvwire.server.responses import RESPONSE, Refused, Shedding, of_server, trailers, whole_answer
from kvwire.server.servicer_context import ServicerContext

if TYPE_CHECKING:
    from kvwire.server.connection import ServerConnection
    from kvwire.server.server import Server

logger = logging.getLogger(__name__)

SMALL: Final = 4 * limits.KIB
"""A request of so many bytes counts as a part of its call's overhead."""


class ServerCall(Stream["ServerConnection"]):
    """The stream of a call, and the task that serves it."""

    __slots__ = (
        "_is_settled",
        "_timer",
        "callbacks",
        "deadline",
        "drained",
        "encoding",
        "head",
        "headers_sent",
        "inbox",
        "initial_metadata",
        "is_cancelled",
        "is_over",
        "link",
        "message",
        "method",
        "next_is_plain",
        "server",
        "task",
        "unpacked_size",
        "written_in_turn",
    )

    def __init__(self, server: Server, link: Any, connection: ServerConnection, stream_id: int) -> None:
        super().__init__(connection, stream_id, server.options.receive_size_max)
        self.server, self.link = server, link
        self.next_is_plain = False
        self.written_in_turn = self.unpacked_size = 0
        self.is_over = self.is_cancelled = self.headers_sent = self._is_settled = False
        self.inbox: Inbox | None = None
        self.message: tuple[int, bytes] | None = None
        self.task: asyncio.Task[None] | None = None
        self.callbacks: list[Callable[[Any], None]] | None = None
        self.deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.drained: asyncio.Future[None] | None = None
        self.initial_metadata = b""
        self.encoding = compression.IDENTITY
        server.in_flight += 1
        server.calls += 1

    # ---- what the connection tells -----------------------------------------------------------------------------------

    def on_request(self, head: RequestHead, ended: bool) -> None:
        """The call begins."""
        self.head, self.remote_ended = head, ended
        self.hold(limits.CALL_OVERHEAD_BYTES + 3 * head.size)
        server = self.server
        if self.is_over:
            return
        if not head.is_judged:
            head.refusal, head.is_judged = refusal(head), True
        refused = head.refusal or (LIMIT_EXCEEDED if server.is_full else None)
        if refused is not None:
            if refused is LIMIT_EXCEEDED:
                server.on_limit("calls")
            self._refuse(refused)
            return
        if server.gate is not None and not server.gate(self):
            return
        if head.timeout is not None:
            now = server.loop.time()
            self.deadline = now + head.timeout
            if not self.connection.looks_within(head.timeout, now, server.loop):
                self.keep_deadline(now)
        if server.default_compression is not None:
            server.compress(self, server.default_compression)
        try:
            method = server.find(head)
        except Exception as error:
            logger.exception("a generic handler failed to look %s up", self.path)
            self.finish(UNKNOWN, f"Unexpected {type(error)}: {error}")
            return
        if method is None:
            self.inbox = Inbox(self)
            if ended:
                self._refuse_method()
            else:
                self._set_timer(server.loop.call_later(limits.UNKNOWN_METHOD_SECONDS, self._refuse_method))
            return
        self.method = method
        if method.request_streaming and method.prompt is None:
            self.inbox = Inbox(self)
            if ended:
                self.inbox.end()
            self._start()
        elif ended:
            self._on_no_more()

    def keep_deadline(self, now: float) -> None:
        """By a timer of its own, from now on."""
        if self.deadline is not None and self._timer is None and not self._is_settled:
            self._timer = self.server.loop.call_later(min(self.deadline - now, limits.TIMER_SECONDS_MAX), self._on_deadline)

    def _refuse_method(self) -> None:
        self.finish(UNIMPLEMENTED, "Method not found!")

    def _refuse(self, refusal: Refusal) -> None:
        if not refusal.http_status:
            self.initial_metadata = refusal.fields
            self.finish(refusal.code, refusal.details)
            return
        self.is_over = True  # What is not gRPC is answered in HTTP.
        self.connection.rate_limits.on_control()
        self.end(self.connection.header_frames(self.id, encode(b":status", refusal.http_status), END_STREAM))

    def on_request_too_large(self, error: HeadersTooLarge, ended: bool) -> None:
        """The call's metadata is above the limit."""
        self.remote_ended = ended
        self.finish(RESOURCE_EXHAUSTED, str(error))

    def on_message(self, compressed: int, message: bytes) -> None:
        """A message of the request."""
        if self.is_over:
            return
        if self.inbox is not None:
            self.inbox.put(compressed, message)
        elif self.method.request_streaming:
            self._prompt(compressed, message)
            self.replenish()
        elif self.message is not None:
            self.finish(UNIMPLEMENTED, "More than one request message.")
        else:
            self.message = (compressed, message)
            if len(message) > SMALL:
                self.hold(len(message))  # Until the call is over: the handler has it.

    def on_end(self) -> None:
        """The caller has sent everything."""
        if self.discards:
            self.close()
            return
        if self.is_over:
            return
        if self.inbox is not None:
            self.inbox.end()
            if self.task is None:
                self._refuse_method()
        elif self.message is None:
            self._on_no_more()
        elif self.method.prompt is None or self.message[0] or not self._prompt(*self.message):
            self._start()  # Not before: the request may still turn out to be malformed, or two.

    def _on_no_more(self) -> None:
        """The request ends without a message, or without another one."""
        if self.method.request_streaming:
            self.finish(OK)
        else:
            self.finish(UNIMPLEMENTED, "Missing request message.")

    def _prompt(self, compressed: int, message: bytes) -> bool:
        """Has a message served at once; False: somebody else must."""
        prompt = self.method.prompt
        assert prompt is not None
        if compressed:
            self.finish(UNIMPLEMENTED, f"{self.path} takes no compressed messages")
            return True
        try:
            return prompt(self, message)
        except Exception as error:
            logger.exception("Unexpected exception in %s", self.path)
            self.finish(UNKNOWN, f"Unexpected {type(error)}: {error}")
            return True

    def on_refused(self, refused: MessageRefused) -> None:
        """What the caller sends is not taken in."""
        if refused.code == RESOURCE_EXHAUSTED:
            self.server.on_limit("message_size")
        self._abandon(refused.code, of_server(refused))

    def on_reset(self, code: int | None, why: str) -> None:
        """The caller has gone."""
        self.next_is_plain = False
        self.written_in_turn = self.unpacked_size = 0
        self.is_over = self.is_cancelled = True
        self.close()
        self._cancel()

    def on_writable(self) -> None:
        """What waited has left."""
        drained, self.drained = self.drained, None
        if drained is not None and not drained.done():
            drained.set_result(None)

    def on_local_end(self) -> None:
        """The trailers have left. The caller gets a while to end its side, too: grpcio's client takes a reset right behind the
        trailers for an error."""
        if self.remote_ended:
            self.close()
            return
        self._settle()
        self.discards = True
        self._set_timer(self.server.loop.call_later(limits.LINGER_SECONDS_MAX, self._end_request))

    def _end_request(self) -> None:
        self._timer = None
        if not self.is_closed:
            self.connection.put(frames.rst_stream(self.id, frames.NO_ERROR))
            self.close()

    def close(self) -> None:
        """Forgets the call."""
        if self.is_closed:
            return
        super().close()
        self._settle()

    def _set_timer(self, timer: asyncio.TimerHandle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _settle(self) -> None:
        """The call is over, if its stream is not."""
        if self._timer is not None:
            self._set_timer(None)
        if self._is_settled:
            return
        self._is_settled = True
        if self.inbox is not None:
            self.inbox.clear()
            self.inbox = None  # It refers to the call, which would be a reference cycle.
        if self.drained is not None:
            self.on_writable()
        if self.task is None and self.callbacks is not None:
            self.call_back(None)
        self.server.on_call_closed()

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """`callback(context)` follows when the call is over; without a handler's task there is no context."""
        if self.callbacks is None:
            self.callbacks = []
        self.callbacks.append(callback)

    def call_back(self, context: ServicerContext | None) -> None:
        """Run the done callbacks. The call does not keep its context, because the two would form a reference cycle."""
        callbacks, self.callbacks = self.callbacks or [], None
        for callback in callbacks:
            try:
                callback(context)
            except Exception:
                logger.exception("a done callback of %s failed", self.path)

    def _on_deadline(self) -> None:
        self._timer = None
        self.is_cancelled = True
        self._abandon(DEADLINE_EXCEEDED, "Deadline Exceeded")
        if not self.is_closed and self._ending is not None:  # The trailers could not leave any more.
            self.connection.put(frames.rst_stream(self.id, frames.CANCEL))
        self.close()
        self.connection.rate_limits.expect_late(0)  # The caller's own deadline passes, too.

    def shut_down(self, details: str) -> None:
        """The server stops, and waits no longer."""
        self.is_cancelled = True
        self._abandon(UNAVAILABLE, details)

    def _abandon(self, code: int, details: str) -> None:
        """Ends the call, whatever its handler does."""
        self.finish(code, details)
        self._cancel()

    def _cancel(self) -> None:
        if self.task is not None and not self.task.done():
            self.server.unwind(self.task)

    # ---- the handler -------------------------------------------------------------------------------------------------

    @property
    def path(self) -> str:
        """The method's full name, with its slashes."""
        return self.head.path.decode("latin-1")

    def serve(self) -> None:
        """Has the method's handler serve the call: what a prompt took, and cannot serve after all."""
        self._start()

    def _start(self) -> None:
        if not self.is_over:
            self.task = self.server.loop.create_task(handler.run(self))

    def serialized(self, response: Any) -> bytes:
        """A response's bytes, none for None. Raises `Refused`, TypeError, and what the serializer raises."""
        serialize = self.method.serialize
        data = serialize(response) if serialize is not None and response is not None else response
        if data is None:
            return b""
        if not isinstance(data, bytes):
            raise TypeError(f"{self.path} answers {type(data).__name__}, not bytes")
        size_max = self.server.options.send_size_max
        if size_max is not None and len(data) > size_max:
            raise Refused(RESOURCE_EXHAUSTED, f"SERVER: Sent message larger than max ({len(data)} vs. {size_max})")
        return data

    # ---- the answer --------------------------------------------------------------------------------------------------

    def answer(self, response: Any, context: ServicerContext) -> None:
        """The one response of a call, with its status; nearly always in one buffer."""
        if context.failed:
            self.finish_with(context)
            return
        data = self.serialized(response)
        if not context.trailing:
            self.respond(data)
            return
        self.send_headers()
        self.send_framed(data)
        self.finish_with(context)

    def respond(self, data: bytes) -> None:
        """The same of what is serialised, with OK and nothing else."""
        if self.is_over:
            return
        size, connection = len(data) + PREFIX_SIZE, self.connection
        if (
            not self.headers_sent
            and not self.initial_metadata
            and self.encoding == compression.IDENTITY
            and self._unsent is None
            and size <= self.send_window
            and size <= connection.send_window
            and size <= connection.frame_size_max
            and connection.is_writable
            and connection.is_plain
        ):
            connection.send_window -= size
            self.is_over = self.local_ended = True
            connection.has_sent = True
            connection.put(whole_answer(self.id, data))
            self.on_local_end()
            return
        self.post(data)
        self.finish(OK)

    def post(self, data: bytes) -> None:
        """Sends a serialised response, behind what waits to be sent."""
        if not self.is_over:
            self.send_headers()
            self.send_framed(data)

    def send_framed(self, data: bytes) -> bool:
        """Sends a serialised response, compressed if that was chosen; False: it waits."""
        if self.encoding == compression.IDENTITY or self.next_is_plain:
            self.next_is_plain = False
            return self.send(data)
        return self.send(compression.compress(data, self.encoding), 1)

    def send_headers(self) -> None:
        """Sends the initial metadata, once."""
        if not self.headers_sent:
            self.headers_sent = True
            block = RESPONSE + self.initial_metadata
            if self.encoding != compression.IDENTITY:
                block += encode(b"grpc-encoding", self.encoding)
            self.connection.put(self.connection.header_frames(self.id, block, 0))

    def shed_alike(self, ending: bytes, is_wanted: Callable[[float], bool]) -> None:
        """For a flood of small requests: the next calls of this method on this connection end with these `trailers` where
        `is_wanted(now)` says so. They cost next to nothing, and no gate or handler sees them."""
        if self.message is not None and len(self.message[1]) <= SMALL:
            self.connection.shedding[self.head.path] = Shedding(ending, is_wanted, self.connection.received_at)

    def finish_with(self, context: ServicerContext) -> None:
        """Ends the call with what its handler said."""
        code = context.status
        self.finish(code, context.message if code else "", context.trailing)

    def finish(self, code: int, details: str = "", metadata: Any = ()) -> None:
        """Ends the call with a status, behind what waits to be sent."""
        if self.is_over:
            return
        self.is_over = True
        try:
            block = trailers(code, details, metadata)
        except Exception as error:
            logger.exception("trailing metadata of %s cannot be sent", self.path)
            block = trailers(INTERNAL, f"trailing metadata cannot be sent: {error}", ())
        if not self.headers_sent:
            block = RESPONSE + self.initial_metadata + block
        self.end(self.connection.header_frames(self.id, block, END_STREAM))
