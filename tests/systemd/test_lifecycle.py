"""Tests for starting, stopping, crashing and hanging nodes under systemd, with three on one machine."""

from __future__ import annotations

import asyncio
import re
import socket

import pytest

import kvclient
from kvnode.history.store import FILE_NAME
from tests.support import downtime
from tests.systemd.deployment import Deployment
from tests.systemd.sandbox.journal import ERROR, Entry


def _position(entries: list[Entry], text: str) -> int:
    """Return the index of the first journal entry that contains `text`."""
    found = [number for number, entry in enumerate(entries) if text in entry.message]
    assert found, f"{text!r} is not among {[entry.message for entry in entries]}"
    return found[0]


async def _write(client: kvclient.AsyncClient, keys: list[str]) -> None:
    await asyncio.gather(*(client.put(key, f"value of {key}") for key in keys))


async def _missing(client: kvclient.AsyncClient, keys: list[str]) -> list[str]:
    found = await asyncio.gather(*(client.get(key) for key in keys))
    return [
        key
        for key, value in zip(keys, found, strict=True)
        if value is None or value.text != f"value of {key}"
    ]


@pytest.mark.smoke
def test_systemctl_start_returns_only_once_the_node_is_serving(host: Deployment) -> None:
    # Bootstrap the cluster first: a node that waits for the other initial members reports readiness earlier.
    host.start_all()
    host.stop()
    since = host.machine.journal_cursor()
    host.start()
    for address in host.addresses.values():
        ip, _, port = address.partition(":")
        host.machine.call(lambda endpoint=(ip, int(port)): socket.create_connection(endpoint, 5).close())  # type: ignore[misc]
    for name in host.names:
        entries = host.machine.journal(f"kvnode@{name}", since=since)
        assert _position(entries, '"event":"recovered"') < _position(entries, '"event":"serving"')
        assert _position(entries, '"event":"serving"') < _position(entries, f"Started kvnode@{name}")


def test_status_line_shows_led_shards_term_and_lag(host: Deployment) -> None:
    host.start_all()
    expected = re.compile(r"ACTIVE: leads \d of 8 shards, term [1-9]\d*, lag \d+ entries")
    for name in host.names:
        host.machine.until(
            lambda name=name: expected.fullmatch(host.property(name, "StatusText")), f"the status of {name}"
        )  # type: ignore[misc]


@pytest.mark.smoke
def test_acknowledged_writes_survive_sigkill_of_all_nodes(host: Deployment) -> None:
    """systemd restarts the nodes without operator action."""
    host.start_all()
    keys = [f"killed/{number}" for number in range(50)]
    host.with_client(lambda client: _write(client, keys))
    before = {name: host.restarts(name) for name in host.names}
    host.machine.run("systemctl", "kill", "--signal=KILL", *(f"kvnode@{name}" for name in host.names))
    for name in host.names:
        host.await_restart(name, before[name])
    assert host.with_client(lambda client: _missing(client, keys)) == []


def test_history_reaches_the_disk_within_the_units_sandbox(host: Deployment) -> None:
    """SQLite makes system calls that the rest of a node does not."""
    host.start_all()
    host.stop()
    query = "import sqlite3, sys; next(sqlite3.connect(sys.argv[1]).execute('select 1 from intervals'))"
    for name in host.names:
        host.machine.run("python3", "-c", query, f"/var/lib/kvnode/{name}/history/{FILE_NAME}")


def test_watchdog_restarts_a_hung_node(host: Deployment) -> None:
    """A node with a hung disk stops pinging the watchdog. The journal gets its stacks, and no data is lost.

    SIGSTOP cannot simulate the hang. systemd sends SIGCONT after SIGABRT, so the main thread would keep
    running while another thread prints its stack, and that stack would often be incomplete.
    """
    machine = host.machine
    machine.add_drop_in(
        "kvnode@n2.service",
        "watchdog",
        "[Service]\nWatchdogSec=5s\nEnvironment=KVNODE_FAULTS__ENABLED=true\n",
    )
    host.stop("n2")
    host.start_all()
    keys = [f"hung/{number}" for number in range(20)]
    host.with_client(lambda client: _write(client, keys))
    before = host.restarts("n2")
    since = machine.journal_cursor()
    machine.run("kvctl", "--endpoints", host.addresses["n2"], "fault", "disk", "n2", "--delay", "60000")
    host.with_client(lambda client: _write(client, keys))
    host.await_restart("n2", before)
    messages = [entry.message for entry in machine.journal("kvnode@n2", since=since)]
    machine.remove_drop_in("kvnode@n2.service", "watchdog")
    host.stop("n2")  # The next test must not inherit the short watchdog timeout.
    host.start_all()
    assert any("Watchdog timeout (limit 5s)!" in message for message in messages)
    assert any("Failed with result 'watchdog'" in message for message in messages)
    assert "Fatal Python error: Aborted" in messages
    assert any(
        re.match(r'  File ".*kvnode/process/daemon.py", line \d+ in run_node', message)
        for message in messages
    )
    assert host.with_client(lambda client: _missing(client, keys)) == []


def test_node_under_load_shuts_down_gracefully(host: Deployment) -> None:
    """The node transfers its leaderships, exits with 0 and is not restarted. No request fails."""
    host.start_all()
    busiest = max(host.names, key=host.leads)
    since = host.machine.journal_cursor()
    unit = f"kvnode@{busiest}"

    async def stop_under_load(client: kvclient.AsyncClient) -> downtime.Record:
        async with downtime.Load(client, 8, {"put": 16}, pause_s=0.0, name="stop") as load:
            await load.progress()
            await asyncio.to_thread(host.stop, busiest)
        return load.record

    assert host.with_client(stop_under_load).failed == []
    shown = host.machine.show(unit, "ActiveState", "Result", "ExecMainStatus")
    assert shown == {"ActiveState": "inactive", "Result": "success", "ExecMainStatus": "0"}
    entries = host.machine.journal(unit, since=since)
    # Ignore earlier entries, because rebalancing may have moved a leadership before the stop.
    stop = entries[_position(entries, '"event":"stopping"') :]
    positions = [
        _position(stop, text)
        for text in ('"role":"follower"', '"event":"stopped"', "Deactivated successfully")
    ]
    assert positions == sorted(positions)
    assert not [entry for entry in entries if entry.priority <= ERROR]


def test_node_is_not_restarted_after_sigterm(host: Deployment) -> None:
    """SIGTERM causes a clean exit even if it does not come from systemd."""
    host.start_all()
    host.machine.run("kill", "-TERM", str(host.pid("n3")))
    host.machine.until(lambda: host.property("n3", "ActiveState") == "inactive", "the exit of n3")
    assert host.property("n3", "Result") == "success"


def test_target_stops_all_nodes_and_starts_the_enabled_ones(host: Deployment) -> None:
    """Starting multi-user.target, as a boot does, has the same effect as starting kvnode.target."""
    machine = host.machine
    host.start_all()

    def states() -> list[str]:
        return [host.property(name, "ActiveState") for name in host.names]

    machine.run("systemctl", "enable", "--quiet", "kvnode@n1", "kvnode@n2")
    for start in ("kvnode.target", "multi-user.target"):
        machine.run("systemctl", "stop", "kvnode.target")  # This does not wait for the nodes to exit.
        machine.until(lambda: states() == ["inactive"] * 3, "the exit of all nodes")
        machine.run("systemctl", "start", start)
        assert states() == ["active", "active", "inactive"]
    machine.run("systemctl", "disable", "--quiet", "kvnode@n1", "kvnode@n2")
