"""Tests for the doctor's findings about settings that are valid but probably unintended."""

from __future__ import annotations

import pytest

from kvnode.config.sources import ConfigError
from kvnode.doctor.finding import Severity
from kvnode.doctor.settings import check_invalid, check_settings, is_loopback, is_public
from tests.support.doctor_targets import MEMBERS, make_config

LOCAL = {f"cluster__members.{name}": f"127.0.0.1:740{name[1]}" for name in MEMBERS}
TOO_FEW_SHARDS = {"cluster__shards": "5", "cluster__members.n4": "10.0.0.4:7401"}


def test_default_three_node_config_yields_only_a_summary() -> None:
    (finding,) = check_settings(make_config(), "n1.toml")
    assert finding == (
        "configuration",
        Severity.OK,
        "n1.toml: node n1 of cluster orders, 3 members, 1 shard if the cluster is new",
        "",
    )


@pytest.mark.parametrize(
    ("settings", "severity", "message"),
    [
        (
            {"cluster__replication_factor": "2"},
            Severity.WARNING,
            "is 2: it survives no more failures than 1 does",
        ),
        ({"cluster__replication_factor": "1"}, Severity.WARNING, "each shard is stored on a single node"),
        (TOO_FEW_SHARDS, Severity.WARNING, "cluster.shards is 5 for 4 nodes"),
        (
            {"node__listen": "127.0.0.1:7401", "node__advertise": MEMBERS["n1"]},
            Severity.PROBLEM,
            "n2, n3 cannot reach",
        ),
        (
            {"node__listen": "[::1]:7401", "node__advertise": MEMBERS["n1"]},
            Severity.PROBLEM,
            "n2, n3 cannot reach",
        ),
        (
            {"node__advertise": "localhost:7401", "cluster__members.n1": "localhost:7401"},
            Severity.PROBLEM,
            "a loopback address that n2, n3 cannot reach",
        ),
        (
            {"cluster__members.n3": "127.0.0.1:7403"},
            Severity.WARNING,
            "loopback addresses for n3, but this node is at 10.0.0.1",
        ),
        (
            {"node__listen": "0.0.0.0:7401", "node__advertise": MEMBERS["n1"]},
            Severity.WARNING,
            "can read and write everything",
        ),
        (
            {"node__listen": "[::]:7401", "node__advertise": MEMBERS["n1"]},
            Severity.WARNING,
            "can read and write everything",
        ),
        ({"metrics__listen": "0.0.0.0:9100"}, Severity.WARNING, "can read the metrics"),
        ({"metrics__listen": "8.8.8.8:9100"}, Severity.WARNING, "can read the metrics"),
        ({"faults__enabled": "true"}, Severity.WARNING, "faults.enabled is true"),
        ({"log__level": "debug"}, Severity.WARNING, "log.level is debug"),
        ({"storage__ballast_size_bytes": "0"}, Severity.WARNING, "storage.ballast_size_bytes is 0"),
    ],
)
def test_suspicious_setting_yields_one_finding_with_advice(
    settings: dict[str, str], severity: Severity, message: str
) -> None:
    _, *found = check_settings(make_config(**settings), "")
    assert [finding.severity for finding in found] == [severity]
    assert message in found[0].found
    assert found[0].advice


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"cluster__replication_factor": "1"}, "a running cluster, use: kvctl node replication-factor 3"),
        ({"cluster__replication_factor": "2"}, "a running cluster, use: kvctl node replication-factor 3"),
        (TOO_FEW_SHARDS, "before the first start, or run kvctl split afterwards"),
    ],
)
def test_advice_says_what_can_be_changed_later(settings: dict[str, str], advice: str) -> None:
    """The replication factor can be changed later, but the number of shards cannot."""
    _, found = check_settings(make_config(**settings), "")
    assert found.advice.endswith(advice)


def test_two_node_cluster_gets_a_single_warning() -> None:
    """The even replication factor has the same cause, so it gets no warning of its own."""
    config = make_config()
    two = config.cluster.model_copy(
        update={"members": dict(list(MEMBERS.items())[:2]), "replication_factor": 2}
    )
    _, *found = check_settings(config.model_copy(update={"cluster": two}), "")
    assert [finding.found[:29] for finding in found] == ["cluster.members has two nodes"]


@pytest.mark.parametrize(
    "settings", [{"metrics__listen": "127.0.0.1:9100"}, {"node__listen": MEMBERS["n1"]}, LOCAL]
)
def test_private_and_loopback_addresses_get_no_warning(settings: dict[str, str]) -> None:
    if settings is LOCAL:
        settings = {**settings, "node__listen": "127.0.0.1:7401"}
    assert len(check_settings(make_config(**settings), "")) == 1


def test_each_configuration_error_becomes_a_problem() -> None:
    with pytest.raises(ConfigError) as refused:
        make_config(cluster__replication_factor="0", log__levle="info")
    found = check_invalid(refused.value)
    assert [finding.severity for finding in found] == [Severity.PROBLEM, Severity.PROBLEM]
    assert "did you mean level?" in "".join(finding.found for finding in found)


@pytest.mark.parametrize(
    ("address", "loopback", "open_to_all"),
    [
        ("127.0.0.1:1", True, False),
        ("127.8.0.1:1", True, False),
        ("localhost:1", True, False),
        ("[::1]:1", True, False),
        ("10.1.2.3:1", False, False),
        ("[fd00::1]:1", False, False),
        ("192.168.0.1:1", False, False),
        ("db1.example:1", False, False),
        ("0.0.0.0:1", False, True),
        ("[::]:1", False, True),
        ("1.1.1.1:1", False, True),
        ("[2606:4700::1]:1", False, True),
    ],
)
def test_addresses_are_classified_as_loopback_private_or_public(
    address: str, loopback: bool, open_to_all: bool
) -> None:
    assert (is_loopback(address), is_public(address)) == (loopback, open_to_all)
