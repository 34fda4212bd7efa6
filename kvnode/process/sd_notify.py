"""Sends readiness, status and watchdog notifications to systemd (sd_notify(3)).

Notifications are datagrams of `NAME=VALUE` lines, sent to the socket in NOTIFY_SOCKET. Without that variable,
as in a terminal or a container, nothing is sent. A notification that cannot be delivered immediately is
dropped, so that systemd can never block the node.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping

from kvnode.types import Seconds

_MICROSECONDS = 1_000_000


class SystemdNotifier:
    """Notifies the service manager that `environ` names. With an empty `environ`, it does nothing."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._address = _address(environ.get("NOTIFY_SOCKET", ""))
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) if self._address else None
        if self._socket:
            self._socket.setblocking(False)
        self.watchdog_timeout: Seconds = _watchdog_timeout(environ) if self._socket else 0.0
        """The time without a ping after which systemd kills the process. 0 means no watchdog."""
        self._status = ""

    @property
    def is_enabled(self) -> bool:
        """True if there is a service manager to notify."""
        return self._socket is not None

    def ready(self) -> None:
        """Report that the start or a reload has completed."""
        self._send("READY=1")

    def reloading(self) -> None:
        """Report that a reload has begun. Call `ready` when it completes."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        """Report that the shutdown has begun."""
        self._send("STOPPING=1")

    def ping_watchdog(self) -> None:
        """Ping the watchdog."""
        self._send("WATCHDOG=1")

    def extend_timeout(self, seconds: Seconds) -> None:
        """Ask systemd to wait another `seconds` from now for the start or the shutdown."""
        self._send(f"EXTEND_TIMEOUT_USEC={int(seconds * _MICROSECONDS)}")

    def status(self, text: str) -> None:
        """Set the line that `systemctl status` shows. An unchanged line is not sent again."""
        if text != self._status:
            self._status = text
            self._send(f"STATUS={text}")

    def _send(self, message: str) -> None:
        if self._socket:
            try:
                self._socket.sendto(message.encode(), self._address)
            except OSError:  # The socket is gone or its queue is full.
                pass

    def close(self) -> None:
        """Close the socket. Later notifications are ignored."""
        if self._socket:
            self._socket.close()
            self._socket = None


def _address(name: str) -> str:
    """Return the socket's path or abstract ("@") name, or "" if `name` is not a Unix socket address."""
    if name.startswith("@"):
        return "\0" + name[1:]
    return name if name.startswith("/") else ""


def _watchdog_timeout(environ: Mapping[str, str]) -> Seconds:
    """Return WATCHDOG_USEC in seconds, or 0 if it is unset or meant for another process."""
    microseconds = environ.get("WATCHDOG_USEC", "")
    process = environ.get("WATCHDOG_PID", "")
    is_for_this_process = not process or process == str(os.getpid())
    return int(microseconds) / _MICROSECONDS if is_for_this_process and microseconds.isdecimal() else 0.0
