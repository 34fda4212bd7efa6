"""Tests `kvctl availability` against a fake cluster that serves the records of a modelled history."""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path

import pytest

from kvctl.commands.availability import percent_text
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.availability_model import EPOCH_MS, World
from tests.support.kvctl_runner import Run, Screen
from tests.support.synthetic_traces import Scene, write


@pytest.fixture
def history(cluster: AdminCluster) -> World:
    """Give the fake nodes a history in which the leader n2 is down for ten seconds and n1 takes over."""
    world = World()
    for shard in range(4):
        world.at(1000, world.lead, "n2", shard, 1, "", 900, "START")
        world.at(21_000, world.lead, "n1", shard, 2, "n2", 1100, "NODE_FAILED")
    world.crash("n2", 20_000, 30_000)
    world.at(45_000, world.lead, "n2", 0, 3, "n1", 25, "TRANSFER")
    world.run(60_000)
    for answer in world.answers():
        cluster.nodes[answer.node].availability = answer
        for outcome, count in (("OK", 98), ("COMPARE_FAILED", 1), ("NO_LEADER", 1), ("CANCELLED", 3)):
            answer.outcomes.add(operation="put", consistency=2, outcome=outcome, count=count)  # type: ignore[arg-type]
        answer.outcomes.add(operation="cluster.Status", outcome="OK", count=7)
    return world


def table(text: str, first: str) -> list[list[str]]:
    """Return the rows, split into words, of the table whose first header is `first`."""
    lines = text.splitlines()
    begin = next(number for number, line in enumerate(lines) if line.startswith(first))
    rows = []
    for line in lines[begin + 1 :]:
        if not line.strip():
            break
        rows.append(line.split())
    return rows


def test_availability_shows_system_nodes_and_shards(run: Run, history: World) -> None:
    out = run("availability").out
    assert out.splitlines()[0].endswith("59.7 s, observed by n1, n2, n3")
    nodes = {row[0]: row[1:] for row in table(out, "NODE")}
    assert nodes["n1"][:4] == ["ACTIVE", "100", "%", "0"]
    assert nodes["n1"][4:] == [">", "59.7", "s", "0"]
    assert nodes["n2"][0] == "ACTIVE"
    assert nodes["n2"][3:] == ["1", "49.1", "s", "10.6", "s", "10.6", "s", "0"]
    shards = table(out, "SHARD")
    assert shards[0][:2] == ["0", "n2"]
    assert shards[0][-6:] == ["NODE_FAILED", "1,", "START", "1,", "TRANSFER", "1"]
    assert len(shards) == 4


def test_availability_reports_since_when_requests_are_counted(
    run: Run, history: World, cluster: AdminCluster
) -> None:
    """A node that restarted within the window has lost its earlier counts."""
    out = run("availability").out
    assert "since each started: n1 1 min 0 s, n2 30.0 s, n3 1 min 0 s" in out
    assert "(n2 restarted at 2023-11-14T22:13:50" in out
    since = {
        node["name"]: node["requests_since"]["at_ms"]
        for node in run("availability", "-o", "json").json["nodes"]
    }
    assert since == {name: node.availability.started_ms for name, node in cluster.nodes.items()}
    for node in cluster.nodes.values():
        node.availability.started_ms = EPOCH_MS
    assert "counts are missing" not in run("availability").out


def test_availability_draws_timeline_for_system_nodes_and_shards(run: Run, history: World) -> None:
    """Outages, elections and the window's bounds are visible without colours."""
    lines = run("availability").out.splitlines()
    drawn = {line[:8].strip(): line[9:] for line in lines[2:10]}
    assert list(drawn) == ["system", "n1", "n2", "n3", "shard 0", "shard 1", "shard 2", "shard 3"]
    assert set(drawn["n1"]) == {"━"}
    assert drawn["n2"].count("█") == pytest.approx(12, abs=2)
    assert drawn["n2"].index("█") == pytest.approx(24, abs=2)
    assert drawn["shard 0"].startswith("┿━")
    assert set(drawn["shard 0"]) == {"━", "┿", "█"}
    axis = next(line for line in lines[1:] if line.strip().startswith("2023-"))
    assert axis.split() == ["2023-11-14T22:13:20.300Z", "2023-11-14T22:14:20.000Z"]
    assert "█ failed" in lines[lines.index(axis) + 1]


def test_availability_is_coloured_on_terminal(
    run: Run, history: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = Screen(is_terminal=True)
    monkeypatch.setattr(sys, "stdout", screen)
    run("availability")
    assert "\x1b[1;31m█".encode() in screen.shown
    assert "\x1b[32m━".encode() in screen.shown


def test_availability_json_is_complete(run: Run, history: World) -> None:
    """Times appear both as numbers and as text, and shares range from 0 to 1."""
    found = run("availability", "-o", "json").json
    assert (found["observers"], found["missing"]) == (["n1", "n2", "n3"], {})
    node = found["nodes"][1]
    assert (node["name"], node["state"], node["failures"], node["mttf_ms"]) == (
        "n2",
        "ACTIVE",
        1,
        node["up_ms"],
    )
    (outage,) = node["outages"]
    assert outage["duration_ms"] == node["mttr_ms"] == node["longest_ms"]
    assert datetime.fromisoformat(outage["from"]).timestamp() * 1000 == outage["from_ms"]
    assert (outage["planned"], outage["ongoing"], outage["began_before"]) == (False, False, False)
    assert node["uptime_share"] == pytest.approx(49.2 / 59.7, abs=0.01)
    shard = found["shards"][0]
    assert [(election["leader"], election["cause"]) for election in shard["elections"]] == [
        ("n2", "START"),
        ("n1", "NODE_FAILED"),
        ("n2", "TRANSFER"),
    ]
    assert [led["leader"] for led in shard["leaderships"]] == ["n2", "n1", "n2"]
    assert (found["system"]["failures"], found["nodes"][0]["mttr_ms"]) == (1, None)
    (puts,) = found["requests"]
    assert (puts["operation"], puts["consistency"], puts["answered"], puts["unanswered"]) == (
        "put",
        "STRONG",
        297,
        3,
    )
    assert puts["share"] == 0.99


def test_availability_explains_which_outcomes_count_as_answered(run: Run, history: World) -> None:
    """Cancelled requests are not counted, and admin RPCs are not listed."""
    out = run("availability").out
    rows = table(out, "OPERATION")
    assert rows[0] == [
        "put",
        "strong",
        "300",
        "3",
        "99.000",
        "%",
        "CANCELLED",
        "9,",
        "COMPARE_FAILED",
        "3,",
        "NO_LEADER",
        "3",
    ]
    assert "(COMPARE_FAILED: counted as answered)" in out
    assert "(CANCELLED: not counted, because the caller cancelled the request)" in out
    assert "cluster.Status" not in out


def test_availability_lists_outages_with_their_reasons(run: Run, history: World) -> None:
    """Outages of both nodes and shards are listed, oldest first."""
    out = run("availability", "--outages").out
    rows = table(out, "AFFECTED")
    assert sorted(row[0] for row in rows[:5]) == ["n2", "shard", "shard", "shard", "shard"]
    assert len(rows) == 5
    assert "n2 failed, n1 was elected" in out
    assert "transferred leadership" not in out


def test_availability_warns_of_missing_node_record(run: Run, cluster: AdminCluster, history: World) -> None:
    """The report is built from the records of the other nodes."""
    cluster.nodes["n2"].refuses_availability = True
    result = run("availability")
    assert result.code == 0
    assert "the record of n2 is missing: " in result.err
    assert "observed by n1, n3" in result.out
    assert [row[4] for row in table(result.out, "NODE") if row[0] == "n2"] == ["1"]
    assert run("availability", "-o", "json").json["missing"].keys() == {"n2"}


def test_availability_fails_if_no_node_implements_the_rpc(run: Run, cluster: AdminCluster) -> None:
    for node in cluster.nodes.values():
        node.refuses_availability = True
    result = run("availability", "-o", "json")
    assert result.code != 0
    assert result.error["reason"] == "UNIMPLEMENTED"


def test_availability_is_clipped_to_window(run: Run, history: World) -> None:
    """`--from` is an alias of `--since`, and times without a zone are UTC."""
    begin = "2023-11-14T22:13:45"
    end = "2023-11-14T22:13:55Z"
    for option in ("--since", "--from"):
        found = run("availability", option, begin, "--to", end, "-o", "json").json
        assert (found["window"]["from_ms"], found["window"]["duration_ms"]) == (EPOCH_MS + 25_000, 10_000)
        (outage,) = found["nodes"][1]["outages"]
        assert outage["began_before"]


def test_availability_before_the_first_record_is_an_error(run: Run, history: World) -> None:
    result = run("availability", "--to", "2020-01-01")
    assert result.code == 2
    assert "no records exist before 2020-01-01" in result.err


@pytest.mark.parametrize(
    "arguments",
    [
        ("--since", "yesterday"),
        ("--to", "soon"),
        ("--since", "1h", "--to", "2h"),
        ("--since", "1h", "--to", "60m"),
    ],
)
def test_invalid_window_is_usage_error(run: Run, cluster: AdminCluster, arguments: tuple[str, ...]) -> None:
    """Each bound must be a duration or a time, and the window must end after it starts."""
    result = run("availability", *arguments)
    assert result.code == 2
    assert "for example" in result.err


def test_share_is_never_rounded_up_to_100_percent() -> None:
    assert [percent_text(share) for share in (None, 1.0, 0.999996, 0.5, 0.0)] == [
        "",
        "100 %",
        "99.999 %",
        "50.000 %",
        "0.000 %",
    ]


def test_availability_counts_client_operations_from_traces(run: Run, history: World, tmp_path: Path) -> None:
    """Each client span in the window counts once. Batch RPCs and server spans do not count."""
    scene = Scene()
    for number in range(8):
        scene.client(
            "Put",
            25_000 + number,
            25_005,
            kvnode__attempts=2,
            **({"error__type": "NO_LEADER"} if number == 0 else {}),
        )
    scene.client("Put", 70_000, 70_005, kvnode__attempts=1)
    scene.client("Batch", 25_000, 25_010)
    scene.server("Put", 25_000, 25_005, None, "n1")
    path = tmp_path / "spans.jsonl"
    write(path, [*scene.spans, scene.spans[1]])
    arguments = ("--traces", str(path), "--to", "2023-11-14T22:14:20Z")
    (puts,) = run("availability", *arguments, "-o", "json").json["clients"]
    assert (puts["operation"], puts["consistency"], puts["outcomes"]) == (
        "put",
        "STRONG",
        {"NO_LEADER": 1, "OK": 7},
    )
    assert "Operations seen by clients" in run("availability", *arguments).out


def test_availability_warns_of_traces_without_client_operations(
    run: Run, history: World, tmp_path: Path
) -> None:
    path = tmp_path / "spans.jsonl"
    path.write_text("")
    result = run("availability", "--traces", str(path))
    assert "no client operations" in result.err
    assert "seen by clients" not in result.out
