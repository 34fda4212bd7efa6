"""Tests for the sd_notify messages that a node sends to systemd, over a real datagram socket."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.process.sd_notify import SystemdNotifier


class Listener:
    """The receiving end of the notification socket, which stands in for systemd."""

    def __init__(self, address: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(address)
        self.socket.setblocking(False)

    def received(self) -> list[str]:
        """Return the messages that have arrived since the last call."""
        messages = []
        while True:
            try:
                messages.append(self.socket.recv(4096).decode())
            except BlockingIOError:
                return messages


@pytest.fixture
def listener(tmp_path: Path) -> Iterator[Listener]:
    """Yield a listener on a socket file."""
    listener = Listener(str(tmp_path / "notify"))
    yield listener
    listener.socket.close()


def notifier_for(listener: Listener, **environ: str) -> SystemdNotifier:
    return SystemdNotifier({"NOTIFY_SOCKET": listener.socket.getsockname(), **environ})


def test_notifier_sends_each_message_in_order(listener: Listener) -> None:
    notifier = notifier_for(listener)
    notifier.extend_timeout(30)
    notifier.status("RECOVERING: 1,024 records")
    notifier.ready()
    notifier.ping_watchdog()
    notifier.stopping()
    assert listener.received() == [
        "EXTEND_TIMEOUT_USEC=30000000",
        "STATUS=RECOVERING: 1,024 records",
        "READY=1",
        "WATCHDOG=1",
        "STOPPING=1",
    ]
    notifier.close()


def test_reload_notification_has_a_monotonic_timestamp(listener: Listener) -> None:
    """systemd uses the timestamp to distinguish the reload's READY from an earlier one."""
    notifier = notifier_for(listener)
    notifier.reloading()
    state, timestamp = listener.received()[0].split("\n")
    assert state == "RELOADING=1"
    assert timestamp.startswith("MONOTONIC_USEC=")
    assert int(timestamp.partition("=")[2]) > 0
    notifier.close()


def test_unchanged_status_is_not_sent_again(listener: Listener) -> None:
    """The node sets its status every second, and it rarely changes."""
    notifier = notifier_for(listener)
    for text in ("one", "one", "two", "one"):
        notifier.status(text)
    assert listener.received() == ["STATUS=one", "STATUS=two", "STATUS=one"]
    notifier.close()


def test_abstract_socket_address_is_supported() -> None:
    """In containers, systemd listens on an abstract socket, whose name starts with "@"."""
    name = f"kvnode-test-{os.getpid()}"
    listener = Listener(f"\0{name}")
    notifier = SystemdNotifier({"NOTIFY_SOCKET": f"@{name}"})
    notifier.ready()
    assert listener.received() == ["READY=1"]
    notifier.close()
    listener.socket.close()


@pytest.mark.parametrize(
    "environ", [{}, {"NOTIFY_SOCKET": ""}, {"NOTIFY_SOCKET": "vsock:2:1234", "WATCHDOG_USEC": "1000"}]
)
def test_notifier_without_a_unix_socket_does_nothing(environ: dict[str, str]) -> None:
    notifier = SystemdNotifier(environ)
    notifier.ready()
    notifier.ping_watchdog()
    assert not notifier.is_enabled
    assert notifier.watchdog_timeout == 0


def test_notifier_never_blocks_or_raises(listener: Listener, tmp_path: Path) -> None:
    """Messages are dropped if the queue is full, the socket is gone or the notifier is closed."""
    notifier = notifier_for(listener)
    for number in range(10_000):
        notifier.status(f"{number}")
    assert len(listener.received()) < 10_000
    (tmp_path / "notify").unlink()
    notifier.ready()
    notifier.close()
    notifier.ready()


@pytest.mark.parametrize(
    ("process", "timeout"),
    [("", 30.0), (str(os.getpid()), 30.0), (str(os.getppid()), 0.0)],
    ids=["any", "me", "another"],
)
def test_watchdog_for_another_process_is_ignored(listener: Listener, process: str, timeout: float) -> None:
    """Child processes inherit the variables, so WATCHDOG_PID identifies the watched process."""
    notifier = notifier_for(listener, WATCHDOG_USEC="30000000", WATCHDOG_PID=process)
    assert notifier.watchdog_timeout == timeout
    notifier.close()


@pytest.mark.parametrize("text", ["", "0", "soon", "-5"])
def test_invalid_watchdog_timeout_disables_the_watchdog(listener: Listener, text: str) -> None:
    """An invalid value must not keep the node from starting."""
    notifier = notifier_for(listener, WATCHDOG_USEC=text)
    assert notifier.watchdog_timeout == 0
    notifier.close()
