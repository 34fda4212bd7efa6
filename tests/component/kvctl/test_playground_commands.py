"""Tests of `kvctl cluster`, with real processes, ports and gRPC, and a fake daemon in place of kvnode."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer
from typer.main import get_command

from kvctl.app import program
from kvctl.cli.completion import complete_daemon, complete_node, complete_shard
from kvctl.cli.errors import usage
from kvctl.playground import daemons
from kvctl.playground.cluster import Playground, PlaygroundError, free_base_port
from kvctl.playground.current import last_playground, remember_playground, state_directory
from kvctl.playground.files import PlaygroundFiles
from kvctl.remote.admin import Admin
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support import harness
from tests.support.kvctl_runner import Run

FAKE_DAEMON = (sys.executable, str(Path(__file__).with_name("fake_daemon.py")), "{config}")


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Return a directory for a playground of fake daemons, and stop the daemons after the test."""
    monkeypatch.setattr(daemons, "DAEMON", FAKE_DAEMON)
    monkeypatch.setattr(daemons, "CHECK", ("/bin/true",))
    yield tmp_path / "pg"
    if (tmp_path / "pg" / "cluster.json").exists():
        Playground(tmp_path / "pg").down(timeout_s=1.0)


def test_playground_lifecycle_from_up_to_purge(run: Run, directory: Path) -> None:
    """`up` prints the endpoints once the cluster serves. `down` keeps the data unless `--purge` is given."""
    port = free_base_port(2)
    where = ("--dir", str(directory))
    endpoints = f"127.0.0.1:{port},127.0.0.1:{port + 1}"
    up = run("cluster", "up", "--nodes", "2", "--base-port", str(port), "--shards", "3", *where)
    assert (up.code, up.out) == (0, endpoints + "\n"), up.err
    again = run("cluster", "up", *where, "-o", "json").json
    assert (again["started"], again["endpoints"]) == ([], endpoints.split(","))
    # The most recently started playground is the default cluster.
    assert len(run("topology", "-o", "json").json["shards"]) == 3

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


def test_up_after_down_keeps_the_cluster_id(directory: Path) -> None:
    """Leaving the `with` block stops the nodes, and entering it again starts new processes."""
    with Playground.create(directory, 1, free_base_port(1), shards=2) as playground:
        identity = playground.cluster_id
        pid = playground.node("n1").pid
        assert playground.wait_caught_up("n1", 5.0) < 5.0
    assert playground.node("n1").state == "stopped"
    with Playground(directory) as playground:
        assert playground.cluster_id == identity
        assert playground.node("n1").pid != pid


def test_wait_caught_up_fails_only_if_that_node_has_died(directory: Path) -> None:
    with Playground.create(directory, 2, free_base_port(2), shards=2) as playground:
        pid = playground.node("n2").pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        while playground.node("n2").state != "died":
            time.sleep(0.01)
        assert playground.wait_caught_up("n1", 5.0) < 5.0
        with pytest.raises(PlaygroundError, match=r"n2 .* exited unexpectedly"):
            playground.wait_caught_up("n2", 5.0)
        # The integration tests use a stricter helper, so that they notice the crash of any node.
        with pytest.raises(AssertionError, match="n2 exited unexpectedly"):
            harness.wait_caught_up(playground, "n1")


def test_up_timeout_names_the_unresponsive_node_and_its_log(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemons, "DAEMON", ("/bin/sleep", "60"))
    with pytest.raises(PlaygroundError, match="n1 does not respond") as caught:
        Playground.create(directory, 1, free_base_port(1)).up(timeout_s=0.1)
    assert "log.jsonl" in caught.value.hint


def test_daemon_that_dies_at_start_shows_its_log(
    run: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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


def test_up_with_invalid_credentials_starts_nothing(
    run: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCLIENT_CREDENTIALS", str(directory.with_name("deleted")))
    result = run("cluster", "up", "--base-port", str(free_base_port(3)), "--dir", str(directory))
    assert (result.code, "credentials" in result.err) == (2, True)
    assert not directory.exists()


def test_failed_up_of_a_new_cluster_leaves_nothing_behind(run: Run, directory: Path) -> None:
    """The error names the port that is in use, and a retry can choose other ports."""
    port = free_base_port(3)
    where = ("--dir", str(directory))
    with socket.create_server(("127.0.0.1", port + 1)):
        result = run("cluster", "up", "--nodes", "2", "--base-port", str(port), *where)
    assert result.code == 8
    assert f"n2 cannot listen on 127.0.0.1:{port + 1}: the port is in use" in result.err
    assert not directory.exists()
    # The port is free, so n1 of the first attempt was stopped.
    with socket.create_server(("127.0.0.1", port)):
        assert run("cluster", "up", "--nodes", "1", "--base-port", str(port + 2), *where).code == 0


def test_failed_up_leaves_running_nodes_running(run: Run, directory: Path) -> None:
    """A failed `up` stops only the nodes that it started."""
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
def test_restart_replaces_the_process_of_the_named_nodes_or_of_all(run: Run, directory: Path) -> None:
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


def test_cluster_commands_manage_the_playground_whatever_the_url_names(
    run: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`cluster remove n1` must never remove the node n1 of a production cluster."""
    monkeypatch.setenv("KVCLIENT_URL", "kv://production.invalid/wiki")
    result = run("cluster", "up", "-d", str(directory), "--nodes", "1", "--base-port", str(free_base_port(1)))
    assert "KVCLIENT_URL is set, so other commands use this playground only with --dir" in result.err
    assert "try: kvctl put greeting hello --dir " in result.err
    with monkeypatch.context() as patch:
        patch.setenv("KVCLIENT_URL", f"kv://{result.out.strip()}/wiki")
        assert "only with --dir" not in run("cluster", "up", "-d", str(directory)).err
        assert "--dir overrides KVCLIENT_URL" in run("get", "k", "--dir", str(directory)).err
    asked: list[list[str]] = []

    def change_members(admin: Admin, **change: object) -> None:
        asked.append(admin.endpoints)
        raise usage("stop here")

    monkeypatch.setattr(Admin, "change_members", change_members)
    run("cluster", "remove", "n1")
    assert asked == [Playground(directory).endpoints]


def test_logs_are_merged_by_time_and_followed(
    run: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Lines are printed unchanged, and a partial line is held back until it is complete."""
    playground = Playground.create(directory, 2, free_base_port(2))

    def write(name: str, text: str) -> None:
        with playground.node(name).log_path.open("a") as file:
            file.write(text)

    def line(second: int) -> str:
        return f'{{"timestamp":"2026-01-01T00:00:0{second}Z","event":"e{second}"}}\n'

    def sleep(_: float) -> None:
        sleeps.append(1)
        if len(sleeps) == 3:
            raise KeyboardInterrupt
        write("n1", line(5)[:9] if len(sleeps) == 1 else line(5)[9:])

    sleeps: list[int] = []
    monkeypatch.setattr("kvctl.commands.playground.time.sleep", sleep)
    write("n1", line(0) + line(1) + line(4))
    write("n2", line(2) + line(3))
    result = run("cluster", "logs", "-f", "-n", "2", "--dir", str(directory))
    assert (result.code, result.out) == (130, "".join(map(line, (1, 2, 3, 4, 5))))
    assert run("cluster", "logs", "n2", "-n", "1", "--dir", str(directory)).out == line(3)


def test_status_json_keeps_the_proto_enum_names(run: Run, directory: Path) -> None:
    """External tools depend on the proto names, so the human-readable state is a separate field."""
    where = ("--dir", str(directory))
    run("cluster", "up", "--nodes", "1", "--base-port", str(free_base_port(1)), *where)
    node = run("cluster", "status", *where, "-o", "json").json["nodes"][0]
    assert (node["status"]["node"]["state"], node["serves"]) == ("NODE_STATE_ACTIVE", "ACTIVE")
    assert node["status"]["shards"][0]["role"] == "ROLE_LEADER"


def test_command_without_a_playground_fails_and_suggests_up(run: Run, tmp_path: Path) -> None:
    result = run("cluster", "status", "--dir", str(tmp_path))
    assert result.code == 8
    assert "kvctl cluster up" in result.err


def test_unknown_node_error_lists_the_valid_names(run: Run, directory: Path) -> None:
    Playground.create(directory, 2, free_base_port(2))
    result = run("cluster", "kill", "n7", "--dir", str(directory))
    assert result.code == 8
    assert "n1, n2" in result.err


def test_commands_accept_several_node_names(run: Run, directory: Path) -> None:
    """One invalid name rejects the whole command.

    The output says which nodes were already in the wanted state.
    """
    Playground.create(directory, 3, free_base_port(3), command=["/bin/sleep", "60"])
    where = ("--dir", str(directory))
    with PlaygroundFiles(directory).edit() as record:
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
    # For a single node, the JSON is an object and not a list.
    assert run("cluster", "kill", "n2", "-o", "json", *where).json["state"] == "stopped"


def test_node_names_are_completed(directory: Path) -> None:
    """Shell completion offers the nodes that are not yet named, and nothing if there is no playground."""
    context = typer.Context(get_command(program))
    context.params = {"directory": directory, "names": ["n1"]}
    assert complete_daemon(context, "n") == []
    Playground.create(directory, 3, 17401)
    assert complete_daemon(context, "n") == ["n2", "n3"]


def test_nodes_and_shards_of_any_cluster_are_completed(
    cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a playground, completion queries the cluster.

    If that fails, it offers nothing and raises no error.
    """
    context = typer.Context(get_command(program))
    assert complete_node(context, "") == ["n1", "n2", "n3"]
    assert complete_shard(context, "") == ["0", "1", "2", "3"]
    for bad_endpoint in ("127.0.0.1:9", "not an address"):
        monkeypatch.setenv("KVCTL_ENDPOINTS", bad_endpoint)
        assert (complete_node(context, "n"), complete_shard(context, "")) == ([], [])


def test_purged_playground_is_forgotten(run: Run, directory: Path) -> None:
    """Later commands do not mention the purged directory."""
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
    Playground.create(directory, 1, 17401)
    arguments = ("status", "--dir", str(directory), "-o", "json")
    result = run("playground", *arguments)
    assert result.code == 0
    assert result.json == run("cluster", *arguments).json


def test_up_with_a_file_as_directory_fails_without_a_traceback(run: Run, tmp_path: Path) -> None:
    (tmp_path / "README").write_text("text")
    result = run("cluster", "up", "--dir", str(tmp_path / "README"))
    assert result.code == 8
    assert "is not a directory" in result.err.splitlines()[0]
    assert "Traceback" not in result.err


def test_set_options_are_written_to_the_node_config(run: Run, directory: Path) -> None:
    """`--set` is repeatable, and a malformed value is rejected before anything is written."""
    assert run("cluster", "up", "--set", "nonsense", "--dir", str(directory)).code == 2
    assert not directory.exists()
    port = str(free_base_port(1))
    more = ("--set", "log.level=debug", "--set", "election.timeout_ms_min=300", "--dir", str(directory))
    assert run("cluster", "up", "--nodes", "1", "--base-port", port, *more).code == 0
    text = (directory / "n1" / "kvnode.toml").read_text()
    assert 'level = "debug"' in text
    assert "timeout_ms_min = 300" in text


def test_up_and_restart_skip_a_removed_node_and_keep_its_files(run: Run, directory: Path) -> None:
    Playground.create(directory, 2, free_base_port(2))
    (directory / "n2" / "removed").touch()
    up = run("cluster", "up", "--dir", str(directory))
    assert up.code == 0, up.err
    assert "1 of 2 nodes started" in up.err
    assert "kvctl cluster remove n2" in up.err
    assert (directory / "n2" / "removed").exists()
    assert run("cluster", "restart", "-o", "json").json["name"] == "n1"


def test_up_fails_if_a_member_dies_while_another_node_runs(run: Run, directory: Path) -> None:
    playground = Playground.create(directory, 2, free_base_port(2))
    playground.node("n2").config_path.write_text("not TOML")
    up = run("cluster", "up", "--dir", str(directory))
    assert up.code == 8
    assert "exited unexpectedly" in up.err
    assert playground.node("n1").state == "stopped"


@pytest.mark.parametrize("command", [FAKE_DAEMON, ("/bin/false",), ("/no/such/program",)])
def test_failed_add_leaves_the_playground_as_it_was(
    run: Run, directory: Path, command: tuple[str, ...]
) -> None:
    """The cluster is unreachable, the node exits, or the node cannot be started."""
    playground = Playground.create(directory, 1, free_base_port(2), command=command)
    before = set(directory.rglob("*"))
    assert run("cluster", "add", "--dir", str(directory)).code in (4, 8)
    assert playground.names == ["n1"]
    assert set(directory.rglob("*")) == before


def test_add_asks_for_credentials_and_keeps_them_if_it_fails(run: Run, directory: Path) -> None:
    settings = {"security.credentials": "tls"}
    Playground.create(directory, 1, free_base_port(2), settings=settings, command=["/bin/false"])
    assert "kvctl cert node CA_DIR n2" in run("cluster", "add", "--dir", str(directory)).err
    (directory / "n2" / "tls").mkdir(parents=True)
    assert "exited unexpectedly" in run("cluster", "add", "--dir", str(directory)).err
    assert os.listdir(directory / "n2") == ["tls"]
