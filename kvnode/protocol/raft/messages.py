"""Envelopes that pair an outgoing Raft message with its destination."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvnode.types import NodeName


class OutgoingRequest(NamedTuple):
    """A request and the peer to send it to. It is safe to lose."""

    to: NodeName
    message: Any


class OutgoingResponse:
    """A response, and the `token` that identifies the peer request that it answers."""

    # This is a plain class because mypyc does not compile the construction of named tuples.
    def __init__(self, token: Any, message: Any) -> None:
        self.token = token
        self.message = message
