"""Decides when to ping a silent peer and when to abort (gRFC A8). It does no I/O and reads no clock."""

from __future__ import annotations

from typing import Any

from kvwire.core.connection import Connection

KEEPALIVE_PAYLOAD = b"kvwire/k"
"""The payload of keepalive PING frames."""
KEEPALIVE_GRACE_SECONDS = 0.1
KEEPALIVE_TIMED_OUT = "keepalive watchdog timeout: the peer did not answer a ping in time"


class Keepalive:
    """The keepalive state of one connection, which was made at the monotonic time `made_at`."""

    def __init__(self, connection: Connection[Any], made_at: float) -> None:
        self._connection = connection
        self._made_at = made_at
        self._pinged_at: float | None = None
        self._drained_at = made_at
        self._is_final_check = False

    def on_drained(self, now: float) -> None:
        """Restart the timeout, because a full socket has taken more bytes. The ping may be behind them."""
        self._drained_at = now
        self._is_final_check = False

    def check(self, now: float, interval: float, timeout: float) -> float | None:
        """Ping the peer if it has been silent for `interval` seconds.

        Return the seconds until the next check, or None if a ping got no response within `timeout` seconds.
        """
        connection = self._connection
        if self._pinged_at is not None:
            expires_at = max(self._pinged_at, self._drained_at) + timeout
            if connection.received_at >= self._pinged_at:
                self._pinged_at = None
                self._is_final_check = False
            elif now >= expires_at:
                if self._is_final_check:
                    return None
                # This process may have been stalled, so read any pending input before aborting.
                self._is_final_check = True
                return min(timeout, KEEPALIVE_GRACE_SECONDS)
            else:
                return expires_at - now
        idle = now - max(connection.received_at, self._made_at)
        if idle >= interval:
            self._pinged_at = now
            connection.ping(KEEPALIVE_PAYLOAD)
            return timeout
        return interval - idle
