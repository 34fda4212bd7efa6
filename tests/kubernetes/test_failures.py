"""Tests releases with other values than the guide's through full disks and the loss of pods and volumes."""

from __future__ import annotations

import json
import re

import pytest

from tests.kubernetes.cert_manager import issue_certificates
from tests.kubernetes.control_plane import ApiError, until
from tests.kubernetes.images import IMAGE
from tests.kubernetes.node import ZONE
from tests.kubernetes.workstation import PATIENT_KVCTL, RESTRICTED, Workstation
from tests.support.cluster import STABLE_LEADERS

pytestmark = [pytest.mark.timeout(1800), pytest.mark.usefixtures("with_node")]

KVCTL = f"kubectl exec deploy/kvnode-admin -- {PATIENT_KVCTL}"
SELECTOR = "--selector app.kubernetes.io/component=node"


def why_not_ready(workstation: Workstation, number: int) -> str:
    """Return the response to a node's readiness probe, or "" if the probe succeeds."""
    try:
        path = f"/api/v1/namespaces/{workstation.namespace}/pods/kvnode-{number}:9401/proxy/readyz"
        workstation.plane.request("GET", path)
    except ApiError as error:
        return str(error)
    return ""


def wait_for_reason(workstation: Workstation, numbers: range, text: str) -> None:
    """Wait until these nodes fail their readiness probes for a reason. Fail if one of them is ready."""

    def has_reason() -> bool:
        reasons = [why_not_ready(workstation, number) for number in numbers]
        assert all(reasons), "the empty nodes have bootstrapped a second cluster"
        return all(text in reason for reason in reasons)

    until(has_reason, repr(text))


def issue_all_certificates(workstation: Workstation, last: str) -> None:
    """Act as cert-manager until the secret `last` exists."""

    def issue() -> bool:
        issue_certificates(workstation)
        return last in workstation.objects("secrets")

    until(issue, last)
    issue_certificates(workstation)


def test_cluster_survives_restart_of_all_pods_and_is_never_bootstrapped_twice(
    workstation: Workstation,
) -> None:
    # The notes say how to repair an installation whose pods have never become ready.
    install = "helm install kvnode deploy/helm/kvnode --set tls.mode=cert-manager,replicas=4"
    notes = workstation.run(f"{install},config.log.level=wrong")
    until(lambda: len(workstation.nodes()) == 4, "the first pods")
    (uninstall,) = re.findall(r"helm .* uninstall .*", notes)
    workstation.run(f"{uninstall}; {install}")
    until(lambda: "has no certificate yet" in workstation.log("kvnode-0"), "the advice")
    issue_all_certificates(workstation, "kvnode-3-tls")
    workstation.run("kubectl rollout status statefulset/kvnode; kubectl rollout status deploy/kvnode-admin")
    workstation.run(f"{KVCTL} put greeting hello")

    # A pod from `kubectl scale` waits, and the upgrade that it asks for restarts no pod.
    workstation.run("kubectl scale statefulset kvnode --replicas 5")
    until(lambda: "run helm upgrade with --set replicas=5" in workstation.log("kvnode-4"), "the advice")
    before = workstation.nodes()
    workstation.run("helm upgrade kvnode deploy/helm/kvnode --reset-then-reuse-values --set replicas=5")
    issue_all_certificates(workstation, "kvnode-4-tls")
    workstation.run(f"kubectl rollout status statefulset/kvnode; {KVCTL} health --wait 240")
    assert workstation.nodes() == before

    # kubectl can miss the deletion of a pod that is created again at once, and would then wait forever.
    workstation.run(f"kubectl delete pods {SELECTOR} --wait=false")
    old = {pod.uid for pod in before.values()}
    until(
        lambda: sum(pod.is_ready and pod.uid not in old for pod in workstation.nodes().values()) == 5,
        "all pods to be ready",
    )
    assert workstation.run(f"{KVCTL} get greeting") == "hello\n"

    # All bootstrap members lose their volumes while the other nodes are down.
    workstation.run("kubectl scale statefulset kvnode --replicas 0")
    until(lambda: not workstation.nodes(), "all pods to stop")
    workstation.run(
        """
        kubectl delete pvc data-kvnode-0 data-kvnode-1 data-kvnode-2
        kubectl scale statefulset kvnode --replicas 3
        """
    )
    wait_for_reason(workstation, range(3), "but kvnode-3, kvnode-4 do not respond")
    workstation.run("kubectl scale statefulset kvnode --replicas 5")
    wait_for_reason(workstation, range(3), "is a member with a different data directory")


def test_pods_get_their_zone_their_extras_and_the_certificates_of_a_keyspace(
    workstation: Workstation,
) -> None:
    shared = {"name": "shared", "mountPath": "/shared"}
    container = RESTRICTED | {"image": IMAGE, "volumeMounts": [shared]}
    values = {
        "tls": {"mode": "cert-manager"},
        "zones": {"enabled": True},
        "keyspaces": {
            "own": {"port": 2379, "tlsSecret": "etcd", "clientCaSecret": "etcd", "access": "any-certificate"},
            "default": {"port": 2380},
            "migrated": {"port": 2381, "create": False},
        },
        "extraEnvFrom": [{"secretRef": {"name": "settings"}}],
        "extraVolumes": [{"name": "shared", "emptyDir": {}}],
        "extraVolumeMounts": [shared],
        "extraInitContainers": [container | {"name": "before", "command": ["mkdir", "/shared/spans"]}],
        "extraContainers": [container | {"name": "beside", "command": ["sleep", "infinity"]}],
    }
    (workstation.directory / "values.json").write_text(json.dumps(values))
    workstation.run(
        f"""
        kvctl cert new etcd server=server:2379 --host kvnode.{workstation.namespace}.svc.cluster.local
        kubectl create secret generic etcd --from-file etcd/server
        kubectl create secret generic settings --from-literal KVNODE_TRACING__FILE=/shared/spans/all.json
        helm install kvnode deploy/helm/kvnode --values values.json
        """
    )
    issue_all_certificates(workstation, "kvnode-2-tls")
    workstation.run(
        """
        kubectl rollout status statefulset/kvnode
        helm upgrade kvnode deploy/helm/kvnode --reset-then-reuse-values --wait --wait-for-jobs
        kubectl exec kvnode-0 --container beside -- test -e /shared/spans/all.json
        kubectl get secret kvnode-admin-tls --output 'jsonpath={.data.ca\\.crt}' | base64 --decode > ca.crt
        """
    )
    nodes = json.loads(workstation.run(f"{KVCTL} node list -o json"))["nodes"]
    assert [node["zone"] for node in nodes] == [ZONE] * 3
    keyspaces = json.loads(workstation.run(f"{KVCTL} etcd list -o json"))["keyspaces"]
    assert [keyspace["name"] for keyspace in keyspaces] == ["default", "own"]
    put = {"key": "a2V5"}
    client = "--cacert etcd/admin/ca.crt --cert etcd/admin/tls.crt --key etcd/admin/tls.key"
    assert workstation.call_etcd("kvnode", 2379, "kv/put", put, client)["header"]["revision"] == "2"
    # The refusal shows that curl has accepted the certificate from cert-manager for the service's name.
    assert "error" in workstation.call_etcd("kvnode", 2380, "kv/put", put, "--cacert ca.crt")


def test_full_disks_keep_the_pods_ready_and_can_be_backed_up_to_a_volume(workstation: Workstation) -> None:
    install = "helm install kvnode deploy/helm/kvnode --wait --set tls.mode=none"
    # Nodes without disk space cannot elect a leader, so a stalled process must not cause an election.
    stable = ",".join(f"config.{name}={value}" for name, value in STABLE_LEADERS.items())
    # These commands reach the cluster as a new client does, through the service of the ready pods.
    kvctl = f"{KVCTL} --endpoints kvnode:7401"
    workstation.run(
        f"""
        {install},backup.enabled=true,config.faults.enabled=true,{stable}
        {KVCTL} put kept hello
        {KVCTL} put deleted hello
        for n in 0 1; do {KVCTL} node cordon kvnode-$n --wait 240; done
        for n in 0 1 2; do kubectl exec kvnode-$n -- sh -c '! cat /dev/zero > /var/lib/kvnode/filler'; done
        """
    )
    put = f"{KVCTL} put refused {'x' * 100_000}"  # A small value would fit into the stores' free pages.
    until(lambda: "is full" in workstation.attempt(put)[1], "full stores")
    assert workstation.run(f"{kvctl} del deleted").startswith("deleted")

    # Without space even for the WAL, the nodes only serve reads. That needs leaders that have committed an
    # entry of their term, which the range shows. The last node leads all shards, so none changes its leader.
    workstation.run(f"{KVCTL} range --count")
    workstation.run(f"for n in 0 1 2; do {KVCTL} fault disk kvnode-$n --full --for 3600; done")
    until(lambda: workstation.attempt(f"{KVCTL} health")[1].count("out of disk space") == 3, "full disks")
    workstation.run(
        """
        kubectl create job backup --from cronjob/kvnode-backup
        kubectl wait job/backup --for condition=complete --timeout 5m
        """
    )
    until(lambda: not any(why_not_ready(workstation, number) for number in range(3)), "ready nodes")
    workstation.run(f"kubectl wait pods {SELECTOR} --for condition=Ready --timeout 5m")
    assert workstation.run(f"{kvctl} get kept") == "hello\n"

    workstation.run(
        f"""
        helm uninstall kvnode --cascade foreground --wait
        kubectl delete pvc {SELECTOR}
        {install},cluster.id=again,restore.claim=kvnode-backup,restore.file=.
        """
    )
    assert workstation.run(f"{kvctl} get kept") == "hello\n"
