"""Tests for reloading a node's configuration with `systemctl reload`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.systemd.deployment import Deployment
from tests.systemd.sandbox.journal import ERROR

UNIT = "kvnode@n1"


@pytest.fixture
def node(host: Deployment) -> Iterator[Deployment]:
    """Start all nodes, and restore the configuration of n1 after the test."""
    host.start_all()
    yield host
    since = host.machine.journal_cursor()
    host.write_configuration("n1")
    host.machine.run("systemctl", "reload", UNIT)
    _reloaded(host, since)


def _reloaded(host: Deployment, since: str) -> dict[str, object]:
    """Wait for the node's "reloaded" log line and return its fields."""

    def logged() -> dict[str, object] | None:
        entries = host.machine.journal(UNIT, since=since)
        return next((entry.fields for entry in entries if entry.event == "reloaded"), None)

    found = host.machine.until(logged, "the end of the reload")
    assert found is not None
    return found


def test_reload_applies_reloadable_settings_and_reports_the_others(node: Deployment) -> None:
    """The log level changes at once. The status line lists the settings that need a restart."""
    pid = node.pid("n1")
    since = node.machine.journal_cursor()
    node.write_configuration("n1", {"log.level": '"debug"', "election.timeout_ms_min": "900"})
    node.machine.run("systemctl", "reload", UNIT)
    assert _reloaded(node, since)["applied"] == ["log.level = 'debug' (was 'info')"]
    waiting = "; a restart is needed for election.timeout_ms_min"
    node.machine.until(
        lambda: node.property("n1", "StatusText").endswith(waiting), "the restart notice in the status line"
    )
    assert (node.pid("n1"), node.property("n1", "ActiveState")) == (pid, "active")


def test_reload_of_an_invalid_file_fails_and_changes_nothing(node: Deployment) -> None:
    """The config check fails first and logs the reason, so the node is never signaled."""
    pid = node.pid("n1")
    since = node.machine.journal_cursor()
    node.write_configuration("n1", {"log.level": '"debug"', "election.timeout_min": "900"})
    assert node.machine.run("systemctl", "reload", UNIT, check=False).returncode
    entries = node.machine.journal(UNIT, since=since)
    assert any(
        "election.timeout_min: unknown field" in entry.message for entry in entries if entry.priority <= ERROR
    )
    assert not [entry for entry in entries if entry.event == "reloaded"]
    assert (node.pid("n1"), node.property("n1", "ActiveState")) == (pid, "active")
