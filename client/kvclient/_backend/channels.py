"""How both kinds of channel are set up.

Owns the gRPC options. A connection of its own for every client (`use_local_subchannel_pool`), so that two clients in a process
do not share one socket; retries off, because only the SDK knows what is definite; answers of any size, because the lane bounds
what is asked for.
"""

from __future__ import annotations

import os
import threading

from kvclient.errors import InvalidArgument

OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # A restarted node is used soon: 0.1 s, growing to 0.5 s, since the others may be restarted right after it; and an attempt
    # to connect lasts at most 1 s.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A connection that says nothing for half a second, while calls are under way, is asked whether it lives, and given up 1.5 s
    # later: a NAT, a VPN or a proxy may have forgotten it, or the host is gone. (However often that takes: gRPC would ask
    # twice, and then once a minute. And of the two time-outs grpcio 1.86 knows only the second, by default 60 s.)
    ("grpc.keepalive_time_ms", 500),
    ("grpc.keepalive_timeout_ms", 1_500),
    ("grpc.http2.ping_timeout_ms", 1_500),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_send_message_length", 8 * 1024 * 1024),
    ("grpc.max_receive_message_length", -1),
)


class ChannelClosed(Exception):
    """The client closed the channel: `sent` says whether the call may have left."""

    def __init__(self, sent: bool) -> None:
        super().__init__("the client is closed")
        self.sent = sent


_process_locks: dict[int, threading.RLock] = {}
_grpcio_pids: set[int] = set()


def process_lock() -> threading.RLock:
    """Return a lock that belongs to this process. A lock inherited by a fork may be held by a thread that the child lacks."""
    return _process_locks.setdefault(os.getpid(), threading.RLock())


def usable_transport(transport: str) -> str:
    """Return `transport`, or "kvwire" if an ancestor of this process used grpcio, which may then crash (ADR 21)."""
    if transport == "grpcio":
        if _grpcio_pids - {os.getpid()}:
            return "kvwire"
        _grpcio_pids.add(os.getpid())
    return transport


def not_iterable(items: object) -> InvalidArgument:
    """The error of many items that are none."""
    message = (
        f"items: is {type(items).__name__}; give a mapping, or pairs of key and value, one after the other"
    )
    return InvalidArgument(message, metadata={"field": "items"})
