"""Parses the gRPC channel arguments that kvwire supports. As in gRPC, unknown arguments are ignored."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvwire.core import limits


class Options:
    """The options of a server or channel. Sizes are in bytes, times are in seconds, and None is unlimited."""

    def __init__(self, options: Iterable[tuple[str, Any]] | None) -> None:
        given = dict(reversed(tuple(options or ())))  # If an option is repeated, the first value wins.

        def seconds(name: str, default_ms: float) -> float:
            return float(given.get(name, default_ms)) / 1000.0

        receive = int(given.get("grpc.max_receive_message_length", limits.MESSAGE_SIZE_BYTES_MAX))
        self.receive_size_max: int = receive if receive >= 0 else limits.UNLIMITED_MESSAGE_BYTES
        send = int(given.get("grpc.max_send_message_length", -1))
        self.send_size_max: int | None = send if send >= 0 else None
        self.metadata_size_max = int(given.get("grpc.max_metadata_size", limits.METADATA_SIZE_BYTES_MAX))
        self.streams_max = int(given.get("grpc.max_concurrent_streams", limits.STREAMS_MAX))
        self.reuse_port = bool(given.get("grpc.so_reuseport", 1))
        keepalive_default = 2**31 - 1
        self.keepalive_interval = seconds("grpc.keepalive_time_ms", keepalive_default)
        self.keepalive_timeout = seconds("grpc.keepalive_timeout_ms", 20_000)
        self.keepalive_without_calls = bool(given.get("grpc.keepalive_permit_without_calls", 0))
        self.ping_interval_min = seconds("grpc.http2.min_ping_interval_without_data_ms", 300_000)
        self.ping_strikes_max = int(given.get("grpc.http2.max_ping_strikes", 2))
        self.backoff_initial = seconds("grpc.initial_reconnect_backoff_ms", 1_000)
        self.backoff_max = seconds("grpc.max_reconnect_backoff_ms", 120_000)
        self.connect_timeout = seconds("grpc.min_reconnect_backoff_ms", 20_000)
        self.handshake_timeout = seconds("kvwire.handshake_patience_ms", limits.HANDSHAKE_SECONDS_MAX * 1000)
        """The time that a reconnection attempt waits for a busy server to perform the TLS handshake."""
        self.reconnects_on_demand = bool(given.get("kvwire.reconnect_on_demand", 0))
        """True if a refused connection is attempted again only when a call has asked for it since."""
        self.uses_stale_addresses = bool(given.get("kvwire.use_stale_addresses", 0))
        """True if a host name keeps its last addresses while the name servers fail."""
        self.next_address_delay = seconds("grpc.happy_eyeballs_connection_attempt_delay_ms", 250)
        self.user_agent = str(given.get("grpc.primary_user_agent", ""))
        self.authority = str(given.get("grpc.default_authority", ""))
        self.target_name = str(given.get("grpc.ssl_target_name_override", ""))

    @property
    def keepalive_enabled(self) -> bool:
        """True if keepalive pings are enabled."""
        return self.keepalive_interval < 2_000_000
