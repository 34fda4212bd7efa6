"""Static checks of the installed unit files and example configurations."""

from __future__ import annotations

import re
import stat

import pytest

from kvnode.config.settings import Config
from kvnode.process.daemon import STOP_MAX
from tests.support.source_files import ROOT
from tests.systemd.deployment import Deployment

EXAMPLES = ROOT / "systemd" / "examples"

UNITS = ("kvnode@n1.service", "kvnode.target")


@pytest.mark.smoke
def test_units_pass_systemd_analyze_verify_without_output(host: Deployment) -> None:
    """The output must be checked, because an unknown setting does not change the exit code."""
    done = host.machine.run(
        "systemd-analyze", "verify", "--man=no", "--recursive-errors=no", *UNITS, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_verification_reports_a_misspelled_setting(host: Deployment) -> None:
    host.machine.add_drop_in("kvnode@n1.service", "misspelt", "[Service]\nProtectSystems=strict\n")
    done = host.machine.run(
        "systemd-analyze", "verify", "--man=no", "--recursive-errors=no", *UNITS, check=False
    )
    host.machine.remove_drop_in("kvnode@n1.service", "misspelt")
    assert "ProtectSystems" in done.stderr


def test_security_exposure_score_is_at_most_1_1(host: Deployment) -> None:
    """Few services score below 1. The threshold catches changes that weaken the unit's hardening."""
    host.machine.run("systemd-analyze", "security", "--threshold=11", UNITS[0])


def test_boot_creates_the_service_user_and_directories(host: Deployment) -> None:
    """The user cannot log in and can only read the configuration. Only root can access the secrets."""
    machine = host.machine
    user = machine.run("getent", "passwd", "kvnode").stdout.strip().split(":")
    assert 0 < int(user[2]) < 1000
    assert user[6] == "/usr/sbin/nologin"
    found = {}
    for path in ("/etc/kvnode", "/etc/kvnode/credentials", "/var/lib/kvnode"):
        status = machine.path(path).stat()
        found[path] = stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid
    group = int(user[3])
    assert found == {
        "/etc/kvnode": (0o750, 0, group),
        "/etc/kvnode/credentials": (0o700, 0, 0),
        "/var/lib/kvnode": (0o755, 0, 0),
    }


def test_three_host_examples_describe_one_cluster() -> None:
    """Each also puts its data directory where the unit allows the node to write."""
    configs = [Config.load(EXAMPLES / f"{name}.toml", {}, {}) for name in ("n1", "n2", "n3")]
    assert configs[0].cluster == configs[1].cluster == configs[2].cluster
    for config in configs:
        assert config.cluster.members[config.node.name] == config.node.listen
        assert str(config.node.data_dir) == f"/var/lib/kvnode/{config.node.name}"


def test_two_node_examples_share_a_zone_but_no_port_or_directory() -> None:
    """The shared zone keeps the replicas of a shard on different hosts."""
    configs = [Config.load(EXAMPLES / f"{name}.toml", {}, {}) for name in ("kv1a", "kv1b")]
    assert configs[0].cluster == configs[1].cluster
    assert {config.node.zone for config in configs} == {"kv1"}
    assert (
        len({address for config in configs for address in (config.node.listen, config.metrics.listen)}) == 4
    )
    for config in configs:
        assert config.cluster.members[config.node.name] == config.node.listen
        assert str(config.node.data_dir) == f"/var/lib/kvnode/{config.node.name}"


def _settings() -> dict[str, float]:
    """Return the unit's numeric settings, with durations in seconds."""
    found = re.findall(
        r"^(\w+)=(\d+)(s|min|)$", (ROOT / "systemd" / "kvnode@.service").read_text(), re.MULTILINE
    )
    return {name: float(number) * {"min": 60, "s": 1, "": 1}[unit] for name, number, unit in found}


def test_restart_limits_end_every_crash_loop_in_the_failed_state() -> None:
    """A node that hangs during or after startup reaches the start limit within the limit's interval.

    A node that fails at once reaches the limit within a minute, assuming that a start takes 5 s.
    """
    unit = _settings()
    start_s = 5.0
    starts = unit["StartLimitBurst"]
    restart_delay_s = unit["RestartSec"]
    abort_s = unit["TimeoutAbortSec"]
    assert starts * (start_s + restart_delay_s) < 60
    assert starts * (unit["TimeoutStartSec"] + abort_s + restart_delay_s) < unit["StartLimitIntervalSec"]
    assert (
        starts * (start_s + unit["WatchdogSec"] + abort_s + restart_delay_s) < unit["StartLimitIntervalSec"]
    )


@pytest.mark.smoke
def test_stop_timeout_exceeds_the_nodes_own_shutdown_deadline() -> None:
    """A node that cannot shut down then exits and logs the reason before systemd kills it."""
    assert _settings()["TimeoutStopSec"] > STOP_MAX + 3
