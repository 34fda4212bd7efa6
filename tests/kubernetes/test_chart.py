"""Validates the chart's variants with a real API server, and tests the values that the chart refuses."""

from __future__ import annotations

import json
import re
import subprocess
import tomllib
from typing import Any

import pytest
import yaml

from kvnode import __version__
from kvnode.config.settings import Config
from tests.kubernetes.control_plane import CHART, Object, tool
from tests.kubernetes.workstation import Workstation
from tests.support.source_files import ROOT

VALUES = yaml.safe_load((CHART / "values.yaml").read_text())
SPREAD = {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}
VARIANTS: dict[str, Object] = {
    "default": {},
    "minimal": {
        "tls": {"mode": "none"},
        "antiAffinity": {"mode": "none"},
        "admin": {"enabled": False},
        "podDisruptionBudget": {"enabled": False},
        "podSecurityContext": None,
        "podLabels": None,
        "config": None,
        "backup": {"enabled": True, "existingClaim": "backups"},
        "restore": {"claim": "backups", "file": "monday.kvb"},
    },
    "everything": {
        "replicas": 12,
        "image": {"tag": "1", "pullSecrets": [{"name": "registry"}]},
        "cluster": {"id": "orders", "shards": 32, "replicationFactor": 5},
        "config": {
            "storage": {"quota_bytes": 10**10},
            "tracing": {"sample_ratio": 0.5},
            "log": {"level": "debug"},
        },
        "extraEnv": [{"name": "TZ", "value": "UTC"}],
        "tls": {
            "mode": "cert-manager",
            "certManager": {"issuerRef": {"name": "own", "kind": "ClusterIssuer"}},
        },
        "persistence": {"storageClass": "fast"},
        "antiAffinity": {"mode": "preferred"},
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "storage", "operator": "Exists"}],
        "topologySpreadConstraints": [SPREAD | {"labelSelector": {"matchLabels": {"team": "shop"}}}],
        "priorityClassName": "high",
        "podAnnotations": {"team": "shop"},
        "podLabels": {"team": "shop"},
        "backup": {"enabled": True, "credentialsSecret": "backup", "storageClass": "remote"},
        "restore": {"claim": "backups", "file": "monday.kvb"},
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    },
}
LONGEST_RELEASE = "r" * 38
APPLY = "kubectl create --dry-run=server --validate=strict --warnings-as-errors --filename -"


def helm(*arguments: str, values: Object) -> subprocess.CompletedProcess[str]:
    """Run a command of Helm that needs no cluster."""
    command = [tool("helm"), *arguments, str(CHART), "--values", "-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, timeout=120)


def render(values: Object, kind: str) -> list[Any]:
    """Return the objects of one kind."""
    done = helm("template", "orders", values=values)
    assert done.returncode == 0, done.stderr
    return [item for item in yaml.safe_load_all(done.stdout) if item and item["kind"] == kind]


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.smoke
def test_variant_passes_lint_strict_validation_and_pod_security(
    workstation: Workstation, variant: str
) -> None:
    (workstation.directory / "values.json").write_text(json.dumps(VARIANTS[variant]))
    chart = "deploy/helm/kvnode --values values.json"
    workstation.run(f"helm lint --strict {chart}")
    for operation in ("", "--is-upgrade"):
        workstation.run(f"helm template {LONGEST_RELEASE} {chart} {operation} | {APPLY}")


@pytest.mark.parametrize(
    ("edit", "message"),
    [("s/minReadySeconds/minReady/", "unknown field"), ("s/runAsNonRoot: true//", "violate PodSecurity")],
)
def test_validation_rejects_a_broken_chart(workstation: Workstation, edit: str, message: str) -> None:
    assert message in workstation.fail(f"helm template orders deploy/helm/kvnode | sed '{edit}' | {APPLY}")


@pytest.mark.smoke
def test_values_of_config_become_valid_settings() -> None:
    config_map = next(
        item for item in render(VARIANTS["everything"], "ConfigMap") if "wait.sh" in item["data"]
    )
    tree = tomllib.loads(config_map["data"]["kvnode.toml"])
    tree["node"] |= {"name": "orders-kvnode-11", "advertise": tree["cluster"]["seeds"]["orders-kvnode-11"]}
    config = Config.model_validate(tree | {"security": {"credentials": "tls"}})
    assert (config.storage.quota_bytes, config.tracing.sample_ratio, config.log.level) == (
        10**10,
        0.5,
        "debug",
    )
    assert list(config.cluster.members) == ["orders-kvnode-0", "orders-kvnode-1", "orders-kvnode-2"]


@pytest.mark.smoke
def test_service_monitor_selects_only_the_headless_service_and_sets_the_job_of_the_alerts() -> None:
    values = VARIANTS["everything"]
    (monitor,) = (item["spec"] for item in render(values, "ServiceMonitor"))
    wanted = monitor["selector"]["matchLabels"].items()
    (service,) = (item for item in render(values, "Service") if wanted <= item["metadata"]["labels"].items())
    assert service["spec"]["publishNotReadyAddresses"]
    assert monitor["endpoints"][0]["port"] in [port["name"] for port in service["spec"]["ports"]]
    job = service["metadata"]["labels"][monitor["jobLabel"]]
    assert f'up{{job="{job}"}}' in (ROOT / "monitoring/prometheus/alerts.yml").read_text()


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": 1}, "/replicas"),
        ({"replica": 5}, "'replica' not allowed"),
        ({"replicas": 13}, "raise replicasMax first"),
        ({"cluster": {"replicationFactor": 5}}, "replicas is only 3"),
        ({"config": {"cluster": {"id": "other"}}}, "config.cluster is not allowed"),
        ({"config": {"node": {"data_dir": "/data"}}}, "config.node.data_dir is not allowed"),
        ({"restore": {"file": "monday.kvb"}}, "restore.file needs restore.claim"),
    ],
)
def test_unsafe_values_are_refused(values: Object, message: str) -> None:
    assert message in helm("template", "orders", values=values).stderr


def test_upgrade_cannot_change_a_fixed_value(workstation: Workstation) -> None:
    workstation.run("helm install orders deploy/helm/kvnode")
    for value in ("cluster.id=other", "cluster.shards=16", "tls.mode=none", "persistence.size=1Ti"):
        output = workstation.fail(f"helm upgrade orders deploy/helm/kvnode --set {value}")
        assert f"{value.partition('=')[0]} cannot change" in output


def test_cluster_that_is_down_can_be_reconfigured_which_stops_an_unfinished_removal(
    workstation: Workstation,
) -> None:
    """No pod runs in this test, so every hook that needs one times out, and its job stays active."""
    chart = "orders deploy/helm/kvnode --set jobs.requireHealthy=false,replicas"
    deadlines = "kubectl get jobs --output jsonpath={..activeDeadlineSeconds}"
    workstation.run(f"helm install {chart}=4")
    for change in (
        # After `kubectl scale`, the next upgrade to three replicas must still remove the fourth member.
        f"helm upgrade {chart}=4,config.log.level=debug; kubectl scale sts orders-kvnode --replicas 3",
        f"helm uninstall orders; helm install {chart}=4",
    ):
        assert "pre-upgrade hooks failed" in workstation.fail(f"helm upgrade {chart}=3 --timeout 1s")
        assert workstation.run(deadlines) == "3660"
        workstation.run(change)
        assert "sync-members" not in workstation.run("kubectl get jobs")


def test_removal_does_not_start_before_the_health_check_has_passed(workstation: Workstation) -> None:
    workstation.run("helm install orders deploy/helm/kvnode --set replicas=4")
    output = workstation.fail("helm upgrade orders deploy/helm/kvnode --set replicas=3 --timeout 1s")
    assert "check-health" in output
    assert "sync-members" not in workstation.run("kubectl get jobs")


def test_output_without_hooks_can_be_applied_repeatedly_and_removes_no_member(
    workstation: Workstation,
) -> None:
    template = "helm template orders deploy/helm/kvnode --no-hooks --set backup.enabled=true"
    for values in ("replicas=4", "replicas=5,image.tag=next"):
        output = workstation.run(f"{template},{values} | kubectl apply --filename -")
        assert re.findall(r"^job.batch/orders-kvnode-(\w+)-\w+ created", output, re.MULTILINE) == [
            "bind",
            "add",
        ]


def test_installation_does_not_ignore_or_overwrite_existing_volumes(workstation: Workstation) -> None:
    workstation.run("helm install orders deploy/helm/kvnode --set replicas=4")
    workstation.plane.wait_for(
        f"/api/v1/namespaces/{workstation.namespace}/persistentvolumeclaims/data-orders-kvnode-3"
    )
    workstation.run("helm uninstall orders")
    install = "helm install orders deploy/helm/kvnode --set"
    assert "install with at least 4 replicas" in workstation.fail(f"{install} replicas=3")
    assert "a restore needs new volumes" in workstation.fail(
        f"{install} restore.claim=backups,restore.file=a"
    )
    workstation.run(f"{install} replicas=4")


def paths_in(values: Object, documented: set[str], prefix: str = "") -> set[str]:
    """Return the dotted paths of the values, without descending into those that are documented as a whole."""
    paths = set()
    for key, value in values.items():
        is_group = isinstance(value, dict) and value and prefix + key not in documented
        paths |= paths_in(value, documented, f"{prefix}{key}.") if is_group else {prefix + key}
    return paths


@pytest.mark.smoke
def test_table_in_the_guide_has_exactly_the_values_of_the_chart() -> None:
    table = (ROOT / "docs/kubernetes.md").read_text().partition("## Values")[2]
    documented = set(re.findall(r"`([\w.]+)`", " ".join(re.findall(r"^\|([^|]*)", table, re.MULTILINE))))
    assert paths_in(VALUES, documented) == documented


@pytest.mark.smoke
def test_chart_has_the_version_of_the_product() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__
