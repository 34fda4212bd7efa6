"""Tests the computation of a request's critical path."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvctl.traces.critical_path import Part, by_part, critical_path
from kvctl.traces.node import Node
from kvctl.traces.span import Span
from kvctl.traces.tree import build
from tests.support.synthetic_traces import MS, Put, Scene, slow_put


def node(name: str, start: int, end: int, *children: Node, concurrent: bool = False) -> Node:
    """Build a node of a span tree."""
    span = Span("t", name, "", name, "internal", start, end)
    return Node(span, name, "", start, end, concurrent=concurrent, children=list(children))


def path(root: Node) -> list[tuple[str, int, int]]:
    """Return the (stage, start, end) of each step of the critical path."""
    return [(step.node.stage, step.start_ns, step.end_ns) for step in critical_path(root)]


@st.composite
def trees(draw: st.DrawFn, depth: int = 3) -> Node:
    """Generate a tree whose children may overlap, start early or outlive their parents."""
    start = draw(st.integers(0, 100))
    children = draw(st.lists(trees(depth=depth - 1), max_size=4)) if depth else []
    root = node("n", start, start + draw(st.integers(0, 100)), *children, concurrent=draw(st.booleans()))
    return root


@given(trees())
def test_path_of_any_tree_covers_root_without_gaps(root: Node) -> None:
    """Each step also lies within its own span."""
    steps = critical_path(root)
    moments = [root.start_ns, *(step.end_ns for step in steps)]
    assert [step.start_ns for step in steps] == moments[:-1]
    assert sum(step.self_ns for step in steps) == root.duration_ns
    assert all(step.node.start_ns <= step.start_ns < step.end_ns <= step.node.end_ns for step in steps)
    assert sum(by_part(steps).values()) == root.duration_ns


def test_path_of_a_leaf_is_itself() -> None:
    """A leaf without duration has an empty path."""
    assert path(node("a", 5, 9)) == [("a", 5, 9)]
    assert path(node("a", 5, 5)) == []


def test_path_follows_sequential_children() -> None:
    """The gaps between children belong to the parent."""
    root = node("a", 0, 10, node("b", 1, 4), node("c", 4, 8))
    assert path(root) == [("a", 0, 1), ("b", 1, 4), ("c", 4, 8), ("a", 8, 10)]


def test_path_of_parallel_children_follows_the_last_to_end() -> None:
    """The faster child is off the path, even though it started first."""
    root = node("a", 0, 10, node("quick", 0, 5), node("slow", 1, 9))
    assert path(root) == [("a", 0, 1), ("slow", 1, 9), ("a", 9, 10)]


def test_path_skips_concurrent_spans() -> None:
    """Appends and the resolution of a transaction are examples of such spans."""
    root = node("a", 0, 10, node("b", 0, 10, concurrent=True), node("c", 2, 6))
    assert path(root) == [("a", 0, 2), ("c", 2, 6), ("a", 6, 10)]


def test_path_of_timed_out_call_ends_in_stage_still_running() -> None:
    """The call times out at 10, while the node waits for a leader until 50."""
    root = node(
        "call",
        0,
        10,
        node("server", 1, 60, node("admission", 1, 3), node("leader_wait", 3, 50), node("reply", 50, 60)),
    )
    assert path(root) == [("call", 0, 1), ("admission", 1, 3), ("leader_wait", 3, 10)]


def test_child_that_starts_before_parent_is_clipped() -> None:
    """This can happen only with corrupt spans."""
    assert path(node("a", 5, 10, node("b", 0, 8))) == [("b", 5, 8), ("a", 8, 10)]


def test_path_of_slow_put_is_dominated_by_follower_fsync() -> None:
    request = build(slow_put().scene().spans).requests()[0]
    steps = critical_path(request)
    assert [tuple(step.part) for step in steps] == [
        ("client.queue", ""),
        ("transit", "n1"),
        ("admission", "n1"),
        ("wal_write", "n1"),
        ("fsync", "n1"),
        ("wal_write", "n2"),
        ("fsync", "n2"),
        ("transit", "n2"),
        ("apply", "n1"),
        ("reply", "n1"),
        ("transit", "n1"),
    ]
    assert next(iter(by_part(steps))) == Part("fsync", "n2")
    assert by_part(steps)[Part("fsync", "n2")] / MS == 41.6
    assert by_part(steps)[Part("transit", "n1")] / MS == 4


def test_path_is_independent_of_clock_skew() -> None:
    put = Put(network=3)
    plain, skewed = (build(put.scene(skew_ms=skew).spans).requests()[0] for skew in ({}, {"n1": -90_000}))
    assert by_part(critical_path(plain)) == by_part(critical_path(skewed))


def test_path_of_a_transaction_descends_into_the_last_vote() -> None:
    scene = Scene()
    server = scene.server("Txn", 0, 30, None, "n1")
    prepare = scene.stage("prepare", 0, 20, server, node="n1")
    scene.stage("decide", 20, 29, server, node="n1")
    scene.stage("reply", 29, 30, server, node="n1")
    for node_name, end in (("n2", 12), ("n3", 19)):
        vote = scene.add("prepare", 1, end, prepare, node=node_name)
        scene.stages(vote, node_name, 1, {"admission": 1, "wal_write": end - 2})
    parts = by_part(critical_path(build(scene.spans).roots[0]))
    assert {tuple(part): ns / MS for part, ns in parts.items()} == {
        ("wal_write", "n3"): 17,
        ("decide", "n1"): 9,
        ("prepare", "n1"): 2,
        ("admission", "n3"): 1,
        ("reply", "n1"): 1,
    }


def test_path_of_a_transaction_omits_the_decision_and_resolution_that_nothing_awaits() -> None:
    """The decision starts just before the response is sent, and must not hide the votes."""
    scene = Scene()
    server = scene.server("Txn", 0, 10, None, "n1")
    scene.stages(server, "n1", 0, {"prepare": 9, "reply": 1})
    scene.add("decide", 8.5, 14, server, node="n1")
    scene.add("resolve", 15, 18, server, node="n2")
    assert by_part(critical_path(build(scene.spans).roots[0])) == {
        Part("prepare", "n1"): 9 * MS,
        Part("reply", "n1"): 1 * MS,
    }
