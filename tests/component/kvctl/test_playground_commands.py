"""`kvctl cluster ...`, with a small daemon in kvnode's place: real processes, real ports, real gRPC."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer
from typer.main import get_command

from kvctl.app import app
from kvctl.cli.completion import complete_daemon, complete_node, complete_shard
from kvctl.playground import daemons
from kvctl.playground.cluster import Playground, PlaygroundError, free_base_port
from kvctl.playground.current import last_playground, remember_playground, state_directory
from kvctl.playground.files import PlaygroundFiles
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run

FAKE_DAEMON = (sys.executable, str(Path(__file__).with_name("fake_daemon.py")), "{config}")


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Where a playground of fake daemons may live; nothing of it is left afterwards."""
    monkeypatch.setattr(daemons, "DAEMON", FAKE_DAEMON)
    monkeypatch.setattr(daemons, "CHECK", ("/bin/true",))
    yield tmp_path / "pg"
    if (tmp_path / "pg" / "cluster.json").exists():
        Playground(tmp_path / "pg").down(timeout_s=1.0)


def test_playground_life_from_up_to_purge(run: Run, directory: Path) -> None:
    """Up prints the endpoints once the cluster serves; nodes end and start as told; down keeps the data, purge does not."""
    port = free_base_port(2)
    where = ("--dir", str(directory))
    endpoints = f"127.0.0.1:{port},127.0.0.1:{port + 1}"
    up = run("cluster", "up", "--nodes", "2", "--base-port", str(port), "--shards", "3", *where)
    assert (up.code, up.out) == (0, endpoints + "\n"), up.err
    again = run("cluster", "up", *where, "-o", "json").json
    assert (again["started"], again["endpoints"]) == ([], endpoints.split(","))
    assert (
        len(run("topology", "-o", "json").json["shards"]) == 3
    )  # the playground last started is the default cluster

    assert "n2 killed" in run("cluster", "kill", "n2", *where).out
    assert "n1 paused" in run("cluster", "pause", "n1", *where).out
    states = {
        node["name"]: node["state"] for node in run("cluster", "status", *where, "-o", "json").json["nodes"]
    }
    assert states == {"n1": "paused", "n2": "stopped"}
    assert run("cluster", "resume", "n1", *where).code == 0
    assert "n2 started in" in run("cluster", "start", "n2", *where).out
    status = run("cluster", "status", *where).out.splitlines()
    assert [line.split()[:4:2] for line in status[2:]] == [["n1", "running"], ["n2", "running"]]
    assert "3/3" in status[2]
    assert "0/3" in status[3]
    assert "n1 stopped in" in run("cluster", "stop", "n1", *where).out

    assert "kept in" in run("cluster", "down", *where).out
    assert (directory / "n1" / "kvnode.toml").exists()
    assert run("cluster", "down", "--purge", *where).code == 0
    assert not directory.exists()


def test_up_after_down_is_the_same_cluster(directory: Path) -> None:
    """The identity survives, and so does a caught-up node's wait; a playground used in a with statement is down afterwards."""
    with Playground.create(directory, 1, free_base_port(1), shards=2) as playground:
        identity = playground.cluster_id
        pid = playground.node("n1").pid
        assert playground.wait_caught_up("n1", 5.0) < 5.0
    assert playground.node("n1").state == "stopped"
    with Playground(directory) as playground:
        assert playground.cluster_id == identity
        assert playground.node("n1").pid != pid


def test_up_that_does_not_serve_in_time_says_what_is_missing(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon that runs and never answers is named, and where to look."""
    monkeypatch.setattr(daemons, "DAEMON", ("/bin/sleep", "60"))
    with pytest.raises(PlaygroundError, match="n1 does not respond") as caught:
        Playground.create(directory, 1, free_base_port(1)).up(timeout_s=0.1)
    assert "log.jsonl" in caught.value.hint


def test_daemon_that_dies_at_start_shows_its_log(
    run: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exit code 8, and the daemon's last words where one looks first."""
    monkeypatch.setattr(daemons, "DAEMON", ("/bin/sh", "-c", "echo no such setting; exit 1"))
    arguments = (
        "cluster",
        "up",
        "--nodes",
        "1",
        "--base-port",
        str(free_base_port(1)),
        "--dir",
        str(directory),
    )
    result = run(*arguments)
    assert result.code == 8
    assert "n1" in result.err
    assert "| no such setting" in result.err
    assert (
        json.loads(run(*arguments, "-o", "json").err)["error"]["log_tail"].splitlines()[-1]
        == "no such setting"
    )


def test_up_that_fails_does_not_block_its_own_retry(run: Run, directory: Path) -> None:
    """A port that somebody has is named; nothing of the try is left, and the next one may ask for other ports."""
    port = free_base_port(3)
    where = ("--dir", str(directory))
    with socket.create_server(("127.0.0.1", port + 1)):
        result = run("cluster", "up", "--nodes", "2", "--base-port", str(port), *where)
    assert result.code == 8
    assert f"n2 cannot listen on 127.0.0.1:{port + 1}: the port is in use" in result.err
    assert not directory.exists()
    with socket.create_server(("127.0.0.1", port)):  # n1 of the first try has ended, too
        assert run("cluster", "up", "--nodes", "1", "--base-port", str(port + 2), *where).code == 0


def test_up_that_fails_leaves_a_cluster_with_data_alone(run: Run, directory: Path) -> None:
    """Only what this up began ends."""
    port = free_base_port(2)
    where = ("--dir", str(directory))
    assert run("cluster", "up", "--nodes", "2", "--base-port", str(port), *where).code == 0
    run("cluster", "kill", "n2", *where)
    with socket.create_server(("127.0.0.1", port + 1)):
        assert run("cluster", "up", *where).code == 8
    states = {
        node["name"]: node["state"] for node in run("cluster", "status", *where, "-o", "json").json["nodes"]
    }
    assert states == {"n1": "running", "n2": "stopped"}


@pytest.mark.slow
def test_restart_is_a_new_process_that_serves(run: Run, directory: Path) -> None:
    """Of those named, else of all, one after the other."""
    port = free_base_port(2)
    where = ("--dir", str(directory))
    run("cluster", "up", "--nodes", "2", "--base-port", str(port), *where)
    before = {node.name: node.pid for node in Playground(directory).nodes}
    assert run("cluster", "restart", "n1", *where).out.startswith("n1 restarted in ")
    between = {node.name: node.pid for node in Playground(directory).nodes}
    assert (between["n1"] != before["n1"], between["n2"]) == (True, before["n2"])
    assert [node["state"] for node in run("cluster", "restart", "-o", "json", *where).json["nodes"]] == [
        "running"
    ] * 2
    assert not {node.pid for node in Playground(directory).nodes} & set(between.values())


def test_logs_come_in_the_order_of_time_and_go_on(
    run: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of all nodes together; lines are as they were written, and one that is not finished waits."""
    playground = Playground.create(directory, 2, free_base_port(2))

    def write(name: str, text: str) -> None:
        with playground.node(name).log_path.open("a") as file:
            file.write(text)

    def line(second: int) -> str:
        return f'{{"timestamp":"2026-01-01T00:00:0{second}Z","event":"e{second}"}}\n'

    def sleep(_: float) -> None:
        naps.append(1)
        if len(naps) == 3:
            raise KeyboardInterrupt
        write("n1", line(5)[:9] if len(naps) == 1 else line(5)[9:])

    naps: list[int] = []
    monkeypatch.setattr("kvctl.commands.playground.time.sleep", sleep)
    write("n1", line(0) + line(1) + line(4))
    write("n2", line(2) + line(3))
    result = run("cluster", "logs", "-f", "-n", "2", "--dir", str(directory))
    assert (result.code, result.out) == (130, "".join(map(line, (1, 2, 3, 4, 5))))
    assert run("cluster", "logs", "n2", "-n", "1", "--dir", str(directory)).out == line(3)


def test_status_for_programs_keeps_the_names_that_they_know(run: Run, directory: Path) -> None:
    """Outside tools read it: the protos' names stay, and the one that people read is beside them."""
    where = ("--dir", str(directory))
    run("cluster", "up", "--nodes", "1", "--base-port", str(free_base_port(1)), *where)
    node = run("cluster", "status", *where, "-o", "json").json["nodes"][0]
    assert (node["status"]["node"]["state"], node["serves"]) == ("NODE_STATE_ACTIVE", "ACTIVE")
    assert node["status"]["shards"][0]["role"] == "ROLE_LEADER"


def test_commands_without_a_playground_say_how_to_start_one(run: Run, tmp_path: Path) -> None:
    """A directory without a playground is an error, never an empty success."""
    result = run("cluster", "status", "--dir", str(tmp_path))
    assert result.code == 8
    assert "kvctl cluster up" in result.err


def test_unknown_node_is_refused_with_the_names_there_are(run: Run, directory: Path) -> None:
    """A typo in a node's name shows the right ones."""
    Playground.create(directory, 2, free_base_port(2))
    result = run("cluster", "kill", "n7", "--dir", str(directory))
    assert result.code == 8
    assert "n1, n2" in result.err


def test_nodes_are_named_several_at_once(run: Run, directory: Path) -> None:
    """A wrong name among them and nothing happens; what did not run is told apart from what was ended."""
    Playground.create(directory, 3, free_base_port(3), command=["/bin/sleep", "60"])
    where = ("--dir", str(directory))
    with PlaygroundFiles(directory).changing() as record:
        for name in ("n1", "n2"):
            daemons.Daemons(PlaygroundFiles(directory)).start(record, name)
    assert run("cluster", "kill", "n1", "n9", *where).code == 8
    paused = run("cluster", "pause", "n1", "n2", "-o", "json", *where).json["nodes"]
    assert [(node["name"], node["state"]) for node in paused] == [("n1", "paused"), ("n2", "paused")]
    assert run("cluster", "resume", "n1", *where).out == "n1 resumed\n"
    assert run("cluster", "resume", "n1", *where).out == "n1 was not paused\n"
    assert run("cluster", "kill", "n1", "n3", "n1", *where).out == "n1 killed\nn3 was not running\n"
    stopped = run("cluster", "stop", "n1", "n2", *where).out.splitlines()
    assert (stopped[0], stopped[1][:13]) == ("n1 was not running", "n2 stopped in")
    assert (
        run("cluster", "kill", "n2", "-o", "json", *where).json["state"] == "stopped"
    )  # a single one is not a list


def test_node_names_are_completed(directory: Path) -> None:
    """The shell offers the nodes that are not named yet, and nothing where there is no playground."""
    context = typer.Context(get_command(app))
    context.params = {"directory": directory, "names": ["n1"]}
    assert complete_daemon(context, "n") == []
    Playground.create(directory, 3, 17401)
    assert complete_daemon(context, "n") == ["n2", "n3"]


def test_nodes_and_shards_of_any_cluster_are_completed(
    cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node tells them where there is no playground; nobody's answer is no words, and no error."""
    context = typer.Context(get_command(app))
    assert complete_node(context, "") == ["n1", "n2", "n3"]
    assert complete_shard(context, "") == ["0", "1", "2", "3"]
    for nobody in ("127.0.0.1:9", "not an address"):
        monkeypatch.setenv("KVCTL_ENDPOINTS", nobody)
        assert (complete_node(context, "n"), complete_shard(context, "")) == ([], [])


def test_purged_playground_is_forgotten(run: Run, directory: Path) -> None:
    """Later commands do not speak of a directory that nobody named."""
    Playground.create(directory, 1, 17401)
    remember_playground(directory)
    assert last_playground() == directory
    assert run("cluster", "down", "--purge").code == 0
    assert not (state_directory() / "last-playground.json").exists()
    result = run("cluster", "status")
    assert result.code == 8
    assert "no playground found" in result.err
    assert str(state_directory()) not in result.err


def test_playground_is_an_alias_of_cluster(run: Run, directory: Path) -> None:
    """Both names run the same commands."""
    Playground.create(directory, 1, 17401)
    arguments = ("status", "--dir", str(directory), "-o", "json")
    result = run("playground", *arguments)
    assert result.code == 0
    assert result.json == run("cluster", *arguments).json


def test_up_in_a_file_is_one_line(run: Run, tmp_path: Path) -> None:
    """No trace, whatever --dir names."""
    (tmp_path / "README").write_text("text")
    result = run("cluster", "up", "--dir", str(tmp_path / "README"))
    assert result.code == 8
    assert "is not a directory" in result.err.splitlines()[0]
    assert "Traceback" not in result.err


def test_settings_reach_the_configuration(run: Run, directory: Path) -> None:
    """--set is repeatable; a malformed one is refused before anything is written."""
    assert run("cluster", "up", "--set", "nonsense", "--dir", str(directory)).code == 2
    assert not directory.exists()
    port = str(free_base_port(1))
    more = ("--set", "log.level=debug", "--set", "election.timeout_ms_min=300", "--dir", str(directory))
    assert run("cluster", "up", "--nodes", "1", "--base-port", port, *more).code == 0
    text = (directory / "n1" / "kvnode.toml").read_text()
    assert 'level = "debug"' in text
    assert "timeout_ms_min = 300" in text
