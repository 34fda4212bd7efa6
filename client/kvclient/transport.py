"""What carries calls to nodes: which implementation of gRPC makes a channel is decided here and nowhere else.

Owns the names of both, and what all channels to nodes have in common, whoever opens them: an SDK, `kvctl`, another node. Either
has grpc.aio's interface, so that nobody else can tell which one it has.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, cast

import grpc
import grpc.aio

from kvclient.addresses import as_target
from kvclient.credentials import ANY_NODE, PLAIN, Credentials
from kvclient.errors import InvalidArgument

TRANSPORTS = ("kvwire", "grpcio")
TRANSPORT_DEFAULT = "kvwire"

STRAIGHT: tuple[tuple[str, Any], ...] = (
    # Never through a proxy: http_proxy and its kin, which grpcio obeys, name the way to the web, and nodes are on a private
    # network.
    ("grpc.enable_http_proxy", 0),
    # A name's next address is tried when the one before has said nothing for so long (RFC 8305 says 100 to 250 ms): more than a
    # round trip on such a network, and hardly a wait.
    ("grpc.happy_eyeballs_connection_attempt_delay_ms", 150),
)


def async_channel(
    transport: str, target: str, options: Sequence[tuple[str, Any]] = (), credentials: Credentials = PLAIN, node: str = ""
) -> grpc.aio.Channel:
    """A channel to "host:port"; it connects with its first call. `transport`: one of `TRANSPORTS`. With TLS the other side must
    show the certificate of `node`, or of any node. Tokens are `kvclient.authenticated`'s affair."""
    if transport == "grpcio":
        return cast(grpc.aio.Channel, _open(grpc.aio, grpc, target, options, credentials, node))
    import kvwire  # A command that makes no call does not have to load it.

    return cast(grpc.aio.Channel, _open(kvwire, kvwire, target, options, credentials, node))


def blocking_channel(
    target: str, options: Sequence[tuple[str, Any]] = (), credentials: Credentials = PLAIN, transport: str = TRANSPORT_DEFAULT
) -> grpc.Channel:
    """Return a channel for threads to "host:port". The arguments are those of `async_channel`.

    Raises:
        InvalidArgument: The process uses green threads that `transport` cannot work with.
    """
    import kvwire
    from kvwire.client.loop_thread import is_gevent_active

    if (eventlet := sys.modules.get("eventlet.patcher")) is not None and eventlet.is_monkey_patched("thread"):
        raise InvalidArgument("client: eventlet has patched this process and is not supported; use gevent, threads or asyncio")
    if transport == "grpcio" and is_gevent_active():
        raise InvalidArgument("transport: grpcio would block all greenlets of this gevent process; use transport=kvwire")
    if transport == "grpcio":
        return cast(grpc.Channel, _open(grpc, grpc, target, options, credentials, ""))
    return cast(grpc.Channel, kvwire.BlockingChannel(_open(kvwire, kvwire, target, options, credentials, "")))


def _open(channels: Any, tls: Any, target: str, options: Sequence[tuple[str, Any]], credentials: Credentials, node: str) -> Any:
    target, options = as_target(target), (*STRAIGHT, *options)
    if not credentials.authorities:
        return channels.insecure_channel(target, options=options)
    name = ("grpc.ssl_target_name_override", f"{node}.{ANY_NODE}" if node else ANY_NODE)
    return channels.secure_channel(target, _loaded(tls, credentials), options=(*options, name))


@lru_cache(maxsize=8)
def _loaded(tls: Any, credentials: Credentials) -> Any:
    """Once: that takes a millisecond and a file descriptor, and a node must be able to connect again without either."""
    credentials.check_transport("grpcio" if tls is grpc else "kvwire")
    return tls.ssl_channel_credentials(credentials.authorities, credentials.key or None, credentials.certificate or None)
