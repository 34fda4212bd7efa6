"""Streams of heartbeats and appends on kvwire, without tasks. Answers leave in the order of their requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import DecodeError

import kvwire
from kvnode.errors import InvalidRequest, KvnodeError
from kvnode.grpc_status import finish
from kvnode.peer.fast_handler import Inbound


class PeerStreams:
    """Of one node."""

    def __init__(self, inbound: Inbound) -> None:
        self._inbound = inbound
        self._due: dict[kvwire.ServerCall, list[_Answer]] = {}
        self._ended = False

    def take(self, read: Callable[[bytes], Any], call: kvwire.ServerCall, message: Any) -> bool:
        """One request of a stream, parsed or not; its answer follows when there is one."""
        if self._ended:
            call.finish(0)
            return True
        due = self._due.get(call)
        answer = _Answer(call, self._open(call) if due is None else due)
        try:
            self._inbound.take(read(message) if isinstance(message, bytes) else message, answer.give)
        except KvnodeError as error:
            answer.give(error)
        except DecodeError as error:
            answer.give(InvalidRequest("request", f"cannot be parsed: {error}"))
        return True

    def _open(self, call: kvwire.ServerCall) -> list[_Answer]:
        call.add_done_callback(lambda _: self._due.__delitem__(call))
        return self._due.setdefault(call, [])

    def end(self) -> None:
        """Those that are open, and those that come."""
        self._ended = True
        for call in list(self._due):
            call.finish(0)


class _Answer:
    """Its place behind the stream's others that are due."""

    def __init__(self, call: kvwire.ServerCall, due: list[_Answer]) -> None:
        self._call = call
        self._due = due
        self.message: Any = None
        due.append(self)

    def give(self, message: Any) -> None:
        """Or the error that ends the stream."""
        self.message = message
        while self._due and self._due[0].message is not None:
            first = self._due.pop(0).message
            if isinstance(first, KvnodeError):
                finish(self._call, first)
            else:
                self._call.post(first.SerializeToString())
