"""Tests `kvctl fault` against a fake cluster over real gRPC."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvapi.v1 import fault_pb2
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format_faults import fault_text
from kvctl.remote.faults import DISABLED, FaultClient, clock_fault, disk_fault, drop_all, link_fault
from tests.component.kvctl.admin_cluster import serving
from tests.component.kvctl.fault_cluster import FaultyCluster
from tests.support.kvctl_runner import Run

OUT = fault_pb2.LINK_DIRECTION_OUT
IN = fault_pb2.LINK_DIRECTION_IN
BOTH = fault_pb2.LINK_DIRECTION_BOTH


@contextmanager
def started(monkeypatch: pytest.MonkeyPatch, without: tuple[str, ...] = ()) -> Iterator[FaultyCluster]:
    """Start a fake cluster and point KVCTL_ENDPOINTS at it."""
    fake = FaultyCluster(without)
    with serving(fake) as do:
        monkeypatch.setenv("KVCTL_ENDPOINTS", fake.endpoints)
        fake.stop = lambda name: do(fake.nodes[name].stop())
        yield fake


@pytest.fixture
def cluster(run: Run, monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyCluster]:
    """Start three nodes with fault injection enabled."""
    with started(monkeypatch) as fake:
        yield fake


def links(cluster: FaultyCluster) -> dict[str, list[tuple[str, int, float]]]:
    """Return the (peer, direction, loss) of each link fault, by node name."""
    return {
        name: [(fault.link.peer, fault.link.direction, fault.link.loss) for fault in faults]
        for name, faults in cluster.injected.items()
    }


def test_two_way_link_fault_is_injected_outbound_at_both_ends(run: Run, cluster: FaultyCluster) -> None:
    """This also affects forwarded requests, and affects no request twice."""
    result = run(
        "fault", "link", "n1", "n2", "--loss", "0.25", "--delay", "50", "--jitter", "10", "--for", "30"
    )
    assert result.code == 0
    assert links(cluster) == {"n1": [("n2", OUT, 0.25)], "n2": [("n1", OUT, 0.25)]}
    (fault,) = cluster.injected["n1"]
    assert (fault.duration_ms, fault.link.delay_ms, fault.link.jitter_ms) == (30_000, 50, 10)
    rows = [line.split("  ") for line in result.out.splitlines()]
    assert rows[0][0] == "NODE"
    assert "requests to n2: loss 0.25, 50 to 60 ms delay" in result.out
    assert "30.0 s" in result.out


def test_one_way_link_fault_is_injected_only_at_first_node(run: Run, cluster: FaultyCluster) -> None:
    """`--direction` is relative to the first node. Without a peer, the fault applies to all peers."""
    assert run("fault", "link", "n1", "n2", "--drop-all", "--direction", "in").code == 0
    assert run("fault", "link", "n3", "--drop-all", "--direction", "out").code == 0
    assert links(cluster) == {"n1": [("n2", IN, 1.0)], "n3": [("", OUT, 1.0)]}


def test_link_fault_with_unreachable_peer_is_injected_at_one_end(run: Run, cluster: FaultyCluster) -> None:
    """The reachable node gets a fault in both directions, and the output names the skipped node."""
    cluster.stop("n2")
    result = run("fault", "link", "n1", "n2", "--drop-all", "-o", "json")
    assert result.code == 0
    assert links(cluster) == {"n1": [("n2", BOTH, 1.0)]}
    assert [fault["node"] for fault in result.json["faults"]] == ["n1"]
    assert result.json["skipped"] == {"n2": "unreachable"}


def test_partition_drops_every_link_between_sides_at_both_ends(run: Run, cluster: FaultyCluster) -> None:
    """Links within a side are unaffected. The second side defaults to all other nodes."""
    assert run("fault", "partition", "n1,n2", "n3", "--for", "5").code == 0
    expected = {
        "n1": [("n3", OUT, 1.0)],
        "n2": [("n3", OUT, 1.0)],
        "n3": [("n1", OUT, 1.0), ("n2", OUT, 1.0)],
    }
    assert links(cluster) == expected
    run("fault", "heal")
    assert run("fault", "partition", "n3").code == 0
    assert {name: sorted(found) for name, found in links(cluster).items()} == expected


@pytest.mark.parametrize(
    "arguments",
    [
        ("partition", "n1,n2", "n2"),
        ("partition", "n1,n2,n3"),
        ("partition", "n1", "n9"),
        ("partition", ","),
        ("link", "n1", "n2"),
        ("link", "n1", "n1", "--drop-all"),
        ("link", "n1", "n9", "--drop-all"),
        ("link", "n1", "n2", "--drop-all", "--loss", "0.5"),
        ("link", "n1", "n2", "--loss", "2"),
        ("link", "n1", "n2", "--drop-all", "--for", "3601"),
        ("link", "n1", "n2", "--delay", "-1"),
        ("disk", "n1"),
        ("disk", "n9", "--full"),
        ("clock", "n1"),
        ("clock", "n1", "--rate", "3"),
        ("heal", "n9"),
        ("heal", "--id", "3"),
    ],
)
def test_invalid_fault_command_injects_nothing(
    run: Run, cluster: FaultyCluster, arguments: tuple[str, ...]
) -> None:
    result = run("fault", *arguments, "-o", "json")
    assert (result.code, result.error["reason"]) == (2, "USAGE")
    assert cluster.injected == {}


def test_disk_and_clock_faults_are_injected_at_named_node(run: Run, cluster: FaultyCluster) -> None:
    assert run("fault", "disk", "n2", "--delay", "200").code == 0
    assert run("fault", "disk", "n2", "--full", "--fail").code == 0
    plain = run("fault", "clock", "n3", "--offset", "-5000", "--rate", "1.01", "-o", "json").json["faults"][0]
    assert [(one.disk.delay_ms, one.disk.full, one.disk.fail) for one in cluster.injected["n2"]] == [
        (200, False, False),
        (0, True, True),
    ]
    assert (plain["node"], plain["kind"], plain["clock"]) == (
        "n3",
        "clock",
        {"offset_ms": -5000, "rate": 1.01},
    )
    assert plain["duration_ms"] == 60_000


def test_node_rejection_is_shown_verbatim(run: Run, cluster: FaultyCluster) -> None:
    cluster.nodes["n1"].refuses = "fault.clock.offset_ms: too far"
    result = run("fault", "clock", "n1", "--offset", "999999")
    assert result.code == 2
    assert "fault.clock.offset_ms: too far" in result.err


def test_list_shows_all_faults_and_heal_removes_selected_ones(run: Run, cluster: FaultyCluster) -> None:
    """`heal` takes all faults, those of one node, or one id. It makes no claim about unreachable nodes."""
    run("fault", "disk", "n1", "--full")
    run("fault", "disk", "n1", "--delay", "5")
    run("fault", "clock", "n2", "--offset", "7")
    shown = [line.split()[:2] for line in run("fault", "list").out.splitlines()]
    assert shown == [["NODE", "ID"], ["n1", "1"], ["n1", "2"], ["n2", "1"]]
    assert len(run("fault", "list", "-o", "json").json["faults"]) == 3
    assert (
        run("fault", "heal", "n1", "--id", "2").out
        == "healed  n1  2  disk: 5 ms delay on each write and sync\n"
    )
    assert run("fault", "heal", "n1").out == "healed  n1  1  disk: full\n"
    assert list(cluster.injected) == ["n2"]
    assert run("fault", "heal", "-o", "json").json["healed"][0]["node"] == "n2"
    assert run("fault", "heal").out == "there was nothing to heal\n"
    cluster.stop("n3")
    assert run("fault", "heal").out == "there was nothing to heal on the reachable nodes\n"


def test_disabled_fault_injection_prints_how_to_enable_it(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    with started(monkeypatch, without=("n1", "n2", "n3")):
        for arguments in (("list",), ("heal",), ("partition", "n1"), ("disk", "n1", "--full")):
            result = run("fault", *arguments)
            assert result.code == ExitCode.REFUSED
            assert "kvctl cluster up --set faults.enabled=true" in result.err.replace("\n", " ")
        assert run("fault", "list", "-o", "json").error["reason"] == DISABLED


def test_partition_injects_nothing_if_one_node_has_faults_disabled(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A partial partition would be surprising. `list` still shows the faults of the other nodes."""
    with started(monkeypatch, without=("n3",)) as cluster:
        result = run("fault", "partition", "n1", "-o", "json")
        assert result.error["reason"] == DISABLED
        assert cluster.injected == {}
        assert run("fault", "disk", "n1", "--full").code == 0
        plain = run("fault", "list", "-o", "json").json
        assert [fault["node"] for fault in plain["faults"]] == ["n1"]
        assert list(plain["skipped"]) == ["n3"]
        assert "fault injection is disabled" in run("fault", "list").out


def test_fault_for_unreachable_node_exits_with_4(run: Run, cluster: FaultyCluster) -> None:
    """`list` and a cluster-wide `heal` skip the node and succeed."""
    cluster.stop("n3")
    for arguments in (
        ("disk", "n3", "--full"),
        ("heal", "n3"),
        ("link", "n3", "--drop-all", "--direction", "out"),
    ):
        assert run("fault", *arguments).code == ExitCode.UNAVAILABLE
    assert run("fault", "list", "-o", "json").json["skipped"] == {"n3": "unreachable"}
    assert run("fault", "heal").code == 0


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (drop_all("n2"), "link with n2: all dropped"),
        (drop_all(direction="in"), "traffic from all nodes: all dropped"),
        (link_fault("n2", delay_ms=50, direction="out"), "requests to n2: 50 ms delay"),
        (link_fault("n2", jitter_ms=5), "link with n2: 0 to 5 ms delay"),
        (
            disk_fault(delay_ms=3, full=True, fail=True),
            "disk: 3 ms delay on each write and sync, full, the next sync fails",
        ),
        (clock_fault(offset_ms=-5), "clock: 5 ms behind"),
        (clock_fault(offset_ms=5, rate=1.01), "clock: 5 ms ahead, rate 1.01"),
        (fault_pb2.InjectedFault(), "unknown kind of fault"),
    ],
)
def test_fault_text_describes_fault(fault: fault_pb2.InjectedFault, words: str) -> None:
    assert fault_text(fault) == words


def test_fault_client_injects_lists_and_heals_by_address(cluster: FaultyCluster) -> None:
    """The nemesis uses this API directly. `inject` must not modify the caller's message."""
    address = cluster.nodes["n2"].address
    wanted = drop_all("n3")
    with FaultClient() as client:
        begun = client.inject(address, wanted, for_s=2.5)
        assert (begun.id, begun.duration_ms, begun.link.peer) == ("1", 2500, "n3")
        assert wanted == drop_all("n3")
        assert client.active(address) == [begun]
        assert client.heal(address, begun.id) == [begun]
        assert client.heal(address) == []


def test_fault_client_distinguishes_failure_reasons(monkeypatch: pytest.MonkeyPatch) -> None:
    with started(monkeypatch, without=("n2",)) as cluster, FaultClient(2.0) as client:
        cluster.nodes["n1"].refuses = "fault.link.peer: unknown"
        cluster.stop("n3")
        reasons = []
        for name in ("n1", "n2", "n3"):
            with pytest.raises(CliError) as caught:
                client.inject(cluster.nodes[name].address, drop_all())
            reasons.append(caught.value.reason)
        assert reasons == ["INVALID_ARGUMENT", DISABLED, "UNAVAILABLE"]
