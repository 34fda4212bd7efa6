"""Tests of the files that a playground writes: its record and the nodes' configurations."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground, PlaygroundError
from kvctl.playground.files import PlaygroundFiles, ProcessId, flatten, new_record, next_node, parse_setting


def test_create_writes_one_config_per_node(tmp_path: Path) -> None:
    """Each config has the node's own settings, the cluster id and all members."""
    settings = {"election": {"timeout_ms_min": 300}, "log.level": 'de"bug', "clock.skew_ms_max": 1.5}
    playground = Playground.create(tmp_path / "pg", 3, 17401, shards=4, settings=settings, command=["x"])
    configs = [tomllib.loads(node.config_path.read_text()) for node in playground.nodes]
    assert [config["node"]["name"] for config in configs] == ["n1", "n2", "n3"]
    assert configs[1]["node"] == {
        "name": "n2",
        "listen": "127.0.0.1:17402",
        "data_dir": str(playground.directory / "n2" / "data"),
    }
    assert configs[0]["cluster"] == configs[2]["cluster"] == {
        "id": playground.cluster_id,
        "shards": 4,
        "replication_factor": 3,
        "members": {"n1": "127.0.0.1:17401", "n2": "127.0.0.1:17402", "n3": "127.0.0.1:17403"},
    }  # fmt: skip
    assert configs[0]["election"] == {"timeout_ms_min": 300}
    assert configs[0]["log"] == {"level": 'de"bug'}
    assert configs[0]["clock"] == {"skew_ms_max": 1.5}
    assert playground.endpoints == list(configs[0]["cluster"]["members"].values())
    assert playground.uri == "kv://127.0.0.1:17401,127.0.0.1:17402,127.0.0.1:17403"


def test_transport_is_written_to_every_config_and_kept_until_changed(tmp_path: Path) -> None:
    """If no transport was ever given, the configs leave the choice to kvnode."""
    for transport, written in ((None, None), ("kvwire", "kvwire"), (None, "kvwire"), ("grpcio", "grpcio")):
        playground = Playground.create(tmp_path / "pg", 2, 17401, transport=transport, command=["x"])
        configs = [tomllib.loads(node.config_path.read_text()) for node in playground.nodes]
        assert [config["node"].get("transport") for config in configs] == [written] * 2


def test_create_on_an_existing_directory_keeps_the_cluster(tmp_path: Path) -> None:
    """The cluster id stays the same, new settings are added, and a change of a fixed option is rejected."""
    first = Playground.create(tmp_path, 3, 17401, command=["x"])
    again = Playground.create(tmp_path, settings={"log.level": "debug"})
    assert again.cluster_id == first.cluster_id
    assert len(again.cluster_id) == 32
    assert tomllib.loads(again.node("n3").config_path.read_text())["log"] == {"level": "debug"}
    with pytest.raises(PlaygroundError, match="--nodes 3, which cannot be changed to 5"):
        Playground.create(tmp_path, 5)
    with pytest.raises(PlaygroundError, match="--base-port 17401, which cannot be changed to 17501"):
        Playground.create(tmp_path, base_port=17501)
    with pytest.raises(PlaygroundError, match="--shards 1, which cannot be changed to 16"):
        Playground.create(tmp_path, shards=16)


def test_create_assigns_zones_round_robin(tmp_path: Path) -> None:
    """The number of zones cannot be changed later."""
    playground = Playground.create(tmp_path, 4, 17401, zones=3, command=["x"])
    written = [tomllib.loads(node.config_path.read_text())["node"]["zone"] for node in playground.nodes]
    assert written == [node.zone for node in playground.nodes] == ["z1", "z2", "z3", "z1"]
    Playground.create(tmp_path, zones=3)
    with pytest.raises(PlaygroundError, match="--zones 3, which cannot be changed to 2"):
        Playground.create(tmp_path, zones=2)


def test_next_node_gets_the_requested_zone_or_the_least_used_one() -> None:
    """A zone that lost its only node still counts. A cluster without zones assigns none by default."""
    record = new_record(4, 17401, 8, zones=3)
    del record.nodes["n3"]
    zones = []
    for wanted in (None, None, "rack", "", None):
        name, node = next_node(record, wanted)
        record.nodes[name] = node
        zones.append(node.zone)
    assert zones == ["z3", "z2", "rack", "", "z3"]
    plain = new_record(3, 17401, 8)
    plain.nodes["n4"] = next_node(plain, "rack")[1]
    assert next_node(plain)[1].zone == ""
    with pytest.raises(PlaygroundError, match="longer than 63"):
        next_node(plain, "z" * 64)


def test_playgrounds_get_distinct_cluster_ids(tmp_path: Path) -> None:
    ids = {Playground.create(tmp_path / name, 1, 17401).cluster_id for name in "ab"}
    assert len(ids) == 2


def test_single_node_playground_has_replication_factor_three(tmp_path: Path) -> None:
    """The missing replicas are created when nodes are added."""
    node = Playground.create(tmp_path, 1, 17401).node("n1")
    assert tomllib.loads(node.config_path.read_text())["cluster"]["replication_factor"] == 3


@pytest.mark.parametrize(
    "name",
    ["node.name", "node.zone", "cluster.id", "cluster.members.n1", "cluster.shards", "election", "a.b.c"],
)
def test_reserved_or_malformed_setting_name_is_rejected(tmp_path: Path, name: str) -> None:
    """A setting must not override a value that the playground manages."""
    with pytest.raises(PlaygroundError, match=f"(cannot set|setting|setting name) {name}"):
        Playground.create(tmp_path / "pg", settings={name: 1})
    assert not (tmp_path / "pg").exists()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("election.timeout_ms_min=500", ("election.timeout_ms_min", 500)),
        ("election.leader_lease=true", ("election.leader_lease", True)),
        ("clock.drift=0.5", ("clock.drift", 0.5)),
        ("log.level=debug", ("log.level", "debug")),
        ('log.level="info"', ("log.level", "info")),
        ("tracing.file=/a=b", ("tracing.file", "/a=b")),
        ("log.level=", ("log.level", None)),
        ('tracing.file=""', ("tracing.file", "")),
    ],
)
def test_setting_value_is_parsed_as_toml_or_as_a_bare_string(text: str, expected: tuple[str, object]) -> None:
    assert parse_setting(text) == expected


@pytest.mark.parametrize("text", ["level=debug", "log.level", ".x=1", "="])
def test_setting_without_a_section_is_rejected_with_the_expected_form(text: str) -> None:
    with pytest.raises(PlaygroundError, match=r"expected section\.field=value"):
        parse_setting(text)


def test_none_removes_a_setting_from_the_record_and_all_configs(tmp_path: Path) -> None:
    Playground.create(
        tmp_path, 2, 17401, settings={"log.level": "debug", "log.format": "json"}, command=["x"]
    )
    playground = Playground.create(tmp_path, settings={"log.level": None})
    assert PlaygroundFiles(tmp_path).load().settings == {"log.format": "json"}
    assert [tomllib.loads(node.config_path.read_text())["log"] for node in playground.nodes] == [
        {"format": "json"}
    ] * 2


def test_edited_config_is_kept_until_the_settings_change(tmp_path: Path) -> None:
    """Tests rely on editing one node's config by hand. A deleted config is recreated."""
    files = PlaygroundFiles(tmp_path)
    playground = Playground.create(tmp_path, 2, 17401, command=["x"])
    first, second = (node.config_path for node in playground.nodes)
    first.write_text("edited")
    second.unlink()
    with files.edit() as record:
        for name in record.nodes:
            files.write_config(record, name)
    assert first.read_text() == "edited"
    assert second.exists()
    Playground.create(tmp_path, settings={"log.level": "debug"})
    assert tomllib.loads(first.read_text())["log"] == {"level": "debug"}


def test_crash_log_covers_only_the_latest_start_and_puts_the_cause_first(tmp_path: Path) -> None:
    files = PlaygroundFiles(tmp_path)
    playground = Playground.create(tmp_path, 1, 17401, command=["x"])
    log = playground.node("n1").log_path
    log.write_text('{"level":"critical","event":"long ago"}\n')
    with files.edit() as record:
        record.nodes["n1"].log_offset = files.log_size_bytes("n1")
    assert files.crash_log("n1") == ""
    lines = [
        '{"level":"info","event":"up"}',
        '{"level":"error","event":"e"}',
        '{"level":"critical","event":"why"}',
        "end",
    ]
    with log.open("a") as file:
        file.write("\n".join(lines) + "\n")
    assert files.crash_log("n1").splitlines() == [lines[2], lines[0], lines[1], lines[3]]
    assert files.crash_log("n1", lines_max=1).splitlines() == [lines[2], "end"]


@pytest.mark.parametrize("inside", ["", "deeper"])
def test_create_and_open_reject_a_path_that_is_not_a_directory(tmp_path: Path, inside: str) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    for make in (Playground.create, Playground):
        with pytest.raises(PlaygroundError, match=r"notes\.txt is not a directory"):
            make(tmp_path / "notes.txt" / inside)


def test_flatten_joins_nested_names() -> None:
    assert flatten({"a": {"b": 1, "c": {"d": 2}}, "e.f": 3}) == {"a.b": 1, "a.c.d": 2, "e.f": 3}


def test_open_without_a_playground_fails_and_suggests_up(tmp_path: Path) -> None:
    with pytest.raises(PlaygroundError, match="no playground") as caught:
        Playground(tmp_path)
    assert "kvctl cluster up" in caught.value.hint


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"format": 99}', '{"format": 1, "nodes": {}}'])
def test_unrecognized_record_is_rejected_and_left_unchanged(tmp_path: Path, text: str) -> None:
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(PlaygroundError, match=r"cluster\.json"):
        Playground(tmp_path)
    assert (tmp_path / "cluster.json").read_text() == text


def test_purge_removes_only_the_playgrounds_own_files(tmp_path: Path) -> None:
    (tmp_path / "pg").mkdir()
    (tmp_path / "pg" / "notes.txt").write_text("mine")
    playground = Playground.create(tmp_path / "pg", 2, 17401)
    playground.down(purge=True)
    assert [path.name for path in (tmp_path / "pg").iterdir()] == ["notes.txt"]
    empty = Playground.create(tmp_path / "other", 1, 17401)
    empty.down(purge=True)
    assert not (tmp_path / "other").exists()


def test_record_survives_a_save_and_load(tmp_path: Path) -> None:
    playground = Playground.create(
        tmp_path, 2, 17401, settings={"log.level": "debug"}, command=["x", "{config}"]
    )
    files = PlaygroundFiles(playground.directory)
    record = files.load()
    files.save(record)
    assert files.load() == record


def test_process_on_linux_has_only_the_fields_that_release_0_1_reads(tmp_path: Path) -> None:
    files = PlaygroundFiles(Playground.create(tmp_path, 2, 17401, command=["x"]).directory)
    record = files.load()
    record.nodes["n1"].process = ProcessId(7, 0, "boot")
    record.nodes["n2"].process = ProcessId(8, 0, "", "n2/lock")
    files.save(record)
    saved = json.loads(files.record_path.read_text())["nodes"]["n1"]["process"]
    assert saved == {"pid": 7, "start_ticks": 0, "boot_id": "boot"}
    assert files.load() == record


@pytest.mark.parametrize(
    ("nodes", "settings", "shards"), [(3, {}, 1), (4, {}, 8), (5, {"cluster.replication_factor": 5}, 1)]
)
def test_default_number_of_shards_follows_the_nodes_and_the_replication_factor(
    tmp_path: Path, nodes: int, settings: dict[str, int], shards: int
) -> None:
    assert Playground.create(tmp_path, nodes, 17401, settings=settings, command=["x"]).shards == shards
