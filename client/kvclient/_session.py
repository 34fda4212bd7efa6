"""Maintains a session's token, which covers everything that the session has written and read.

Tokens are opaque, except that the concatenation of two tokens is their union. A server merges the request's
token into the response's, which therefore replaces it. Only concurrent operations leave several parts.

Invariant: the next request's token covers everything that any response of this session has covered.
"""

from __future__ import annotations

from collections.abc import Iterable


class SessionToken:
    """The parts of a session's token. Not thread-safe."""

    __slots__ = ("_parts",)

    def __init__(self, token: bytes = b"") -> None:
        self._parts: dict[bytes, None] = {token: None} if token else {}

    def current(self) -> bytes:
        """Return the token for the next request."""
        return b"".join(self._parts)

    def parts(self) -> tuple[bytes, ...]:
        """Return the parts that `current` concatenates, to be passed to `on_response` later."""
        return tuple(self._parts)

    def on_response(self, sent: tuple[bytes, ...], received: Iterable[bytes]) -> None:
        """Replace the parts that a request carried by its response's tokens, unless those are all empty."""
        arrived = [token for token in received if token]
        if not arrived:
            return
        for part in sent:
            self._parts.pop(part, None)
        for token in arrived:
            self._parts[token] = None
