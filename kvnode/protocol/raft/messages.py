"""Outgoing Raft messages: requests to peers and responses to their requests."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvnode.types import NodeName


class Send(NamedTuple):
    """A request to a peer. It is safe to lose."""

    to: NodeName
    message: Any


class Answer:
    """The response to the peer request that is identified by `token`."""

    # This is a plain class because mypyc does not compile the construction of named tuples.
    def __init__(self, token: Any, message: Any) -> None:
        self.token = token
        self.message = message
