"""The gRPC channel options and the fork handling that both backends share.

Each client gets its own sockets. gRPC's retries are off, because only the SDK knows which failures are
definite. Responses may have any size, because the batcher bounds what is requested.
"""

from __future__ import annotations

import os
import threading
from typing import Any

import grpc

from kvclient._requests import invalid
from kvclient.errors import InvalidArgument
from kvcommon.auth_channel import inner_channel

OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # Reconnect to a restarted node quickly, because other nodes may be restarted right after it. The backoff
    # grows from 0.1 s to 1 s with a jitter of 20 %, and one attempt lasts at most 1 s.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # A connection that no operation needs would only cost a restarted node another TLS handshake.
    ("kvwire.reconnect_on_demand", 1),
    # Ping a connection that is silent for 0.5 s while RPCs are in flight, and drop it 1.5 s later: a NAT, VPN
    # or proxy may have forgotten it. By default gRPC would ping only twice and then once a minute. Of the two
    # timeout options, grpcio 1.86 knows only the second.
    ("grpc.keepalive_time_ms", 500),
    ("grpc.keepalive_timeout_ms", 1_500),
    ("grpc.http2.ping_timeout_ms", 1_500),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_send_message_length", 8 * 1024 * 1024),
    ("grpc.max_receive_message_length", -1),
)
SLOW_LINK_OPTIONS = tuple(
    (dict(OPTIONS) | {"grpc.keepalive_timeout_ms": 20_000, "grpc.http2.ping_timeout_ms": 20_000}).items()
)
"""The options for a link on which a ping has waited too long behind the client's own data."""
WATCH_OPTIONS = tuple(option for option in OPTIONS if option[0] != "grpc.keepalive_time_ms")
"""The options for a watch stream. It needs no pings, because the node reports its progress every second."""
RECOVERY_WATCH_OPTIONS = tuple((dict(WATCH_OPTIONS) | {"grpc.min_reconnect_backoff_ms": 3_000}).items())
"""The same options after an outage of all nodes, when many clients wait for a TLS handshake."""
Options = tuple[tuple[str, int], ...]
_UNCONNECTED = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)


class ChannelClosed(Exception):
    """The client has closed the channel. `sent` is True if the RPC may have been sent."""

    def __init__(self, sent: bool) -> None:
        super().__init__("the client is closed")
        self.sent = sent


_process_locks: dict[int, threading.RLock] = {}
_grpcio_pids: set[int] = set()


def process_lock() -> threading.RLock:
    """Return a lock for this process. An inherited lock may be held by a thread that a forked child lacks."""
    return _process_locks.setdefault(os.getpid(), threading.RLock())


def usable_transport(transport: str) -> str:
    """Return `transport`, or "kvwire" if an ancestor process used grpcio, which may then crash (ADR 21)."""
    if transport == "grpcio":
        if _grpcio_pids - {os.getpid()}:
            return "kvwire"
        _grpcio_pids.add(os.getpid())
    return transport


def must_connect(channel: Any) -> bool:
    """Return True if an RPC that starts now would have to wait for a connection."""
    return inner_channel(channel).get_state() in _UNCONNECTED


def not_iterable(items: object) -> InvalidArgument:
    """Return the error for an `items` argument that is not iterable."""
    message = f"expected a mapping or an iterable of (key, value) pairs, got {type(items).__name__}"
    return invalid("items", message)
