"""Serves the heartbeat and append streams that peers open to this node, if the transport is kvwire.

Each message is handled in a callback as it arrives, which avoids the cost of an asyncio task.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import DecodeError

import kvwire
from kvnode.errors import InvalidRequest, KvnodeError
from kvnode.grpc_status import finish
from kvnode.peer.fast_handler import FastPeerHandler


class PeerStreams:
    """Tracks the open peer streams, and sends each stream's responses in the order of its requests."""

    def __init__(self, inbound: FastPeerHandler) -> None:
        self._inbound = inbound
        self._pending: dict[kvwire.ServerCall, list[_ResponseSlot]] = {}
        self._ended = False

    def handle(self, parse: Callable[[bytes], Any], call: kvwire.ServerCall, message: Any) -> bool:
        """Handle one request of a stream. `message` is the parsed request, or bytes for `parse` to decode."""
        if self._ended:
            call.finish(0)
            return True
        pending = self._pending.get(call)
        slot = _ResponseSlot(call, self._open(call) if pending is None else pending)
        try:
            self._inbound.handle(parse(message) if isinstance(message, bytes) else message, slot.fill)
        except KvnodeError as error:
            slot.fill(error)
        except DecodeError as error:
            slot.fill(InvalidRequest("request", f"cannot be parsed: {error}"))
        return True

    def _open(self, call: kvwire.ServerCall) -> list[_ResponseSlot]:
        call.connection.is_protected = True
        call.add_done_callback(lambda _: self._pending.__delitem__(call))
        return self._pending.setdefault(call, [])

    def end(self) -> None:
        """End all open streams, and any that are opened later."""
        self._ended = True
        for call in list(self._pending):
            call.finish(0)


class _ResponseSlot:
    """A slot for one response in a stream's queue of pending responses."""

    def __init__(self, call: kvwire.ServerCall, pending: list[_ResponseSlot]) -> None:
        self._call = call
        self._pending = pending
        self.message: Any = None
        pending.append(self)

    def fill(self, message: Any) -> None:
        """Set the response, or the error that ends the stream, and send the responses that are due."""
        self.message = message
        while self._pending and self._pending[0].message is not None:
            first = self._pending.pop(0).message
            if isinstance(first, KvnodeError):
                finish(self._call, first)
            else:
                self._call.post(first.encode())
