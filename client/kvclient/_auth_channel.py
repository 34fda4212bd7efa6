"""A channel whose calls carry a client's credentials as they are now: its token, and its latest certificates.

grpcio fixes certificates when a channel is made, so a program that runs for longer than they last needs another channel. The
one before stays open for the calls that it carries, until the next renewal.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partialmethod
from typing import Any

import grpc

from kvclient.errors import InvalidArgument
from kvcommon.addresses import is_loopback
from kvcommon.credentials import PLAIN, Credentials
from kvcommon.x509 import chain_with_root

LOOK_INTERVAL_S = 1.0
"""Between two looks at the files, while calls are made."""
CALLS_END_WITHIN_S = 60.0


def authenticated(open_with: Callable[[Credentials], Any], target: str, credentials: Credentials) -> Any:
    """A channel of the kind that `open_with` makes, as far as stubs use it. Raises `InvalidArgument` where a token would leave
    this host in the clear."""
    if credentials.token and not credentials.ca_certs and not is_loopback(target):
        raise InvalidArgument(
            f"credentials: a token is sent to {target} only with TLS; give a directory with ca.crt besides"
        )
    return open_with(PLAIN) if credentials == PLAIN else _Channel(open_with, credentials)


def credentials_of(channel: Any) -> Credentials:
    """Return the credentials that a channel of `authenticated` uses now."""
    return channel.credentials if isinstance(channel, _Channel) else PLAIN


class _Channel:
    def __init__(self, open_with: Callable[[Credentials], Any], credentials: Credentials) -> None:
        self._open_with = open_with
        self._follower = _follower_of(credentials)
        self._inner, self.credentials = self._open_renewed(None) or (open_with(credentials), credentials)
        self._look_at = time.monotonic() + LOOK_INTERVAL_S
        self._former: list[Any] = []
        self._closing: set[asyncio.Task[None]] = set()

    def _method(self, shape: str, path: str, **codecs: Any) -> _Method:
        return _Method(self, lambda inner: getattr(inner, shape)(path, **codecs))

    unary_unary = partialmethod(_method, "unary_unary")
    stream_stream = partialmethod(_method, "stream_stream")

    def inner(self) -> Any:
        if (now := time.monotonic()) >= self._look_at:
            self._look_at = now + LOOK_INTERVAL_S
            if renewed := self._open_renewed(self.credentials):
                done = self._former
                self._former = [self._inner]
                self._inner, self.credentials = renewed
                if done and not isinstance(
                    self._inner, grpc.Channel
                ):  # (One for threads ends with its last call.)
                    self._closing.add(closing := asyncio.create_task(done[0].close(CALLS_END_WITHIN_S)))
                    closing.add_done_callback(self._closing.discard)
        return self._inner

    def _open_renewed(self, in_use: Credentials | None) -> tuple[Any, Credentials] | None:
        """Open a channel with the newest credentials. Return None if they are in use, or if the transport rejects their key."""
        latest = self._follower.latest()
        try:
            return None if latest == in_use else (self._open_with(latest), latest)
        except InvalidArgument:
            return None

    def close(self) -> Any:
        self._look_at = float("inf")
        closed = [inner.close() for inner in (*self._former, self._inner)]
        return None if isinstance(self._inner, grpc.Channel) else asyncio.gather(*closed, *self._closing)


class _Method:
    def __init__(self, channel: _Channel, bind: Callable[[Any], Any]) -> None:
        self._channel = channel
        self._bind = bind
        self._bound: tuple[Any, Any] = None, None

    def __call__(self, *request: Any, metadata: Any = None, **options: Any) -> Any:
        return self._current()(*request, metadata=self._with_token(metadata), **options)

    def future(self, *request: Any, metadata: Any = None, **options: Any) -> Any:
        return self._current().future(*request, metadata=self._with_token(metadata), **options)

    def _current(self) -> Any:
        if (inner := self._channel.inner()) is not self._bound[0]:
            self._bound = inner, self._bind(inner)
        return self._bound[1]

    def _with_token(self, metadata: Any) -> Any:
        token = self._channel.credentials.token
        return (("authorization", f"Bearer {token}"), *(metadata or ())) if token else metadata


class _Follower:
    """The newest usable credentials of a directory."""

    def __init__(self, credentials: Credentials) -> None:
        self._current = credentials

    def latest(self) -> Credentials:
        """Read the directory again. Return the same object as before if it has nothing new that can be used."""
        current = self._current
        try:
            found = current.renewed()
        except InvalidArgument:  # Files that do not fit together are being replaced.
            return current
        if not _is_valid_now(found) and _is_valid_now(current):
            # An issuer whose clock is ahead writes a certificate that is not valid yet. A later call takes it.
            found = current if found.token == current.token else replace(current, token=found.token)
        self._current = found
        return found


@lru_cache(maxsize=64)
def _follower_of(credentials: Credentials) -> _Follower:
    """Share a follower among a client's channels: a new channel needs the last valid certificate, not the client's first."""
    return _Follower(credentials)


def _is_valid_now(credentials: Credentials) -> bool:
    return not any(
        one.validity_problem() for one in chain_with_root(credentials.cert_chain, credentials.ca_certs)
    )
