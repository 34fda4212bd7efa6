"""Runs the commands of docs/kubernetes.md in order, and checks what the page promises between them."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.kubernetes.control_plane import ApiError
from tests.kubernetes.kubelet import Kubelet, Pod
from tests.kubernetes.workstation import Workstation, until
from tests.support.doc_commands import blocks, difference
from tests.support.source_files import ROOT

UPGRADE = "helm upgrade orders deploy/helm/kvnode --reuse-values"
KVCTL = "kubectl exec deploy/orders-kvnode-admin -- kvctl"


class Guide:
    """The page's commands, and the release that they install."""

    def __init__(self, workstation: Workstation, kubelet: Kubelet) -> None:
        self.workstation = workstation
        self.kubelet = kubelet
        self.remaining = blocks((ROOT / "docs/kubernetes.md").read_text())

    def follow(self, section: str) -> None:
        """Run the commands of the next section, which must have this title."""
        assert self.remaining[0].section == section
        while self.remaining and self.remaining[0].section == section:
            block = self.remaining.pop(0)
            if block.is_repeatable:
                until(lambda block=block: self.workstation.attempt(block.commands)[0] == 0, block.commands)
            output = self.workstation.run(block.commands)
            assert not (problem := difference(block.expected, output)), (
                f"line {block.line}: {problem}\n{output}"
            )

    def node(self, number: int) -> Pod:
        """Return the latest pod of a node, once it exists."""
        pod = until(lambda: self.kubelet.pod(f"orders-kvnode-{number}"), f"pod {number}")
        assert pod is not None
        return pod

    def nodes(self, count: int) -> list[Pod]:
        """Return the latest pods of the first nodes."""
        return [self.node(number) for number in range(count)]

    def members(self) -> list[str]:
        """Return the names of the members without their common prefix, once no shard is moving."""

        def settled() -> list[str]:
            listed = json.loads(self.workstation.run(f"{KVCTL} node list -o json --timeout 60"))
            names = [node["member"]["name"].removeprefix("orders-kvnode-") for node in listed["nodes"]]
            return [] if listed.get("moving") else sorted(names)

        return until(settled, "the end of all moves")

    def start_writer(self) -> Pod:
        """Run writer.py in a pod that is like the admin's, and wait for its first write."""
        admin = next(pod for pod in self.kubelet.pods.values() if "-admin-" in pod.name).manifest["spec"]
        uri = f"kv://orders-kvnode.{self.kubelet.namespace}.svc.cluster.local:7401?timeout=30"
        container = admin["containers"][0] | {
            "command": ["python", str(Path(__file__).with_name("writer.py")), uri]
        }
        spec = admin | {
            "containers": [container],
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 120,
        }
        path = f"/api/v1/namespaces/{self.kubelet.namespace}/pods"
        self.kubelet.plane.request("POST", path, {"metadata": {"name": "writer"}, "spec": spec})
        writer = until(lambda: self.kubelet.pod("writer"), "the writer")
        assert writer is not None
        until(lambda: writer.log, "the first write")
        return writer


def add_node(guide: Guide) -> None:
    """The upgrade adds a member without a restart of any pod."""
    before = guide.nodes(3)
    guide.follow("Add nodes")
    assert guide.members() == ["0", "1", "2", "3"]
    assert guide.nodes(3) == before
    assert [pod.exit_codes for pod in guide.nodes(4)] == [[]] * 4


def update_with_stale_dns(guide: Guide) -> None:
    """The rolling update halts at a restarted pod that its peers cannot reach, and then completes."""
    before = guide.nodes(4)
    guide.kubelet.stale_names[before[2].name] = before[2].address
    with ThreadPoolExecutor() as pool:
        update = pool.submit(guide.follow, "Change settings or the image")
        try:
            until(lambda: guide.node(2) is not before[2] or update.done(), "the restart of pod 2")
            restarted = guide.node(2)
            until(lambda: '"serving"' in restarted.log or before[1].stopping.is_set(), "the end of its start")
            enough = restarted.failed_readiness_probes + 3
            until(
                lambda: restarted.failed_readiness_probes >= enough or before[1].stopping.is_set(), "probes"
            )
            assert not before[1].stopping.is_set()
        finally:
            guide.kubelet.stale_names.clear()
        update.result()
    assert all(pod.has_ended for pod in before)
    dump = "kubectl exec orders-kvnode-0 -- kvnode config dump --config /etc/kvnode/config/kvnode.toml"
    assert "slow_ms = 250" in guide.workstation.run(dump)


def roll_back_failed_removal(guide: Guide) -> None:
    """Helm times out, but its job removes the node. The rollback adds the node again."""
    guide.workstation.fail(f"{UPGRADE} --set replicas=3,jobs.requireHealthy=false --timeout 1ms")
    until(lambda: guide.node(3).exit_codes, "the removed node to exit")
    guide.workstation.run("helm rollback orders")
    assert guide.members() == ["0", "1", "2", "3~2"]
    guide.workstation.run(f"{KVCTL} health --wait 120")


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
    path = f"/api/v1/namespaces/{guide.kubelet.namespace}/pods/orders-kvnode-0/eviction"
    with pytest.raises(ApiError, match="would violate the pod's disruption budget"):
        guide.kubelet.plane.request("POST", path, eviction)
    guide.follow("Confirm the replacement")
    assert guide.members() == ["0", "1~2", "2"]
    assert not any(pod.stopping.is_set() for pod in before)


@pytest.mark.timeout(1800)
def test_guide_works_and_loses_no_write(workstation: Workstation, kubelet: Kubelet) -> None:
    guide = Guide(workstation, kubelet)
    guide.follow("Install")
    writer = guide.start_writer()
    for step in (
        add_node,
        update_with_stale_dns,
        roll_back_failed_removal,
        remove_node_and_reuse_its_volume,
        replace_volume,
    ):
        step(guide)
        written = writer.log
        until(lambda written=written: writer.log != written or writer.has_ended, "another write")
        assert not writer.has_ended, writer.log[-3000:]
    workstation.run("kubectl delete pod writer")
    assert writer.log.endswith("all writes are stored\n"), writer.log[-3000:]
    guide.follow("Back up")
    guide.follow("Restore a backup")
    assert not guide.remaining
