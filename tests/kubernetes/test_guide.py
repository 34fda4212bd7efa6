"""Runs the commands of docs/kubernetes.md in order, and checks what the page promises between them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kubernetes.control_plane import ApiError, Object, until
from tests.kubernetes.workstation import PATIENT_KVCTL, Pod, Workstation
from tests.support.doc_commands import blocks, difference
from tests.support.s3 import S3Server, start_s3
from tests.support.source_files import ROOT
from tests.systemd.sandbox.network import OWN_ADDRESS

UPGRADE = "helm upgrade orders deploy/helm/kvnode --reset-then-reuse-values"
KVCTL = f"kubectl exec deploy/orders-kvnode-admin -- {PATIENT_KVCTL}"
ETCD_KEY = {"key": "a2V5"}
ETCD_VALUE = "dmFsdWU="


@pytest.fixture
def namespace() -> str:
    """Use the namespace of the page's examples."""
    return "default"


@pytest.fixture
def s3(workstation: Workstation) -> Iterator[S3Server]:
    """Run an object store that the pods can reach, and write the page's file `store.env`."""
    with ExitStack() as stack:
        server = workstation.plane.network.call(lambda: stack.enter_context(start_s3(OWN_ADDRESS)))
        variables = "".join(f"{name}={value}\n" for name, value in server.environment.items())
        (workstation.directory / "store.env").write_text(variables)
        yield server


class Guide:
    """The page's commands, and the release that they install."""

    def __init__(self, workstation: Workstation) -> None:
        self.workstation = workstation
        page = (ROOT / "docs/kubernetes.md").read_text()
        self.remaining = blocks(
            page.replace("-- kvctl", f"-- {PATIENT_KVCTL}").replace("--wait 60", "--wait 240")
        )
        self.followed = ""

    def follow(self, section: str) -> None:
        """Run the commands of the next section, which must have this title."""
        assert self.remaining[0].section == section
        while self.remaining and self.remaining[0].section == section:
            block = self.remaining.pop(0)
            self.followed += block.commands
            if block.is_repeatable:
                until(lambda block=block: self.workstation.attempt(block.commands)[0] == 0, block.commands)
            code, output = self.workstation.attempt(block.commands)
            assert code == block.exit_code, f"line {block.line}\n{output}"
            assert not (problem := difference(block.expected, output)), (
                f"line {block.line}: {problem}\n{output}"
            )

    def nodes(self, count: int) -> list[Pod | None]:
        """Return the pods of the first nodes."""
        pods = self.workstation.nodes()
        return [pods.get(number) for number in range(count)]

    def members(self) -> list[str]:
        """Return the members' names without their common prefix, once all have joined and no shard moves.

        The list also has nodes that ask to join, such as a removed pod that restarts before it is deleted.
        Only those have both a uid and a reason to wait.
        """

        def settled() -> list[str]:
            listed = json.loads(self.workstation.run(f"{KVCTL} node list -o json"))
            members = [
                node["member"]
                for node in listed["nodes"]
                if not (node["member"]["uid"] and node["waits_for"])
            ]
            if listed["moving"] or not all(member["uid"] for member in members):
                return []
            return sorted(member["name"].removeprefix("orders-kvnode-") for member in members)

        return until(settled, "the end of all joins and moves")

    def call_etcd(self, method: str, body: Object) -> Object:
        """Call the keyspace `shop` through the service, as the declared user with its password."""
        options = "--cacert orders/admin/ca.crt"
        login = {"name": "app", "password": "example"}
        token = self.workstation.call_etcd("orders-kvnode", 2379, "auth/authenticate", login, options)[
            "token"
        ]
        options += f" --header 'Authorization: {token}'"
        return self.workstation.call_etcd("orders-kvnode", 2379, method, body, options)

    def start_writer(self) -> None:
        """Run writer.py in a pod that is like the admin's, and wait for its first write."""
        deployment = self.workstation.objects("deployments", "apis/apps/v1")["orders-kvnode-admin"]
        spec = deployment["spec"]["template"]["spec"] | {"restartPolicy": "Never"}
        script = Path(__file__).with_name("writer.py").read_text()
        uri = "kv://orders-kvnode.default.svc.cluster.local:7401?timeout=240"
        spec["containers"][0]["command"] = ["/opt/kvnode/bin/python", "-c", script, uri]
        pod = {"metadata": {"name": "writer"}, "spec": spec}
        self.workstation.plane.request("POST", "/api/v1/namespaces/default/pods", pod)
        self.workstation.run("kubectl wait pod/writer --for condition=Ready --timeout 5m")
        self.wait_for_write()

    def wait_for_write(self) -> None:
        """Wait until the writer has made progress. Fail if it has ended."""
        before = self.workstation.log("writer")
        until(lambda: self.workstation.log("writer") != before or self._has_writer_ended(), "another write")
        assert not self._has_writer_ended(), self.workstation.log("writer")[-3000:]

    def stop_writer(self) -> int:
        """Let the writer check all its writes, and return their number."""
        self.workstation.run("kubectl exec writer -- sh -c 'kill 1'")
        until(self._has_writer_ended, "the end of the writer")
        *numbers, last = self.workstation.log("writer").splitlines()
        assert last == "all writes are stored", "\n".join([*numbers[-30:], last])
        return int(numbers[-1]) + 1

    def _has_writer_ended(self) -> bool:
        return bool(self.workstation.objects("pods")["writer"]["status"]["phase"] != "Running")


def declare(guide: Guide) -> None:
    """The keyspace is served, and a later change of the declarations restarts no pod."""
    workstation = guide.workstation
    guide.follow("Declare keyspaces, users and roles")
    assert "error" not in guide.call_etcd("kv/put", ETCD_KEY | {"value": ETCD_VALUE})
    before = guide.nodes(3)
    prefixes = ["", "it's $(HOME) $$ `id`"]
    options = {"history-age": "2h", "history-revisions": 10**15, "max-txn-ops": 10_000}
    values = {"roles": {"odd": {"read": prefixes}}, "keyspaces": {"shop": {"options": options}}}
    (workstation.directory / "more.json").write_text(json.dumps(values))
    workstation.run(f"{UPGRADE} --values more.json --wait --wait-for-jobs")
    roles = {
        role["name"]: role for role in json.loads(workstation.run(f"{KVCTL} role list -o json"))["roles"]
    }
    assert sorted(roles["odd"]["read"]) == prefixes
    (keyspace,) = json.loads(workstation.run(f"{KVCTL} etcd list -o json"))["keyspaces"]
    assert (keyspace["keys"], keyspace["retention"]["age_s"]) == (1, 7200)
    assert (keyspace["retention"]["revisions"], keyspace["limits"]["txn_operations_max"]) == (10**15, 10_000)
    assert guide.nodes(3) == before


def add_node(guide: Guide) -> None:
    """The upgrade adds a member, and the shards are split, without a restart of any pod."""
    before = guide.nodes(3)
    guide.follow("Add nodes")
    assert guide.members() == ["0", "1", "2", "3"]
    assert guide.nodes(3) == before


def update(guide: Guide) -> None:
    """The rolling update stops a pod only after the previous one has become ready."""
    before = {pod.uid for pod in guide.workstation.nodes().values()}
    have_served = set(before)

    def is_done() -> bool:
        pods = guide.workstation.nodes().values()
        have_served.update(pod.uid for pod in pods if pod.is_ready)
        assert sum(pod.uid in have_served and not pod.is_stopping for pod in pods) >= 3
        return upgrade.done()

    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(guide.follow, "Change settings or the image")
        until(is_done, "the rolling update")
        upgrade.result()
    assert not before & {pod.uid for pod in guide.workstation.nodes().values()}
    dump = "kubectl exec orders-kvnode-0 -- kvnode config dump --config /etc/kvnode/config/kvnode.toml"
    assert "slow_ms = 250" in guide.workstation.run(dump)


def make_mistakes(guide: Guide) -> None:
    """Wrong settings stop no pod, a mistake that no check finds stops one, and neither blocks an upgrade."""
    workstation = guide.workstation
    before = guide.nodes(4)
    guide.follow("Checks before an upgrade")
    for values, message in (
        ("config.tracing.file=/spans.json", "cannot write spans"),
        ("keyspaces.shop.tlsSecret=missing", "/etc/kvnode/keyspaces/shop/tls.crt"),
    ):
        assert message in workstation.fail(f"{UPGRADE} --set {values}")
    assert guide.nodes(4) == before
    workstation.run(f"{UPGRADE} --set resources.requests.cpu=999")

    def has_halted() -> bool:
        *others, last = guide.nodes(4)
        requests = last and last.manifest["spec"]["containers"][0]["resources"]["requests"]
        return bool(requests and requests["cpu"] == "999") and all(pod and pod.is_ready for pod in others)

    until(has_halted, "a pod that cannot start")
    workstation.run(f"{UPGRADE} --set resources.requests.cpu=null --wait --wait-for-jobs")
    workstation.run(f"{KVCTL} health --wait 240")
    assert guide.nodes(3) == before[:3]


def roll_back_failed_removal(guide: Guide) -> None:
    """Helm times out, but its job removes the node. The rollback adds the node again."""
    unchecked = "jobs.checkSettings=false,jobs.requireHealthy=false"
    guide.workstation.fail(f"{UPGRADE} --set replicas=3,{unchecked} --timeout 1ms")
    until(lambda: guide.workstation.nodes()[3].restarts, "the removed node to exit")
    guide.workstation.run("helm rollback orders")
    assert guide.members() == ["0", "1", "2", "3~2"]
    guide.workstation.run(f"{KVCTL} health --wait 240")


def remove_node_and_reuse_its_volume(guide: Guide) -> None:
    """The node comes back as a new member, and a rollback removes it again."""
    before = guide.nodes(3)
    guide.follow("Remove nodes")
    assert guide.members() == ["0", "1", "2"]
    guide.workstation.run(f"{UPGRADE} --set replicas=4 --wait")
    assert "3~3" in guide.members()
    guide.workstation.run("helm rollback orders --wait")
    assert guide.members() == ["0", "1", "2"]
    assert guide.nodes(3) == before


def replace_volume(guide: Guide) -> None:
    """While the empty node waits, neither an upgrade nor an eviction may stop another node."""
    guide.follow("Replace a lost volume")
    before = guide.nodes(3)
    output = guide.workstation.fail(f"{UPGRADE} --set config.log.level=debug,jobs.healthTimeoutSeconds=0")
    assert "orders-kvnode-check-health" in output
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "orders-kvnode-0"}}
    path = "/api/v1/namespaces/default/pods/orders-kvnode-0/eviction"
    with pytest.raises(ApiError, match="would violate the pod's disruption budget"):
        guide.workstation.plane.request("POST", path, eviction)
    guide.follow("Confirm the replacement")
    assert guide.members() == ["0", "1~2", "2"]
    assert guide.nodes(3) == before


def lose_all_volumes(guide: Guide) -> None:
    """The pods come back as an empty cluster."""
    before = {pod.uid for pod in guide.workstation.nodes().values()}
    guide.workstation.run(
        """
        kubectl delete pvc --all --wait=false
        kubectl delete pods --selector app.kubernetes.io/component=node --wait=false
        """
    )
    until(
        lambda: (
            sum(pod.is_ready and pod.uid not in before for pod in guide.workstation.nodes().values()) == 3
        ),
        "an empty cluster",
    )
    assert "does not exist" in guide.workstation.fail(f"{KVCTL} get greeting")


def restore_after_a_failed_attempt(guide: Guide) -> None:
    """The secrets are lost too. The first attempt lacks them, and the second one lacks the private key."""
    guide.follow("Restore a backup")
    guide.workstation.run("kubectl delete secrets --all")
    install = (
        "helm install orders deploy/helm/kvnode --values orders.yaml --set restore.url=s3://backups/orders/"
    )
    assert "the secret orders-store does not exist" in guide.workstation.fail(install)
    creations = r"^(?:for .*\n.*kubectl create secret .*\ndone|kubectl create secret .*)$"
    guide.workstation.run("\n".join(re.findall(creations, guide.followed, re.MULTILINE)))
    assert "--identity" in guide.workstation.fail(install)
    guide.workstation.run(
        "helm uninstall orders; kubectl delete job/orders-kvnode-restore pvc/data-orders-kvnode-0"
    )
    guide.follow("Install from the bucket")


@pytest.mark.timeout(2400)
@pytest.mark.usefixtures("with_node", "s3")
def test_guide_works_and_loses_no_write(workstation: Workstation) -> None:
    guide = Guide(workstation)
    guide.follow("Install")
    workstation.run(f"{KVCTL} backup first.kvb")  # The admin's pod has a writable directory.
    guide.start_writer()
    for step in (
        declare,
        add_node,
        update,
        make_mistakes,
        roll_back_failed_removal,
        remove_node_and_reuse_its_volume,
        replace_volume,
    ):
        step(guide)
        guide.wait_for_write()
    written = guide.stop_writer()
    guide.follow("Back up")
    lose_all_volumes(guide)
    restore_after_a_failed_attempt(guide)
    assert not guide.remaining
    assert workstation.run(f"{KVCTL} get written/{written - 1}") == f"{written - 1}\n"
    assert guide.call_etcd("kv/range", ETCD_KEY)["kvs"][0]["value"] == ETCD_VALUE
