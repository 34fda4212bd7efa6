"""A gRPC channel that sends a client's bearer token and picks up renewed certificates.

grpcio fixes the certificates when a channel is created, so each renewal needs a new inner channel. The
previous one stays open for its RPCs in flight until the next renewal.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partialmethod
from typing import Any
from weakref import WeakKeyDictionary

import grpc

from kvcommon.addresses import is_loopback
from kvcommon.credentials import NO_CREDENTIALS, Credentials
from kvcommon.errors import InvalidArgument
from kvcommon.x509 import chain_with_root

RELOAD_INTERVAL_S = 1.0
"""The minimum interval at which RPCs cause the credential files to be read again."""
CALLS_END_WITHIN_S = 60.0


def authenticated(open_with: Callable[[Credentials], Any], target: str, credentials: Credentials) -> Any:
    """Return a channel that wraps those that `open_with` creates, with the methods that stubs use.

    Raise `InvalidArgument` if a token would leave this host without TLS.
    """
    if credentials.token and not credentials.ca_certs and not is_loopback(target):
        raise InvalidArgument(
            f"credentials: a token can be sent to {target} only with TLS; also give a directory with ca.crt"
        )
    return open_with(NO_CREDENTIALS) if credentials == NO_CREDENTIALS else _Channel(open_with, credentials)


def credentials_of(channel: Any) -> Credentials:
    """Return the credentials that a channel from `authenticated` currently uses."""
    return channel.credentials if isinstance(channel, _Channel) else NO_CREDENTIALS


def inner_channel(channel: Any) -> Any:
    """Return the transport's channel that the next RPC of a channel from `authenticated` will use."""
    return channel.inner() if isinstance(channel, _Channel) else channel


class _Channel:
    def __init__(self, open_with: Callable[[Credentials], Any], credentials: Credentials) -> None:
        self._open_with = open_with
        self._reloader = _reloader_of(credentials)
        self._inner, self.credentials = self._open_renewed(None) or (open_with(credentials), credentials)
        self._reload_at = time.monotonic() + RELOAD_INTERVAL_S
        self._former: list[Any] = []
        self._closing: set[asyncio.Task[None]] = set()
        self.bound: WeakKeyDictionary[_Method, tuple[Any, Any]] = WeakKeyDictionary()
        """Each method's inner channel and callable. A renewal drops them, so that old channels can close."""

    def _method(self, shape: str, path: str, **codecs: Any) -> _Method:
        return _Method(self, lambda inner: getattr(inner, shape)(path, **codecs))

    unary_unary = partialmethod(_method, "unary_unary")
    stream_stream = partialmethod(_method, "stream_stream")

    def inner(self) -> Any:
        if (now := time.monotonic()) >= self._reload_at:
            self._reload_at = now + RELOAD_INTERVAL_S
            if renewed := self._open_renewed(self.credentials):
                done = self._former
                self._former = [self._inner]
                self._inner, self.credentials = renewed
                self.bound = WeakKeyDictionary()
                # A blocking channel closes by itself after its last RPC.
                if done and not isinstance(self._inner, grpc.Channel):
                    self._closing.add(closing := asyncio.create_task(done[0].close(CALLS_END_WITHIN_S)))
                    closing.add_done_callback(self._closing.discard)
        return self._inner

    def _open_renewed(self, in_use: Credentials | None) -> tuple[Any, Credentials] | None:
        """Open a channel with the newest credentials. Return None if they are in use or unsupported."""
        latest = self._reloader.latest()
        try:
            return None if latest == in_use else (self._open_with(latest), latest)
        except InvalidArgument:
            return None

    def close(self) -> Any:
        self._reload_at = float("inf")
        closed = [inner.close() for inner in (*self._former, self._inner)]
        return None if isinstance(self._inner, grpc.Channel) else asyncio.gather(*closed, *self._closing)


class _Method:
    def __init__(self, channel: _Channel, bind: Callable[[Any], Any]) -> None:
        self._channel = channel
        self._bind = bind

    def __call__(self, *request: Any, metadata: Any = None, **options: Any) -> Any:
        return self._current()(*request, metadata=self._with_token(metadata), **options)

    def future(self, *request: Any, metadata: Any = None, **options: Any) -> Any:
        return self._current().future(*request, metadata=self._with_token(metadata), **options)

    def _current(self) -> Any:
        inner = self._channel.inner()
        bound = self._channel.bound.get(self)
        if bound is None or bound[0] is not inner:  # Another thread may have renewed the channel meanwhile.
            bound = self._channel.bound[self] = inner, self._bind(inner)
        return bound[1]

    def _with_token(self, metadata: Any) -> Any:
        token = self._channel.credentials.token
        return (("authorization", f"Bearer {token}"), *(metadata or ())) if token else metadata


class _Reloader:
    """Tracks the newest usable credentials in a directory."""

    def __init__(self, credentials: Credentials) -> None:
        self._current = credentials

    def latest(self) -> Credentials:
        """Read the directory again. Return the previous object if there is nothing new and usable."""
        current = self._current
        try:
            found = current.renewed()
        except InvalidArgument:  # The files do not match, so they are probably being replaced.
            return current
        if found is not current and not _is_valid_now(found) and _is_valid_now(current):
            # An issuer whose clock is ahead writes a certificate that is not valid yet. It is used later.
            found = current if found.token == current.token else replace(current, token=found.token)
        self._current = found
        return found


@lru_cache(maxsize=64)
def _reloader_of(credentials: Credentials) -> _Reloader:
    """Return a reloader that channels share, so that a new channel gets the last valid certificate."""
    return _Reloader(credentials)


def _is_valid_now(credentials: Credentials) -> bool:
    return not any(
        certificate.validity_problem()
        for certificate in chain_with_root(credentials.cert_chain, credentials.ca_certs)
    )
