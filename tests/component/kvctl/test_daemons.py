"""Tests of the playground's process management, with shell scripts in place of kvnode."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvctl.playground import daemons, process
from kvctl.playground.cluster import Playground, PlaygroundError
from kvctl.playground.daemons import free_base_port
from kvctl.playground.files import NODES_MAX, PlaygroundFiles, ProcessId, etcd_addresses_for, new_record
from kvctl.playground.process import ProcessState
from tests.support.harness import until

SLEEPER = ["/bin/sh", "-c", "echo started with {config}; exec sleep 60"]
IGNORES_SIGTERM = ["/bin/sh", "-c", "trap '' TERM; echo deaf; while :; do sleep 0.01; done"]

Make = Callable[..., Playground]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    """Return a factory for playgrounds with fake daemons, and shut them down after the test."""
    made: list[Playground] = []

    def create(command: list[str] = SLEEPER, nodes: int = 2) -> Playground:
        made.append(Playground.create(tmp_path / "pg", nodes, free_base_port(nodes), command=command))
        return made[-1]

    yield create
    for playground in made:
        if playground.directory.exists():
            playground.down(timeout_s=0.0)


def spawn_all(playground: Playground) -> list[str]:
    """Start every node as `up` does, without waiting for the cluster, and return the started nodes' names."""
    files = PlaygroundFiles(playground.directory)
    with files.edit() as record:
        return [name for name in record.nodes if playground._daemons.start(record, name)]


def test_started_process_is_visible_to_another_playground_object(make: Make) -> None:
    """A second `Playground` on the same directory stands for another kvctl process."""
    playground = make()
    assert spawn_all(playground) == ["n1", "n2"]
    assert [node.pid for node in Playground(playground.directory).nodes] == [
        node.pid for node in playground.nodes
    ]
    assert {node.state for node in playground.nodes} == {"running"}


def test_start_of_a_running_node_does_nothing(make: Make) -> None:
    playground = make()
    spawn_all(playground)
    pid = playground.node("n1").pid
    assert spawn_all(playground) == []
    assert playground.node("n1").pid == pid


def test_stop_and_kill_terminate_only_the_named_node(make: Make) -> None:
    """Stopping or killing a node that is already stopped is not an error."""
    playground = make()
    spawn_all(playground)
    assert playground.stop("n1") < 5.0
    assert [node.state for node in playground.nodes] == ["stopped", "running"]
    playground.kill("n2")
    assert [node.state for node in playground.nodes] == ["stopped", "stopped"]
    assert playground.stop("n1") == playground.kill("n2") == 0.0


def test_stop_times_out_and_suggests_kill_if_node_ignores_sigterm(make: Make) -> None:
    playground = make(IGNORES_SIGTERM, nodes=1)
    spawn_all(playground)
    wait_for_log(playground, "deaf")
    with pytest.raises(PlaygroundError, match="is still running") as caught:
        playground.stop("n1", timeout_s=0.02)
    assert "cluster kill n1" in caught.value.hint
    assert playground.node("n1").state == "running"
    playground.kill("n1")
    assert playground.node("n1").state == "stopped"


def test_down_terminates_nodes_that_are_paused_or_ignore_sigterm(make: Make) -> None:
    playground = make(IGNORES_SIGTERM)
    spawn_all(playground)
    wait_for_log(playground, "deaf")
    playground.pause("n2")
    assert playground.node("n2").state == "paused"
    assert set(playground.down(timeout_s=0.02)) == {"n1", "n2"}
    assert {node.state for node in playground.nodes} == {"stopped"}


def test_stop_terminates_a_paused_node(make: Make) -> None:
    """A paused process cannot handle SIGTERM, so it must be resumed."""
    playground = make(nodes=1)
    spawn_all(playground)
    playground.pause("n1")
    playground.stop("n1", timeout_s=60.0)
    assert playground.node("n1").state == "stopped"


def test_pause_of_a_stopped_node_fails_and_suggests_start(make: Make) -> None:
    with pytest.raises(PlaygroundError, match="n1 is not running") as caught:
        make().pause("n1")
    assert "cluster start n1" in caught.value.hint


def test_node_that_crashes_at_startup_is_reported_with_its_log_tail(make: Make) -> None:
    playground = make(["/bin/sh", "-c", "echo cannot open the store; exit 1"], nodes=1)
    with pytest.raises(PlaygroundError, match=r"n1 .* exited unexpectedly") as caught:
        playground.up(timeout_s=60.0)
    assert "cannot open the store" in caught.value.log_tail
    assert playground.node("n1").state == "stopped"


def test_down_does_not_signal_a_process_that_reused_the_pid(make: Make) -> None:
    """The node whose recorded process no longer exists is reported as "died"."""
    playground = make(nodes=1)
    spawn_all(playground)
    files = PlaygroundFiles(playground.directory)
    with files.edit() as record:
        real = record.nodes["n1"].process
        assert real is not None
        record.nodes["n1"].process = ProcessId(real.pid, real.start_ticks + 1, real.boot_id)
    assert playground.node("n1").state == "died"
    playground.down()
    assert process.state_of(real) is ProcessState.RUNNING
    with files.edit() as record:
        record.nodes["n1"].process = real


def test_up_reports_a_port_in_use_before_starting_the_node(make: Make) -> None:
    playground = make(nodes=1)
    address = playground.endpoints[0]
    listener = socket.create_server(("127.0.0.1", int(address.rpartition(":")[2])))
    with listener, pytest.raises(PlaygroundError, match=f"n1 cannot listen on {address}"):
        playground.up()
    assert playground.node("n1").state == "stopped"


def test_node_identity_in_the_environment_is_not_passed_to_daemons(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An inherited KVNODE_NODE__NAME would give every node the same name. Other settings are passed on."""
    monkeypatch.setenv("KVNODE_NODE__NAME", "intruder")
    monkeypatch.setenv("KVNODE_LOG__LEVEL", "debug")
    playground = make(
        ["/bin/sh", "-c", "echo name=$KVNODE_NODE__NAME level=$KVNODE_LOG__LEVEL.; exec sleep 60"], nodes=1
    )
    spawn_all(playground)
    wait_for_log(playground, "name= level=debug.")


def wait_for_log(playground: Playground, text: str) -> None:
    """Wait until `text` appears in every node's log."""
    until(
        lambda: all(text in playground.log_tail(node.name) for node in playground.nodes),
        what=f"{text!r} in every log",
    )


def test_reserved_port_is_not_chosen_again_until_it_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    # No other process chooses this block, because it ends inside a block that this process has reserved.
    port = free_base_port(1) + 1 - NODES_MAX
    monkeypatch.setattr(daemons, "PORTS", [port])
    with daemons.reserved_base_port(0), pytest.raises(PlaygroundError, match="could not find"):
        free_base_port(0)
    assert free_base_port(0) == port


def test_reserved_blocks_prefer_different_etcd_ports() -> None:
    """An etcd port looks free while its node starts, so only the reservation keeps other clusters off it."""
    records = [new_record(NODES_MAX, base, 1) for base in daemons.PORTS]
    preferred = [next(etcd_addresses_for(record, name)) for record in records for name in record.nodes]
    assert len(set(preferred)) == len(preferred)


def test_free_base_port_stays_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemons, "PORTS", [free_base_port(1)])
    with pytest.raises(PlaygroundError, match="could not find"):
        free_base_port(1)
