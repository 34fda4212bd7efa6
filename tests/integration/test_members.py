"""Tests adding, removing and replacing real nodes with `kvctl`, including after disk loss."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvclient.errors import DeadlineExceeded, OutcomeUnknown, Unavailable
from kvctl.app import program
from kvctl.playground.cluster import Playground, PlaygroundError
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.restored import kvnode

TIMEOUT_S = 120


def kvctl(cluster: Playground, *arguments: str, exit_code: int = 0) -> str:
    """Run kvctl, assert its exit code, and return its standard output and standard error."""
    command = [sys.executable, "-m", "kvctl", *arguments, "--dir", str(cluster.directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == exit_code, f"{arguments}: {done.returncode} {done.stdout} {done.stderr}"
    return done.stdout + done.stderr


def wait_for_rebalance(cluster: Playground) -> dict[str, Any]:
    """Wait until no shard is moving or waiting to move, and return the output of `kvctl node list`."""

    def ask() -> dict[str, Any]:
        now: dict[str, Any] = json.loads(kvctl(cluster, "node", "list", "-o", "json"))
        return {} if now.get("moving") or now.get("waits_for") else now

    return harness.until(ask, TIMEOUT_S, "all shard moves to finish")


def start_and_await_refusal(cluster: Playground, name: str, reason: str) -> None:
    """Start a node with an empty data directory, and wait until it declines to serve because of `reason`.

    `reason` is a regular expression. Until a member responds, the node reports unreachable peers instead.
    """

    def gives_reason() -> bool:
        with pytest.raises(PlaygroundError, match=f"{name} is running but not ready") as refused:
            cluster.start(name)
        return bool(re.search(reason, str(refused.value)))

    harness.until(gives_reason, what=f"the reason {reason!r}")


def lose_disk(cluster: Playground, *names: str) -> None:
    """Kill the nodes and delete their data directories."""
    cluster.kill_all(names)
    for name in names:
        shutil.rmtree(cluster.node(name).data_path)


@pytest.fixture
def filled() -> Iterator[Playground]:
    """Run three nodes with keys in every shard."""
    with start_cluster() as cluster:
        with harness.connect_sync(cluster) as kv:
            for number in range(40):
                kv.put(f"order/{number}", str(number))
        yield cluster


def test_two_empty_nodes_never_outvote_the_one_that_has_the_data(filled: Playground, tmp_path: Path) -> None:
    """Two of three nodes lose their disks, so reads and writes must fail (invariant 22).

    Both nodes report which command replaces them. All data is available once the old disks are back.
    """
    for name in ("n2", "n3"):
        filled.kill(name)
        filled.node(name).data_path.rename(tmp_path / name)
    for name in ("n2", "n3"):
        start_and_await_refusal(
            filled, name, rf"{name} is a member with a different.*kvctl node replace {name}"
        )
    with harness.connect_sync(filled) as kv:
        with pytest.raises((Unavailable, DeadlineExceeded)):
            kv.get("order/1", timeout=1)
        # The outcome is unknown if n1's rejection arrives too late. The last assertion shows that the write
        # had no effect.
        with pytest.raises((Unavailable, DeadlineExceeded, OutcomeUnknown)):
            kv.put("order/1", "new", timeout=1)
    for name in ("n2", "n3"):
        filled.kill(name)
        shutil.rmtree(filled.node(name).data_path)
        (tmp_path / name).rename(filled.node(name).data_path)
        filled.start(name)
    filled.wait_serving()
    with harness.connect_sync(filled) as kv:
        assert {item.key: item.value for item in kv.range(prefix="order/")} == {
            f"order/{number}".encode(): str(number).encode() for number in range(40)
        }


@pytest.mark.smoke
def test_lost_disk_is_replaced_by_one_command(filled: Playground) -> None:
    """The node starts with an empty directory, and `kvctl node replace` restores all its replicas."""
    lose_disk(filled, "n3")
    start_and_await_refusal(filled, "n3", "kvctl node replace n3")
    kvctl(filled, "node", "replace", "n3", "--wait")
    filled.wait_serving()
    harness.await_agreement(filled)
    held = {
        node["member"]["name"]: len(node.get("shards", ())) for node in wait_for_rebalance(filled)["nodes"]
    }
    assert held == {"n1": filled.shards, "n2": filled.shards, "n3~2": filled.shards}
    assert re.search(r"(?m)^n3 (already )?leads shard 0", kvctl(filled, "transfer-leader", "0", "n3"))
    assert "n3~2" not in kvctl(filled, "node", "list") + kvctl(filled, "status")


def test_node_with_stale_data_directory_exits_with_reason(filled: Playground, tmp_path: Path) -> None:
    """n3 has run since the copy was made, so the copy may lack votes and entries that n3 acknowledged."""
    n3 = filled.node("n3")
    filled.stop("n3")
    shutil.copytree(n3.data_path, tmp_path / "copy")
    filled.start("n3")
    harness.wait_caught_up(filled, "n3")
    filled.stop("n3")
    shutil.rmtree(n3.data_path)
    shutil.copytree(tmp_path / "copy", n3.data_path)
    with contextlib.suppress(PlaygroundError):
        filled.start("n3")  # The node may serve briefly, until a peer reports its later incarnation.
    harness.until(lambda: filled.node("n3").state == "died", what="the stale node to exit")
    assert "n3 is using a stale copy of its data directory" in filled.log_tail("n3")


def test_removed_node_exits_and_cannot_restart(filled: Playground) -> None:
    """The node exits once it hosts no replicas. When restarted on its old data, it reports its removal."""
    name = filled.add()
    kvctl(filled, "node", "add", f"{name}={filled.node(name).address}")
    filled.start(name, expect_join=True)
    kvctl(filled, "node", "remove", name, "--wait")
    harness.until(lambda: filled.node(name).state == "died", what="the removed node to exit")
    with pytest.raises(PlaygroundError) as refused:
        filled.start(name)
    assert f"{name} was removed from cluster {filled.cluster_id}" in refused.value.log_tail

    def counted_ms() -> int:
        nodes = json.loads(kvctl(filled, "availability", "-o", "json"))["nodes"]
        [node] = [node for node in nodes if node["name"] == name]
        assert node["state"] == "REMOVED"
        return sum(node[field] for field in ("up_ms", "planned_ms", "failed_ms"))

    assert counted_ms() == counted_ms()


def test_node_that_died_while_joining_can_be_removed(filled: Playground) -> None:
    """Its shard moves are aborted. When restarted, the node learns of its removal and exits."""
    name = filled.add()
    kvctl(filled, "node", "add", f"{name}={filled.node(name).address}")
    filled.start(name, expect_join=True)
    filled.kill(name)
    kvctl(filled, "node", "remove", name, "--lost", "--wait")
    assert [node["member"]["name"] for node in wait_for_rebalance(filled)["nodes"]] == ["n1", "n2", "n3"]
    with contextlib.suppress(PlaygroundError):
        filled.start(name)
    harness.until(lambda: filled.node(name).state == "died", what="the removed node to exit")
    assert "this node was removed from the cluster" in filled.log_tail(name)


def test_playground_removes_a_node_that_dies_during_its_removal(
    filled: Playground, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    kvctl(filled, "cluster", "add")
    wait_for_rebalance(filled)
    wait_removed = Playground.wait_removed

    def kill_and_wait(playground: Playground, name: str, *arguments: Any) -> float:
        filled.kill(name)
        return wait_removed(playground, name, *arguments)

    monkeypatch.setattr(Playground, "wait_removed", kill_and_wait)
    with pytest.raises(SystemExit) as ended:
        program(["cluster", "remove", "n4", "-o", "json", "--timeout", "30", "--dir", str(filled.directory)])
    assert ended.value.code == 0
    assert "n4 was not running" in json.loads(capsys.readouterr().out)["warnings"][0]


def test_playground_outlives_the_removal_of_a_node(filled: Playground) -> None:
    """`up` starts the remaining nodes and keeps the removed node's files, which `cluster remove` deletes."""
    assert "error: n7 is not waiting to join" in kvctl(filled, "node", "add", "n7", exit_code=2)
    kvctl(filled, "cluster", "add")
    data_path = filled.node("n4").data_path
    kvctl(filled, "node", "remove", "n4", "--wait")
    filled.down()
    filled.up()
    assert filled.non_members() == ["n4"]
    assert data_path.exists()
    kvctl(filled, "cluster", "remove", "n4")
    assert filled.names == ["n1", "n2", "n3"]
    assert not data_path.exists()


def test_removed_node_resets_its_directory_only_if_it_has_handed_over_its_replicas() -> None:
    """A node that was down during its removal may have the only copy of eventual writes."""
    with start_cluster(nodes=5, shards=2, settings={"node.reset_when_removed": True}) as cluster:
        holders = [
            node["member"]["name"] for node in wait_for_rebalance(cluster)["nodes"] if node.get("shards")
        ]
        dead, running = (cluster.node(name) for name in holders[-2:])
        cluster.stop(dead.name)
        staying = [f"{node.name}={node.address}" for node in cluster.nodes if node.name not in holders[-2:]]
        kvctl(cluster, "node", "remove", dead.name, "--wait")
        kvctl(cluster, "node", "sync", *staying)
        harness.until(lambda: cluster.node(running.name).state != "running", what="the removed node's exit")
        assert len(wait_for_rebalance(cluster)["nodes"]) == 3
        (running.data_path / "notes.txt").touch()
        kvnode("run", "--config", running.config_path, exit_code=65)
        (running.data_path / "notes.txt").unlink()
        kvnode("run", "--config", running.config_path, exit_code=1)
        assert not list(running.data_path.parent.glob("data*"))
        interrupted_reset = dead.data_path.with_suffix(".removed")
        interrupted_reset.mkdir()
        kvnode("run", "--config", dead.config_path)  # It learns of its removal, and stops.
        assert not interrupted_reset.exists()
        kvnode("run", "--config", dead.config_path, exit_code=65)
        assert dead.data_path.exists()
