"""Validates the chart's variants with a real API server, and tests the values that the chart refuses."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from pyrage.x25519 import Identity

from kvcommon.hashing import automatic_shards
from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING, TXN_OPERATIONS_CEILING
from kvctl.cli.errors import ExitCode
from kvnode import __version__
from kvnode.config.settings import Config
from tests.kubernetes.control_plane import CHART, Object, tool, until
from tests.kubernetes.workstation import RESTRICTED, Workstation
from tests.support.programs import program
from tests.support.source_files import ROOT

VALUES = yaml.safe_load((CHART / "values.yaml").read_text())
SPREAD = {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}
VARIANTS: dict[str, Object] = {
    "default": {},
    "volume": {"backup": {"enabled": True, "storageClass": "remote"}, "zones": {"enabled": True}},
    "continuous": {
        "backup": {
            "enabled": True,
            "continuous": True,
            "caSecret": "store-ca",
            "serviceAccountName": "default",
        },
        "restore": {"url": "s3://backups/old/", "at": "2026-03-01T14:30:00Z"},
        "prometheusRule": {"enabled": True},
        "serviceMonitor": {"enabled": True},
    },
    "minimal": {
        "tls": {"mode": "none"},
        "antiAffinity": {"mode": "none"},
        "admin": {"enabled": False},
        "podDisruptionBudget": {"enabled": False},
        "podSecurityContext": None,
        "podLabels": None,
        "config": None,
        "keyspaces": None,
        "extraVolumeMounts": None,
        "roles": None,
        "users": None,
        "backup": {"enabled": True, "existingClaim": "2026"},
        "restore": {"claim": "2026", "file": "monday.kvb"},
    },
    "everything": {
        "replicas": 12,
        "image": {"tag": "1", "pullSecrets": [{"name": "registry"}]},
        "cluster": {"id": "orders", "shards": 32, "replicationFactor": 5},
        "config": {
            "storage": {"quota_bytes": 10**10},
            "tracing": {"sample_ratio": 0.5},
            "log": {"level": "debug"},
            "etcd": {"listen": {"eu.west": "[::]:2381"}},
        },
        "keyspaces": {
            "shop": {"port": 2379, "options": {"history-revisions": 10**7}},
            "k8s": {"port": 2380, "tlsSecret": "own", "clientCaSecret": "own", "access": "any-certificate"},
        },
        "roles": {"shop/all": {"write": ["etcd/{shop}"]}, "monitor": {"operator": True}},
        "users": {"shop/app": {"roles": ["shop/all"], "passwordSecret": "password"}},
        "zones": {"enabled": True},
        "extraEnv": [{"name": "TZ", "value": "UTC"}],
        "extraEnvFrom": [{"secretRef": {"name": "tracing"}}],
        "extraVolumes": [{"name": "spans", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "spans", "mountPath": "/spans"}],
        "extraInitContainers": [RESTRICTED | {"name": "before", "image": "other"}],
        "extraContainers": [RESTRICTED | {"name": "beside", "image": "other"}],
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
        "backup": {
            "enabled": True,
            "credentialsSecret": "on",
            "url": "s3://backups/orders/",
            "storeSecret": "store",
            "encryptTo": [str(Identity.generate().to_public()) for _ in range(2)],
        },
        "restore": {"url": "s3://backups/old/", "identitySecret": "key"},
        "prometheusRule": {"enabled": True, "backupAgeHoursMax": 2, "labels": {"release": "prometheus"}},
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    },
}
UNCHECKED = "orders deploy/helm/kvnode --set jobs.checkSettings=false,jobs.requireHealthy=false"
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
    assert config.etcd.listen == {"shop": "0.0.0.0:2379", "k8s": "0.0.0.0:2380", "eu.west": "[::]:2381"}
    assert config.etcd.access == {"k8s": "any-certificate"}


@pytest.mark.parametrize(("replicas", "factor", "shards"), [(3, 3, 0), (5, 5, 0), (6, 3, 0), (3, 3, 32)])
def test_number_of_shards_is_the_one_that_the_nodes_would_choose(
    replicas: int, factor: int, shards: int
) -> None:
    values = {"replicas": replicas, "cluster": {"replicationFactor": factor, "shards": shards}}
    config_map = next(item for item in render(values, "ConfigMap") if "wait.sh" in item["data"])
    tree = tomllib.loads(config_map["data"]["kvnode.toml"])
    assert tree["cluster"]["shards"] == (shards or automatic_shards(replicas, factor))


def test_any_nested_value_of_config_survives_the_conversion_to_toml() -> None:
    section = {"a": {'b."c': [1, 10**12, 0.25, True, {"d": "<é\n\\>"}], "e": {}, "f": []}}
    (config_map,) = render({"config": {"section": section | {"unset": None}}}, "ConfigMap")
    assert tomllib.loads(config_map["data"]["kvnode.toml"])["section"] == section


@pytest.mark.smoke
def test_both_services_have_the_port_of_each_keyspace() -> None:
    headless, client = render(VARIANTS["everything"], "Service")
    for service in (headless, client):
        assert {port["port"] for port in service["spec"]["ports"]} >= {7401, 2379, 2380, 2381}


@pytest.mark.smoke
def test_continuous_backup_and_restore_get_the_stores_ca_and_service_account() -> None:
    values = VARIANTS["continuous"]
    pods = {
        item["metadata"]["name"]: item["spec"]["template"]["spec"]
        for item in (*render(values, "Deployment"), *render(values, "Job"))
    }
    backup, restore, admin = (pods[f"orders-kvnode-{name}"] for name in ("backup", "restore", "admin"))
    assert not render(values, "CronJob")
    assert backup["containers"][0]["command"][2:] == ["follow", "/var/lib/kvnode-backup", "--keep", "7d"]
    assert "--at=2026-03-01T14:30:00Z" in restore["containers"][0]["args"]
    for pod in (backup, restore):
        assert {"name": "SSL_CERT_FILE", "value": "/etc/kvnode/store/ca.crt"} in pod["containers"][0]["env"]
        assert {"name": "store-ca", "secret": {"secretName": "store-ca"}} in pod["volumes"]
    assert [pod.get("serviceAccountName") for pod in (backup, restore, admin)] == ["default", "default", None]


def test_backups_are_not_deleted_without_a_number_to_keep() -> None:
    (job,) = render({"backup": {"enabled": True, "keep": 0}}, "CronJob")
    assert "--keep" not in job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["command"]


def test_alert_fires_for_an_old_backup_of_this_release_only(tmp_path: Path) -> None:
    (rule,) = render(VARIANTS["everything"], "PrometheusRule")
    labels = {"namespace": "default", "service": "orders-kvnode-headless"}
    alert = {
        "exp_labels": labels | {"severity": "warning"},
        "exp_annotations": rule["spec"]["groups"][0]["rules"][0]["annotations"],
    }
    series = 'kvnode_last_backup_timestamp_seconds{{namespace="default",service="{}-kvnode-headless"}}'
    test = {
        "interval": "1m",
        "input_series": [
            {"series": series.format("orders"), "values": "3600+0x300"},
            {"series": series.format("current"), "values": "0+60x300"},
            {"series": series.format("never"), "values": "0+0x300"},
        ],
        "alert_rule_test": [
            {"alertname": "KvnodeBackupTooOld", "eval_time": "3h", "exp_alerts": []},
            {"alertname": "KvnodeBackupTooOld", "eval_time": "4h", "exp_alerts": [alert]},
        ],
    }
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(rule["spec"]))
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "tests": [test]}))
    subprocess.run([program("promtool"), "test", "rules", "test.yml"], cwd=tmp_path, check=True, timeout=120)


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
        ({"config": {"metrics": {"listen": "127.0.0.1:9401"}}}, "config.metrics.listen must be"),
        ({"config": {"node": {"listen": "0.0.0.0:7402"}}}, "config.node.listen must be"),
        ({"keyspaces": {"a": {"port": 2379}, "b": {"port": 2379}}}, "the same port as the keyspace a"),
        ({"keyspaces": {"a": {"port": 9401}}}, "the same port as the metrics"),
        ({"keyspaces": {"a": {"port": 2379, "access": "anyone"}}}, "tlsSecret"),
        ({"users": {"a": {"roles": ["admin"], "passwordSecret": "a"}}}, "cannot have a password"),
        ({"users": {"a": {"roles": ["admin", "typo"]}}}, "the unknown role typo"),
        ({"users": {"admin": {"roles": ["admin"]}}}, "built in"),
        ({"roles": {"admin": {}}}, "built in"),
        ({"keyspaces": {"a": {"port": 2379, "options": {"history": "1h"}}}}, "'history' not allowed"),
        ({"keyspaces": {"a": {"port": 2379, "options": {"history-age": "1y"}}}}, "options/history-age"),
        ({"config": {"etcd.listen": {"a": "0.0.0.0:2379"}}}, "is not the name of a section"),
        ({"config": {"etcd": {"listen.a": "0.0.0.0:2379"}}}, "is not the name of a section"),
        ({"backup": {"encryptTo": ["age1truncated"]}}, "not a public key"),
        ({"backup": {"url": "https://store/backups/"}}, "backup.url is not of the form"),
        ({"prometheusRule": {"enabled": True}}, "set serviceMonitor.enabled"),
        ({"restore": {"file": "monday.kvb"}}, "restore.file needs restore.claim"),
        ({"restore": {"file": "monday.kvb", "claim": "a", "url": "s3://a/b"}}, "exclude each other"),
    ],
)
def test_unsafe_values_are_refused(values: Object, message: str) -> None:
    assert message in helm("template", "orders", values=values).stderr


@pytest.mark.parametrize(
    "values",
    [
        {"config": {"tracing": {"otlp_headers": "authorization=hunter2"}}},
        {"config": {"tracing": {"otlp_endpoint": "https://user:hunter2@collector"}}},
        {"backup": {"url": "s3://user:hunter2@backups/orders/"}},
        {"restore": {"url": "s3://backups/orders/?key=hunter2"}},
        {"backup": {"encryptTo": ["AGE-SECRET-KEY-hunter2"]}},
    ],
)
def test_credentials_in_values_are_refused_without_being_printed(values: Object) -> None:
    done = helm("template", "orders", values=values)
    assert "checks.yaml" in done.stderr
    assert "hunter2" not in done.stdout + done.stderr


def test_schema_has_the_limits_of_a_keyspace() -> None:
    keyspace = json.loads((CHART / "values.schema.json").read_text())["properties"]["keyspaces"]
    options = keyspace["additionalProperties"]["properties"]["options"]["properties"]
    assert options["max-txn-ops"]["maximum"] == TXN_OPERATIONS_CEILING
    assert options["max-request-bytes"]["maximum"] == REQUEST_SIZE_BYTES_CEILING


def test_releases_in_a_namespace_with_the_longest_name_have_different_cluster_ids() -> None:
    outputs = [helm("template", name, "--namespace", "n" * 63, values={}).stdout for name in ("a", "b")]
    (first,), (second,) = (re.findall(r'^ *id = "(.{63})"$', output, re.MULTILINE) for output in outputs)
    assert first != second


@pytest.mark.parametrize("code", [ExitCode.UNAVAILABLE, ExitCode.OUTCOME_UNKNOWN, ExitCode.REFUSED])
def test_declarations_wait_only_for_an_unavailable_cluster(code: ExitCode, tmp_path: Path) -> None:
    """The substitute for kvctl fails the first attempt to set the password, and keeps the second's input."""
    (job,) = (item for item in render(VARIANTS["everything"], "Job") if "declare" in item["metadata"]["name"])
    (container,) = job["spec"]["template"]["spec"]["containers"]
    (variable,) = (item["name"] for item in container["env"] if "valueFrom" in item)
    script = f'[ "$2" = password ] || exit 0; mkdir tried && exit {code.value}; cat > password'
    (tmp_path / "kvctl").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "kvctl").chmod(0o755)
    password = " -n \\t %s *\n"
    environment = {"PATH": f"{tmp_path}:{os.defpath}", variable: password}
    done = subprocess.run(container["command"], cwd=tmp_path, env=environment, timeout=120)
    if code is ExitCode.REFUSED:
        assert done.returncode == code
    else:
        assert (done.returncode, (tmp_path / "password").read_text()) == (0, password)


def test_removed_values_leave_nothing_in_the_pods(workstation: Workstation) -> None:
    def template() -> Any:
        return workstation.objects("statefulsets", "apis/apps/v1")["orders-kvnode"]["spec"]["template"]

    kept = ("cluster", "tls", "persistence", "replicas")
    values = {name: value for name, value in VARIANTS["everything"].items() if name not in kept}
    (workstation.directory / "values.json").write_text(json.dumps(values))
    workstation.run(f"helm install {UNCHECKED}")
    before = template()
    upgrade = f"helm upgrade {UNCHECKED} --reset-then-reuse-values"
    workstation.run(f"{upgrade} --values values.json")
    assert template() != before
    workstation.run(f"{upgrade} --set {','.join(f'{name}=null' for name in values)}")
    assert template() == before


def test_upgrade_stops_the_unfinished_jobs_of_a_failed_upgrade(workstation: Workstation) -> None:
    def jobs() -> set[str]:
        return set(workstation.objects("jobs", "apis/batch/v1"))

    workstation.run(f"helm install {UNCHECKED}")
    upgrade = f"helm upgrade {UNCHECKED},replicas=4,roles.app.read"
    workstation.fail(f"{upgrade}={{all}} --wait --timeout 1s")
    outdated = jobs()
    workstation.run(f"{upgrade}={{less}}")
    assert len(outdated) == len(jobs()) == 2
    assert not outdated & jobs()


def test_missing_secret_of_a_job_fails_the_upgrade_or_the_restore(workstation: Workstation) -> None:
    chart = "orders deploy/helm/kvnode --set"
    workstation.run("kubectl create secret generic wrong --from-literal other=value")
    restore = f"helm install --timeout 1s {chart} restore.url=s3://backups/a,restore.identitySecret=wrong"
    assert "wrong has no key identity" in workstation.fail(restore)
    workstation.run(f"helm install {chart} users.a/b.roles={{admin}},users.a/b.passwordSecret=later")
    for values, message in (
        ("users.a/b.roles={admin},users.a/b.passwordSecret=wrong", "wrong has no key password"),
        ("backup.enabled=true,backup.storeSecret=missing", "missing does not exist"),
        ("backup.enabled=true,backup.credentialsSecret=missing", "missing does not exist"),
    ):
        assert message in workstation.fail(f"helm upgrade --timeout 1s {chart} {values}")


def test_upgrade_cannot_change_a_fixed_value(workstation: Workstation) -> None:
    workstation.run("helm install orders deploy/helm/kvnode")
    automatic = workstation.run(
        "helm upgrade orders deploy/helm/kvnode --dry-run=server --set cluster.shards=0"
    )
    assert "shards = 4" in automatic
    for value in ("cluster.id=other", "cluster.shards=16", "tls.mode=none", "persistence.size=1Ti"):
        output = workstation.fail(f"helm upgrade orders deploy/helm/kvnode --set {value}")
        assert f"{value.partition('=')[0]} cannot change" in output


def test_cluster_that_is_down_can_be_reconfigured_which_stops_an_unfinished_removal(
    workstation: Workstation,
) -> None:
    """No pod runs in this test, so every hook that needs one times out, and its job stays active."""
    chart = f"{UNCHECKED},replicas"
    deadlines = "kubectl get jobs --output jsonpath={..activeDeadlineSeconds}"
    workstation.run(f"helm install {chart}=4")
    for change in (
        # After `kubectl scale`, the next upgrade to three replicas must still remove the fourth member.
        f"helm upgrade {chart}=4,config.log.level=debug; kubectl scale sts orders-kvnode --replicas 3",
        f"helm uninstall orders; helm install {chart}=4",
    ):
        # On a busy machine, Helm may time out at an earlier hook.
        until(
            lambda: "sync-members" in workstation.fail(f"helm upgrade {chart}=3 --timeout 1s"), "the removal"
        )
        assert workstation.run(deadlines) == "3660"
        workstation.run(change)
        assert "sync-members" not in workstation.run("kubectl get jobs")


def test_removal_does_not_start_before_the_checks_have_passed(workstation: Workstation) -> None:
    workstation.run("helm install orders deploy/helm/kvnode --set replicas=4")
    upgrade = "helm upgrade orders deploy/helm/kvnode --timeout 1s --set replicas=3"
    assert "check-settings" in workstation.fail(upgrade)
    assert "check-health" in workstation.fail(f"{upgrade},jobs.checkSettings=false")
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
    for source in ("restore.claim=backups,restore.file=a", "restore.url=s3://backups/a"):
        assert "a restore needs new volumes" in workstation.fail(f"{install} {source}")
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
