"""Finds the method for each call of a server, and counts the calls in flight."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvwire.core.headers import RequestHeaders
from kvwire.server.method import Method


class Dispatcher:
    """The part of a `Server` that every call uses. It is a separate class so that it can be compiled."""

    def __init__(self, calls_max: int | None, find_generic: Callable[[RequestHeaders], Any]) -> None:
        """Create a dispatcher. `find_generic` is the fallback for paths that are not in `methods`."""
        self.methods: dict[bytes, Method] = {}
        """The methods that are registered by name, by path."""
        self.in_flight = 0
        self.opened = 0
        """The total number of calls since the server was created."""
        self.on_closed: Callable[[], None] | None = None
        """Called after each call has ended."""
        self._calls_max = calls_max
        self._find_generic = find_generic

    @property
    def is_full(self) -> bool:
        """True if the calls in flight, including the one that is starting, exceed the limit."""
        return self._calls_max is not None and self.in_flight > self._calls_max

    def open(self) -> None:
        """Count a new call."""
        self.in_flight += 1
        self.opened += 1

    def close(self) -> None:
        """Count a call as ended."""
        self.in_flight -= 1
        if self.on_closed is not None:
            self.on_closed()

    def find(self, head: RequestHeaders) -> Method | None:
        """Return the method for a request's path, or None if there is none."""
        return self.methods.get(head.path) or self._find_generic(head)
