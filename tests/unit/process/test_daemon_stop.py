"""Tests of the exit code of a node's shutdown."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvnode.process import daemon
from kvnode.process.daemon import Process
from kvnode.process.sd_notify import SystemdNotifier
from kvnode.storage.disk import DiskFailed


async def done() -> None:
    """Return immediately, like a shutdown step that succeeds."""


def make_process(drain: Any = done, stop: Any = done) -> Process:
    """Return a process whose node drains and stops with the given coroutine functions."""
    config: Any = SimpleNamespace(security=None)
    process: Any = Process(config, lambda: config, SystemdNotifier({}))
    process._watchdog = SimpleNamespace(stop=lambda: None)
    process._server = SimpleNamespace(set_health=lambda states: None, stop=lambda grace: done())
    recorder = SimpleNamespace(flush=lambda: None)
    process._node = SimpleNamespace(
        drain=drain,
        stop=lambda within: stop(),
        core=SimpleNamespace(telemetry=SimpleNamespace(recorder=recorder)),
    )
    process._history = SimpleNamespace(stop=lambda within: done())
    process._tracing = SimpleNamespace(shutdown=lambda within: None)
    return process  # type: ignore[no-any-return]


async def shut_down(process: Process) -> tuple[int, str]:
    """Stop the process and return its exit code and the critical error that it logged."""
    with capture_logs() as logs:
        code = await process._stop()
    return code, next((entry["error"] for entry in logs if entry["log_level"] == "critical"), "")


async def test_clean_shutdown_exits_with_0() -> None:
    assert await shut_down(make_process()) == (0, "")


async def test_failed_final_write_exits_as_a_disk_failure() -> None:
    """An operator must inspect the disk even though the shutdown was requested."""

    async def fail() -> None:
        raise DiskFailed("cannot sync")

    assert await shut_down(make_process(stop=fail)) == (74, "cannot sync")


async def test_hanging_shutdown_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon, "STOP_MAX", 0.01)
    assert await shut_down(make_process(drain=asyncio.Event().wait)) == (
        1,
        "the shutdown did not finish within 0.01 s",
    )


async def test_fatal_error_during_shutdown_exits_immediately() -> None:
    """The node may not acknowledge anything after the error, so draining is pointless."""
    process = make_process(drain=asyncio.Event().wait)
    asyncio.get_running_loop().call_soon(process._on_fatal, DiskFailed("cannot write"))
    code, error = await asyncio.wait_for(shut_down(process), 10)
    assert (code, "cannot write" in error) == (74, True)
