"""Tests a real node's sd_notify messages from start to stop, with a socket in place of systemd."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.support import harness

WATCHDOG_S = 1.0


class Service:
    """A single-node cluster, and the socket that receives its notifications."""

    def __init__(self, directory: Path) -> None:
        self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.listener.bind(str(directory / "notify"))
        with closing(socket.create_server(("127.0.0.1", 0))) as taken:
            self.port = taken.getsockname()[1]
        self.config = directory / "n1.toml"
        self.write_config("")
        environ = {
            **os.environ,
            "NOTIFY_SOCKET": str(directory / "notify"),
            "WATCHDOG_USEC": str(int(WATCHDOG_S * 1e6)),
        }
        self.log = (directory / "log").open("wb")
        command = [sys.executable, "-m", "kvnode", "run", "--config", str(self.config)]
        self.process = subprocess.Popen(
            command, env=environ, stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log
        )

    def write_config(self, more: str, directory: str = "data") -> None:
        """Write the configuration file, with `more` appended."""
        self.config.write_text(
            f'[node]\nname = "n1"\nlisten = "127.0.0.1:{self.port}"\n'
            f'data_dir = "{self.config.with_name(directory)}"\ntransport = "{harness.TRANSPORT}"\n'
            '[cluster]\nid = "alone"\nshards = 2\nreplication_factor = 1\n'
            f"[storage]\nballast_size_bytes = 0\n{more}"
        )

    def receive_until(self, wanted: str, within_s: float = 60.0) -> list[str]:
        """Return the notifications up to and including the first that starts with `wanted`."""
        deadline = time.monotonic() + within_s
        received = []
        while not (received and received[-1].startswith(wanted)):
            self.listener.settimeout(max(0.001, deadline - time.monotonic()))
            try:
                received.append(self.listener.recv(4096).decode())
            except TimeoutError:
                raise AssertionError(
                    f"{wanted} did not arrive within {within_s} s; received {received}\n{self.log_text()}"
                ) from None
        return received

    def drain(self) -> list[str]:
        """Return the notifications that have arrived but have not been read yet."""
        self.listener.setblocking(False)
        messages = []
        with suppress(BlockingIOError):
            while True:
                messages.append(self.listener.recv(4096).decode())
        return messages

    def log_text(self) -> str:
        """Return the node's log."""
        return Path(self.log.name).read_text()

    def close(self) -> None:
        """Kill the node if it is still running, and close the log and the socket."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        self.log.close()
        self.listener.close()


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    """Start a node, without waiting until it is ready."""
    service = Service(tmp_path)
    yield service
    service.close()


def test_node_sends_ready_once_it_accepts_connections(service: Service) -> None:
    """READY is sent once, directly after a status."""
    before_ready = service.receive_until("READY=1")
    socket.create_connection(("127.0.0.1", service.port), 30).close()
    assert before_ready[0].startswith("EXTEND_TIMEOUT_USEC=")
    assert before_ready[1] == "STATUS=RECOVERING: replaying the WAL"
    assert before_ready[-2].startswith("STATUS=")
    status = service.receive_until("STATUS=ACTIVE: leads 2 of 2 shards, term 1, lag 0 entries")
    assert "READY=1" not in status


def test_frozen_node_sends_no_watchdog_pings(service: Service) -> None:
    """The pings resume when the process does."""
    service.receive_until("READY=1")
    for _ in range(4):
        service.receive_until("WATCHDOG=1")
    service.process.send_signal(signal.SIGSTOP)
    os.waitpid(service.process.pid, os.WUNTRACED)
    service.drain()  # Discard the notifications from before the freeze.
    service.listener.settimeout(WATCHDOG_S)
    with pytest.raises(TimeoutError):
        service.listener.recv(4096)
    service.process.send_signal(signal.SIGCONT)
    service.receive_until("WATCHDOG=1")


def test_sighup_applies_reloadable_settings_and_reports_the_rest(service: Service) -> None:
    """The log and the status report the result. An invalid file is ignored, and the node keeps running."""
    service.receive_until("READY=1")
    service.receive_until("STATUS=ACTIVE")
    service.write_config('[log]\nlevel = "debug"\n[election]\nrebalance_after_ms = 1234\n')
    service.process.send_signal(signal.SIGHUP)
    reloading = service.receive_until("READY=1")
    assert any(message.startswith("RELOADING=1\nMONOTONIC_USEC=") for message in reloading)
    assert any(
        message.endswith("; a restart is needed for election.rebalance_after_ms") for message in reloading
    )
    assert "\"applied\":[\"log.level = 'debug' (was 'info')\"]" in service.log_text()
    assert '"event":"these settings require a restart"' in service.log_text()

    service.write_config('[log]\nlevel = "loud"\n')
    service.process.send_signal(signal.SIGHUP)
    refused = service.receive_until("READY=1")
    assert any("the configuration was not reloaded: it is invalid" in message for message in refused)
    assert "not reloaded" in service.log_text()
    assert service.process.poll() is None


def test_sighup_during_startup_does_not_stop_node(service: Service) -> None:
    """WAL replay may take minutes, and log rotation or secret renewal may send SIGHUP at any time."""
    service.receive_until("STATUS=RECOVERING")
    service.process.send_signal(signal.SIGHUP)
    service.receive_until("READY=1")


def test_sigterm_sends_stopping_and_exits_with_0(service: Service) -> None:
    """STOPPING is sent before the shutdown begins, and no watchdog ping follows it."""
    service.receive_until("READY=1")
    service.process.send_signal(signal.SIGTERM)
    service.receive_until("STOPPING=1")
    assert service.process.wait(60) == 0
    assert service.drain() == ["STATUS=stopping"]
    assert [event for event in ("stopping", "stopped") if f'"event":"{event}"' in service.log_text()] == [
        "stopping",
        "stopped",
    ]
