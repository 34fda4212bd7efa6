"""Tests the exact sentences with which `kvctl trace explain` says why a request was slow."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from kvctl.traces.explain import Typical, explain
from kvctl.traces.format import MS, describe_wait, format_duration, format_part_of, join_names
from kvctl.traces.related import Related
from kvctl.traces.span import Span
from kvctl.traces.tree import build
from tests.support.synthetic_traces import Follower, Put, Scene, slow_put, trace_id_of

USUAL = Typical(500, 3.1 * MS, {"fsync": 0.4 * MS, "transit": 0.3 * MS, "wal_queue": 0.1 * MS})


def explanation(spans: Iterable[Span], typical: Typical | None = None, others: Iterable[Span] = ()) -> str:
    """Return the explanation of the trace's longest request."""
    trace = build(spans, Related(others))
    return explain(trace, trace.requests()[0], typical).text


def one_stage(
    stage: str, length_ms: float = 41, others_ms: float = 3, operation: str = "Put", **attributes: Any
) -> Scene:
    """Return a request on n1 that spends most of its time in `stage`."""
    scene = Scene()
    server = scene.server(operation, 0, length_ms + others_ms, None, "n1", **attributes)
    scene.stages(server, "n1", 0, {"admission": others_ms / 2, stage: length_ms, "reply": others_ms / 2})
    return scene


def test_explain_slow_follower_disk_names_failed_node() -> None:
    spans = slow_put().scene().spans
    assert explanation(spans, USUAL) == (
        "Put took 52 ms (usually 3.1 ms): 42 of 52 ms waiting for fsync on n2 (usually 0.40 ms); "
        "n3 was FAILED, so n2 was needed for the quorum."
    )
    assert explanation(spans) == (
        "Put took 52 ms: 42 of 52 ms waiting for fsync on n2; n3 was FAILED, so n2 was needed for the quorum."
    )


def test_explain_is_independent_of_span_order() -> None:
    spans = slow_put().scene().spans
    assert {
        explanation(order, USUAL) for order in (spans, spans[::-1], sorted(spans, key=lambda span: span.name))
    } == {explanation(spans, USUAL)}


def test_explain_marks_typical_request_as_usual() -> None:
    usual = Typical(20, 1.2 * MS, {"fsync": 0.4 * MS})
    assert explanation(Put().scene().spans, usual) == (
        "Put took 1.2 ms, as usual: 0.40 of 1.2 ms waiting for fsync on n1, "
        "0.20 ms in transit between the client and n1 (network or CPU, not measured)."
    )


def test_explain_blames_stage_that_exceeds_its_typical_time() -> None:
    """A stage that always takes 30 ms does not explain a slow request."""
    scene = Scene()
    server = scene.server("Put", 0, 55, None, "n1")
    scene.stages(server, "n1", 0, {"ack_wait": 30, "lock_wait": 25})
    usual = Typical(99, 31 * MS, {"ack_wait": 30 * MS})
    assert explanation(scene.spans, usual) == (
        "Put took 55 ms on n1 (usually 31 ms): "
        "25 of 55 ms waiting for a transaction's lock on n1 (usually 0 ms)."
    )


@pytest.mark.parametrize(
    ("stage", "words"),
    [
        ("leader_wait", "waiting for a leader on n1"),
        ("lock_wait", "waiting for a transaction's lock on n1"),
        ("wal_queue", "waiting for an earlier WAL write on n1"),
        ("wal_write", "writing the WAL on n1"),
        ("quorum", "waiting for a quorum"),
        ("apply", "being applied on n1"),
        ("read_index", "confirming the read index for n1 with a quorum"),
        ("session_wait", "waiting for n1 to catch up with the session"),
        ("ack_wait", "waiting for other replicas to acknowledge"),
        ("prepare", "waiting for votes on the transaction"),
        ("decide", "waiting for the transaction's decision"),
        ("shard_reads", "reading from several shards"),
        ("invented_later", "in invented_later on n1"),
    ],
)
def test_explain_describes_each_stage(stage: str, words: str) -> None:
    """An unknown stage is described by its name."""
    assert explanation(one_stage(stage).spans) == f"Put took 44 ms on n1: 41 of 44 ms {words}."


@pytest.mark.parametrize(
    ("follower", "words"),
    [
        (Follower(network=80), "80 of 81 ms in transit between n1 and n2 (network or CPU, not measured)"),
        (Follower(wal_queue=80), "80 of 81 ms waiting for an earlier WAL write on n2"),
        (Follower(write=80), "80 of 81 ms writing the WAL on n2"),
        (Follower(fsync=80), "80 of 81 ms waiting for fsync on n2"),
    ],
)
def test_explain_breaks_quorum_wait_into_follower_stages(follower: Follower, words: str) -> None:
    text = explanation(Put(followers={"n2": follower}).scene().spans)
    assert text == f"Put took {words.split()[2]} ms: {words}."


def test_explain_quorum_without_failures_names_slower_follower() -> None:
    """Both followers were slow, so neither is the only cause."""
    followers = {"n2": Follower(fsync=40), "n3": Follower(fsync=70, quorum=False)}
    assert explanation(Put(followers=followers).scene().spans).endswith(
        "40 of 41 ms waiting for fsync on n2; n2 responded first (40 ms), before n3 (70 ms)."
    )


def test_explain_says_why_leader_disk_was_needed() -> None:
    """With both followers up, they would have formed a quorum without the leader's write."""
    put = Put(fsync=80, followers={"n2": Follower()}, attributes={"kvnode__nodes__failed": ["n3"]})
    assert explanation(put.scene().spans) == (
        "Put took 81 ms: 80 of 81 ms waiting for fsync on n1; "
        "n3 was FAILED, so the quorum needed the leader's own write on n1."
    )


def test_explain_read_names_failed_nodes() -> None:
    """A heartbeat round has no span per follower, so only the FAILED nodes are known."""
    scene = one_stage("read_index", operation="Get", kvnode__nodes__failed=["n3", "n2"])
    assert explanation(scene.spans) == (
        "Get took 44 ms on n1: 41 of 44 ms confirming the read index for n1 with a quorum; "
        "n2 and n3 were FAILED at the time."
    )


def test_explain_election_names_new_leader_and_cause() -> None:
    """The election has its own trace, which is matched by shard and time."""
    election = Scene(trace_id_of(9)).add(
        "kvnode.election",
        2,
        40,
        node="n2",
        kvnode__shard=3,
        kvnode__term=5,
        kvnode__leader="n2",
        kvnode__leader__previous="n1",
        kvnode__cause="n1 was declared FAILED",
    )
    assert explanation(one_stage("leader_wait", 1200).spans, others=[election]) == (
        "Put took 1203 ms on n1: 1200 of 1203 ms waiting for a leader on n1; "
        "n2 was elected leader of shard 3 after n1 in term 5: n1 was declared FAILED."
    )


@pytest.mark.parametrize("lag_ms", [30, 100])
def test_group_commits_are_described_although_a_pause_may_explain_the_wait(lag_ms: int) -> None:
    own: dict[str, Any] = {"node": "n1", "kvnode__batch__id": "n1/3/2", "kvnode__batch__records": 1024}
    scene, commits = Scene(), Scene(trace_id_of(9))
    server = scene.server("Put", 0, 141, None, "n1", kvnode__event_loop__lag_us=lag_ms * 1000)
    scene.stage("wal_queue", 0, 40, server, node="n1")
    scene.stage("wal_write", 40, 140, server, **own)
    commits.add("kvnode.wal_batch", 0, 40, node="n1", kvnode__batch__id="n1/3/1", kvnode__batch__records=7)
    commits.add("kvnode.wal_batch", 40, 140, **own)
    text = explanation(scene.spans, others=commits.spans)
    assert "the disk or the CPU of n1" in text
    assert "the previous group commit (7 records)" in text
    assert "its group commit on n1 held 1,024 records" in text


def test_explain_wal_queue_describes_previous_group_commit() -> None:
    before = Scene(trace_id_of(9)).add(
        "kvnode.wal_batch",
        0,
        40,
        node="n1",
        kvnode__batch__id="n1/3/1",
        kvnode__batch__records=1512,
        kvnode__wal__fsync_us=38_000,
    )
    assert explanation(one_stage("wal_queue").spans, others=[before]) == (
        "Put took 44 ms on n1: 41 of 44 ms waiting for an earlier WAL write on n1; "
        "the previous group commit (1,512 records) took 40 ms, including 38 ms of fsync."
    )


def test_explain_reports_disk_stall() -> None:
    stall = Scene(trace_id_of(9)).add("kvnode.disk_stall", 1, 2100, node="n1")
    put = Put(fsync=2100, followers={"n2": Follower()})
    assert explanation(put.scene().spans, others=[stall]) == (
        "Put took 2101 ms: 2100 of 2101 ms waiting for fsync on n1; the disk of n1 stalled for 2099 ms."
    )


def test_explain_reports_size_of_large_group_commit() -> None:
    scene = Scene()
    server = scene.server("Put", 0, 30, None, "n1")
    scene.stage(
        "wal_write", 0, 29, server, node="n1", kvnode__wal__fsync_us=2000, kvnode__batch__records=1024
    )
    assert explanation(scene.spans) == (
        "Put took 30 ms on n1: 27 of 30 ms writing the WAL on n1; its group commit on n1 held 1,024 records."
    )


def test_explain_batch_counts_shared_group_commits_once() -> None:
    """Twenty writes share one group commit, and six share another."""
    scene = Scene()
    server = scene.server("Batch", 0, 30, None, "n1")
    for number in range(26):
        name, records = ("n1/1/7", 400) if number < 20 else ("n1/1/8", 100)
        scene.stage(
            "wal_write", 0, 29, server, node="n1", kvnode__batch__id=name, kvnode__batch__records=records
        )
    assert explanation(scene.spans).endswith(
        "writing the WAL on n1; its 2 group commits on n1 together held 500 records."
    )
    alike = [span for span in scene.spans if span.batch_id != "n1/1/8"]
    assert explanation(alike).endswith("writing the WAL on n1; its group commit on n1 held 400 records.")


def test_explain_says_that_the_previous_leader_was_re_elected() -> None:
    others = Scene(trace_id_of(9))
    scene = Scene()
    server = scene.server("Put", 0, 1210, None, "n1")
    scene.stage("leader_wait", 0, 1200, server, node="n1", kvnode__shard=2)
    others.add("kvnode.election", 2, 40, node="n1", kvnode__shard=2, kvnode__leader__previous="n1")
    assert explanation(scene.spans, others=others.spans).endswith("n1 was re-elected leader of shard 2.")


def test_explain_merges_elections_of_many_shards_and_stalls_of_one_disk() -> None:
    """When a node dies, all its shards hold elections for the same reason."""
    others = Scene(trace_id_of(9))
    scene = Scene()
    server = scene.server("Txn", 0, 1210, None, "n1")
    for shard in (3, 0, 5):
        scene.stage("leader_wait", 0, 1200, server, node="n1", kvnode__shard=shard)
        facts = {
            "kvnode__leader": "n2",
            "kvnode__leader__previous": "n1",
            "kvnode__cause": "n1 was declared FAILED",
        }
        others.add("kvnode.election", 2, 40, node="n2", kvnode__shard=shard, kvnode__term=shard + 5, **facts)
    assert explanation(scene.spans, others=others.spans).endswith(
        "for a leader on n1; n2 was elected leader of shards 0, 3 and 5 after n1: n1 was declared FAILED."
    )
    others = Scene(trace_id_of(9))
    for start_ms in (1, 800, 1500):
        others.add("kvnode.disk_stall", start_ms, start_ms + 500, node="n1")
    put = Put(fsync=2100, followers={"n2": Follower()})
    assert explanation(put.scene().spans, others=others.spans).endswith(
        "the disk of n1 stalled 3 times, for 1500 ms in total."
    )


def test_explain_retries_lists_earlier_errors() -> None:
    scene = Scene()
    root = scene.client("Put", 0, 700, kvnode__attempts=4)
    at = 0
    for error in ("NO_LEADER", "NO_LEADER", "CONNECTION_LOST"):
        call = scene.stage("client.call", at, at + 10, root)
        scene.server("Put", at + 1, at + 9, call, "n1", error__type=error)
        scene.stage("client.backoff", at + 10, at + 210, root, error__type=error)
        at += 210
    call = scene.stage("client.call", at, 700, root)
    scene.server("Put", at + 1, 699, call, "n2")
    assert explanation(scene.spans) == (
        "Put took 700 ms: 600 of 700 ms backing off before a retry; "
        "it was retried after CONNECTION_LOST (once) and NO_LEADER (twice)."
    )


def test_explain_reports_wait_in_client_queue() -> None:
    assert explanation(Put(queue=300).scene().spans) == (
        "Put took 301 ms: 300 of 301 ms waiting in the client behind its earlier requests, "
        "0.40 ms waiting for fsync on n1."
    )


def test_wait_in_client_queue_does_not_hide_the_slow_disk_behind_it() -> None:
    """The disk is slow for all requests, so only the wait in the client exceeds its median."""
    usual = Typical(100, 201 * MS, {"fsync": 200 * MS})
    assert "200 ms waiting for fsync on n1" in explanation(Put(queue=200, fsync=200).scene().spans, usual)


def test_explain_coalesced_operation_mentions_its_batch() -> None:
    """The operation finished early, but its response waited for the rest of the batch."""
    other = Scene(trace_id_of(7))
    scene = Scene()
    first = other.client("Put", 0, 60)
    rpc = other.client("Batch", 0, 60, first, kvnode__batch__id="c/1")
    other.server("Batch", 1, 59, rpc, "n1")
    root = scene.client("Put", 0, 60)
    call = scene.stage("client.call", 0, 60, root, kvnode__batch__id="c/1", kvnode__batch__size=27)
    scene.server("Put", 1, 6, call, "n1", kind="internal")
    assert explanation(scene.spans, others=other.spans) == (
        "Put took 60 ms: 53 of 60 ms waiting for other operations of its batch on n1; "
        "it was sent in a batch of 27 operations."
    )


def test_explain_forwarded_request_names_both_nodes() -> None:
    scene = Scene()
    root = scene.client("Put", 0, 50)
    call = scene.stage("client.call", 0, 50, root)
    first = scene.server("Put", 1, 49, call, "n1")
    forward = scene.stage("forward", 1, 49, first, node="n1", kvnode__node="n2")
    scene.server("Put", 40, 48, forward, "n2")
    assert (
        explanation(scene.spans)
        == "Put took 50 ms: 40 of 50 ms in transit between n1 and n2 (network or CPU, not measured); "
        "n1 forwarded it to n2."
    )


def test_explain_transaction_names_its_phase() -> None:
    scene = Scene()
    server = scene.server("Txn", 0, 50, None, "n1")
    prepare = scene.stage("prepare", 0, 45, server, node="n1")
    scene.stage("reply", 45, 50, server, node="n1")
    vote = scene.add("prepare", 1, 44, prepare, node="n2")
    scene.stage("wal_write", 1, 44, vote, node="n2", kvnode__wal__fsync_us=42_000)
    assert explanation(scene.spans) == "Txn took 50 ms on n1: 42 of 50 ms waiting for fsync on n2 (prepare)."


def test_explain_names_hot_key_and_queue_length() -> None:
    scene = one_stage("lock_wait", 45, kvnode__hot_key="stock/1", kvnode__hot_key__waiting=12)
    assert explanation(scene.spans).endswith(
        "lock on n1; key 'stock/1' was hot: 12 others were already waiting for it."
    )


def test_explain_failed_request_starts_with_error() -> None:
    scene = one_stage("leader_wait", 4997, error__type="NO_LEADER")
    assert explanation(scene.spans, USUAL) == (
        "Put failed with NO_LEADER after 5000 ms on n1 (usually 3.1 ms): "
        "4997 of 5000 ms waiting for a leader on n1 (usually 0 ms)."
    )


def test_explain_reports_superseded_write() -> None:
    """The outcome comes from the apply spans that link to the write."""
    scene = one_stage("wal_write")
    outcome = {"kvnode__outcome": "superseded", "kvnode__cause": "SUPERSEDED_REASON_STRONG_WRITE"}
    other = Scene(trace_id_of(9))
    applied = [
        other.add("kvnode.eventual.apply", 60, 300, node=name, links=scene.spans[:1], **outcome)
        for name in ("n1", "n2")
    ]
    assert explanation(scene.spans, others=applied) == (
        "Put took 44 ms on n1: 41 of 44 ms writing the WAL on n1; "
        "it was superseded (STRONG_WRITE) and had no effect."
    )


def test_explain_reports_missing_server_span() -> None:
    scene = Scene()
    root = scene.client("Get", 0, 30)
    scene.stage("client.call", 0, 30, root)
    assert explanation(scene.spans) == "Get took 30 ms: 30 of 30 ms in an RPC with no server span."


def test_explain_describes_background_work() -> None:
    scene = Scene()
    scene.add(
        "kvnode.election", 0, 1500, node="n2", kvnode__shard=3, kvnode__cause="the previous leader was FAILED"
    )
    assert explanation(scene.spans) == (
        "Election took 1500 ms on n2: 1500 of 1500 ms without a leader that could serve; "
        "the previous leader was FAILED."
    )


def test_durations_and_name_lists_are_formatted() -> None:
    """Short durations keep two significant digits, and a part uses the unit of its total."""
    texts = [
        format_duration(ms * MS) for ms in (0, 0.0001, 0.004, 0.42, 0.999, 3.14, 9.99, 41.4, 9999, 12_345)
    ]
    assert texts == [
        "0 ms",
        "0 ms",
        "0.004 ms",
        "0.42 ms",
        "1.0 ms",
        "3.1 ms",
        "10 ms",
        "41 ms",
        "9999 ms",
        "12.3 s",
    ]
    assert (format_part_of(41 * MS, 52 * MS), format_part_of(400 * MS, 12_000 * MS)) == (
        "41 of 52 ms",
        "0.4 of 12.0 s",
    )
    assert [join_names(names) for names in ([], ["a"], ["a", "b"], ["a", "b", "c"])] == [
        "",
        "a",
        "a and b",
        "a, b and c",
    ]


def test_braces_in_stage_name_are_not_interpreted() -> None:
    """Stage names come from trace files and must not be used as format strings."""
    assert describe_wait("GET /users/{id}", "shop", "") == "in GET /users/{id} on shop"


@pytest.mark.parametrize(
    ("name", "attribute", "words"),
    [
        ("append", "kvnode.network.delay_us", "on the network between n1 and n2"),
        ("append", "kvnode.event_loop.lag_us", "waiting for the CPU or the busy event loop of n2"),
        ("kvapi.v1.KV/Put", "kvnode.event_loop.lag_us", "waiting for the CPU or the busy event loop of n1"),
    ],
)
def test_transit_gets_a_cause_only_if_a_measurement_accounts_for_most_of_it(
    name: str, attribute: str, words: str
) -> None:
    spans = Put(followers={"n2": Follower(network=80)}).scene().spans
    for measured_us, expected in ((70_000, words), (6_000, "in transit")):
        measured = [
            replace(span, attributes={**span.attributes, attribute: measured_us})
            if span.name == name
            else span
            for span in spans
        ]
        assert f"80 of 81 ms {expected}" in explanation(measured)


@pytest.mark.parametrize(
    ("follower", "words"),
    [
        (Follower(fsync=150), "waiting for fsync on n2"),
        (Follower(write=150), "writing the WAL on n2"),
        (Follower(wal_queue=150), "waiting for an earlier WAL write on n2"),
    ],
)
def test_disk_is_not_blamed_for_a_wait_that_a_pause_of_its_node_would_explain(
    follower: Follower, words: str
) -> None:
    def with_lag(name: str, lag_ms: int) -> str:
        lag = {"kvnode.event_loop.lag_us": lag_ms * 1000}
        spans = Put(followers={"n2": follower}).scene().spans
        return explanation(
            [replace(one, attributes={**one.attributes, **lag}) if one.name == name else one for one in spans]
        )

    assert "ms waiting for the disk or the CPU of n2" in with_lag("append", 100)
    assert words in with_lag("append", 20)
    assert words in with_lag("kvapi.v1.KV/Put", 100)


@pytest.mark.parametrize(
    ("by_client", "start"),
    [(False, "Put took 401 ms: 400 of 401 ms waiting in the client"), (True, "Put took 1.2 ms")],
)
def test_wait_that_the_client_has_reported_counts_unless_its_own_spans_show_it(
    by_client: bool, start: str
) -> None:
    put = Put(by_client=by_client, attributes={"kvnode__client__wait_us": 400_000})
    assert explanation(put.scene().spans).startswith(start)
