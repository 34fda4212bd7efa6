"""Tests that systemd restarts a failed node only if that can help, and that the journal shows the cause."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from tests.systemd.deployment import Deployment
from tests.systemd.sandbox.journal import CRITICAL, ERROR
from tests.systemd.sandbox.machine import Machine

UNASSIGNED_ADDRESS = "192.0.2.99:7409"
"""An address that no interface of the machine has."""
SLEEP = "import time; time.sleep(1000)"
CRASH_LOOPING, HANGING, MISCONFIGURED, DISK_FAILED = (
    f"kvnode@{name}.service" for name in ("n9", "n8", "n7", "n6")
)
"""The units of nodes that crash in a loop, hang at startup, are misconfigured, or have a failed disk."""


@pytest.fixture(scope="module", autouse=True)
def crash_loop_cursor(one_host: Deployment) -> str:
    """Start a node that crash-loops while the other tests run, and return a journal cursor from before."""
    # Add all drop-ins first, because systemd resets its start counters when it reloads units.
    python = "ExecStart=\nExecStart=/opt/kvnode/bin/python -c"
    one_host.machine.add_drop_in(
        HANGING, "hangs", f"[Service]\nTimeoutStartSec=5s\nRestart=no\n{python} {SLEEP!r}\n"
    )
    one_host.machine.add_drop_in(DISK_FAILED, "fails", f"[Service]\n{python} 'import sys; sys.exit(74)'\n")
    one_host.write_configuration("n9", {"security.allow_insecure": "true"}, alone_at=UNASSIGNED_ADDRESS)
    # This fixture runs again if other modules ran in between.
    one_host.machine.run("systemctl", "stop", CRASH_LOOPING)
    one_host.machine.run("systemctl", "reset-failed", CRASH_LOOPING, check=False)
    since = one_host.machine.journal_cursor()
    one_host.machine.run("systemctl", "start", "--no-block", CRASH_LOOPING)
    return since


def _await_failed(machine: Machine, unit: str) -> dict[str, str]:
    """Wait until a unit is in the failed state, and return its properties."""

    def failed() -> dict[str, str] | None:
        shown = machine.show(unit, "ActiveState", "Result", "NRestarts", "ExecMainStatus")
        return shown if shown["ActiveState"] == "failed" else None

    found = machine.until(failed, f"the failure of {unit}")
    assert found is not None
    return found


def _misspelt_setting(host: Deployment) -> None:
    host.write_configuration("n7", {"node.lisen": '"127.0.0.1:7407"'}, alone_at="127.0.0.1:7407")


def _directory_of_a_newer_release(host: Deployment) -> None:
    host.write_configuration("n7", alone_at="127.0.0.1:7407")
    host.machine.write("/var/lib/kvnode/n7/FORMAT", "kvnode data format 99\nwritten by kvnode 9.1.0\n")
    host.machine.run("chown", "-R", "kvnode:kvnode", "/var/lib/kvnode/n7")


@pytest.mark.parametrize(
    ("prepare", "unit", "code", "pattern"),
    [
        (_misspelt_setting, MISCONFIGURED, 78, "node.lisen: unknown field .* did you mean listen"),
        (_directory_of_a_newer_release, MISCONFIGURED, 65, "has data format 99, .* Install kvnode 9.1.0"),
        (lambda _: None, DISK_FAILED, 74, "Failed to start"),
    ],
    ids=["configuration", "data", "disk"],
)
def test_node_is_not_restarted_after_a_permanent_error(
    host: Deployment, prepare: Callable[[Deployment], None], unit: str, code: int, pattern: str
) -> None:
    """A restart cannot fix an invalid configuration, an unknown data format or a failed disk."""
    machine = host.machine
    prepare(host)
    since = machine.journal_cursor()
    assert machine.run("systemctl", "start", unit, check=False).returncode
    shown = machine.show(unit, "ActiveState", "Result", "NRestarts", "ExecMainStatus")
    assert shown == {
        "ActiveState": "failed",
        "Result": "exit-code",
        "NRestarts": "0",
        "ExecMainStatus": str(code),
    }
    errors = [entry.message for entry in machine.journal(unit, since=since) if entry.priority <= ERROR]
    assert any(re.search(pattern, message) for message in errors), errors


def test_node_that_hangs_at_startup_is_aborted_with_a_traceback(host: Deployment) -> None:
    machine = host.machine
    since = machine.journal_cursor()
    assert machine.run("systemctl", "start", HANGING, check=False).returncode
    assert machine.show(HANGING, "Result")["Result"] == "timeout"
    messages = [entry.message for entry in machine.journal(HANGING, since=since)]
    assert "Fatal Python error: Aborted" in messages
    assert '  File "<string>", line 1 in <module>' in messages


def test_crash_loop_ends_in_the_failed_state_with_the_reason_in_the_journal(
    host: Deployment, crash_loop_cursor: str
) -> None:
    """systemd stops retrying after six starts, and the journal has the error of each."""
    machine = host.machine
    shown = _await_failed(machine, CRASH_LOOPING)
    entries = machine.journal(CRASH_LOOPING, since=crash_loop_cursor)
    ending = (shown["Result"], shown["ExecMainStatus"], shown["NRestarts"])
    assert ending == ("exit-code", "1", "6"), "\n".join(entry.message for entry in entries)
    assert CRASH_LOOPING in machine.run("systemctl", "--failed", "--plain", "--no-legend").stdout
    reasons = [entry for entry in entries if entry.event == "cannot start"]
    assert [entry.priority for entry in reasons] == [CRITICAL] * 6
    assert all(UNASSIGNED_ADDRESS.partition(":")[0] in str(entry.fields["error"]) for entry in reasons)
    assert any("Start request repeated too quickly" in entry.message for entry in entries)
    assert any("Failed to start" in entry.message and entry.priority <= ERROR for entry in entries)
    # The unit cannot be started again until the operator resets it.
    assert machine.run("systemctl", "start", CRASH_LOOPING, check=False).returncode
    machine.run("systemctl", "reset-failed", CRASH_LOOPING)
    assert machine.show(CRASH_LOOPING, "ActiveState")["ActiveState"] == "inactive"
