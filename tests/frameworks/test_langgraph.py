"""Tests the LangGraph checkpointer with LangGraph's conformance suite and with real graphs."""

from __future__ import annotations

import asyncio
import itertools
import operator
import random
import subprocess
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import BaseCheckpointSaver, empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.conformance.capabilities import BASE_CAPABILITIES
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.types import INTERRUPT
from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, Send, interrupt

import kvclient
import kvtesting
from kvclient.contrib import _large_values
from kvclient.contrib.langgraph import KvnodeSaver
from tests.frameworks.adapter_support import AWKWARD_IDENTIFIERS, after_call, in_forked_child, patient
from tests.support import builds
from tests.support.doc_examples import Example, examples

MIB = 1024 * 1024
LARGE = random.Random(0).randbytes(5 * MIB)
"""A value that exceeds the size limit of a request."""


class BlockingSaver(KvnodeSaver):
    """Routes the asynchronous methods to the blocking ones, so that the same tests cover both."""

    async def aget_tuple(self, *arguments: Any) -> Any:
        return await asyncio.to_thread(self.get_tuple, *arguments)

    async def alist(self, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        for found in self.list(*arguments, **options):
            yield found

    async def aput(self, *arguments: Any) -> Any:
        return await asyncio.to_thread(self.put, *arguments)

    async def aput_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        await asyncio.to_thread(self.put_writes, config, writes, task_id, task_path)

    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)


class Log(TypedDict):
    log: Annotated[list[Any], operator.add]


@pytest.fixture
def saver(kvnode_url: str) -> KvnodeSaver:
    return KvnodeSaver(patient(kvnode_url))


@pytest.fixture(params=["invoke", "ainvoke"])
def invoke(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """Return a function that runs a graph with the saver's blocking or asynchronous methods."""
    if request.param == "invoke":
        return lambda graph, *arguments: graph.invoke(*arguments)
    return lambda graph, *arguments: asyncio.run(graph.ainvoke(*arguments))


def thread(thread_id: object = "t", **values: str) -> Any:
    return {"configurable": {"thread_id": thread_id, **values}}


def checkpoint(value: object, **fields: str) -> Any:
    return {**empty_checkpoint(), "channel_values": {"value": value}, **fields}


def put(saver: KvnodeSaver, config: Any, value: object, **fields: str) -> Any:
    return saver.put(config, checkpoint(value, **fields), {}, {})


def value_of(found: Any) -> Any:
    return found.checkpoint["channel_values"]["value"]


def chunk_count(kv: kvclient.Client) -> int:
    return kv.count(prefix="langgraph/chunks/")


@pytest.mark.parametrize("saver_class", [KvnodeSaver, BlockingSaver])
async def test_conformance_suite(saver_class: type[KvnodeSaver], kvnode_url: str) -> None:
    @checkpointer_test(name=saver_class.__name__)
    async def factory() -> AsyncIterator[KvnodeSaver]:
        yield saver_class(patient(kvnode_url))

    results = (await validate(factory)).results
    assert [failure for result in results.values() for failure in result.failures] == []
    assert {name for name, result in results.items() if result.tests_passed} == BASE_CAPABILITIES


@pytest.mark.parametrize("snapshot_frequency", [2, 100])
def test_delta_channel_keeps_the_order_of_parallel_nodes(
    saver: KvnodeSaver, invoke: Callable[..., Any], snapshot_frequency: int
) -> None:
    """LangGraph 1.3.3 replays writes in the saver's order, which conformance 0.0.2 does not check."""

    def extend(state: list[str], writes: Sequence[list[str]]) -> list[str]:
        return [*state, *(item for write in writes for item in write)]

    channel = DeltaChannel(extend, snapshot_frequency=snapshot_frequency)
    builder = StateGraph(TypedDict("State", {"log": Annotated[list[str], channel]}))
    names = list("abcdefgh")
    for name in names:
        builder.add_node(name, lambda _, name=name: {"log": [name]})
        builder.add_edge(START, name)
    graph = builder.compile(checkpointer=saver)
    for runs in range(1, 4):
        assert invoke(graph, {"log": ["start"]}, thread())["log"] == ["start", *names] * runs
        assert graph.get_state(thread()).values["log"] == ["start", *names] * runs


def test_interrupts_in_a_subgraph_resume_with_another_saver(
    kvnode_url: str, invoke: Callable[..., Any]
) -> None:
    sibling_runs = []

    def sibling(_: Log) -> Log:
        sibling_runs.append(1)
        return {"log": ["sibling"]}

    def build() -> Any:
        inner = StateGraph(Log)
        inner.add_node("ask", lambda _: {"log": [interrupt("first?"), interrupt("second?")]})
        inner.add_edge(START, "ask")
        outer = StateGraph(Log)
        for name, node in {"inner": inner.compile(), "sibling": sibling}.items():
            outer.add_node(name, node)
            outer.add_edge(START, name)
        return outer.compile(checkpointer=KvnodeSaver(patient(kvnode_url)))

    assert invoke(build(), {"log": []}, thread())["__interrupt__"][0].value == "first?"
    assert invoke(build(), Command(resume="one"), thread())["__interrupt__"][0].value == "second?"
    assert build().get_state(thread(), subgraphs=True).tasks[0].state.next == ("ask",)
    assert invoke(build(), Command(resume="two"), thread()) == {"log": ["one", "two", "sibling"]}
    assert len(sibling_runs) == 1


def test_graph_forks_from_an_earlier_checkpoint(saver: KvnodeSaver, invoke: Callable[..., Any]) -> None:
    builder = StateGraph(Log).add_sequence([(name, lambda _, name=name: {"log": [name]}) for name in "ab"])
    graph = builder.add_edge(START, "a").compile(checkpointer=saver)
    config = thread(uuid.uuid4())
    invoke(graph, {"log": []}, config)
    last, before_b, *_ = graph.get_state_history(config)
    fork = graph.update_state(before_b.config, {"log": ["edit"]})
    assert invoke(graph, None, fork) == {"log": ["a", "edit", "b"]}
    assert graph.get_state(last.config).values == {"log": ["a", "b"]}


class CountingSaver(InMemorySaver):
    """A saver whose channel versions are integers."""

    get_next_version = BaseCheckpointSaver.get_next_version


def copy_thread(source: Any, target: Any) -> None:
    for found in reversed(list(source.list(thread()))):
        parent = found.parent_config or thread(checkpoint_ns="")
        config = target.put(parent, found.checkpoint, found.metadata, found.checkpoint["channel_versions"])
        for task_id, writes in itertools.groupby(found.pending_writes, operator.itemgetter(0)):
            target.put_writes(config, [write[1:] for write in writes], task_id)


@pytest.mark.parametrize("route", ["from strings", "from integers", "to strings"])
def test_interrupted_thread_continues_after_it_was_copied(
    saver: KvnodeSaver, invoke: Callable[..., Any], route: str
) -> None:
    source, target = {
        "from strings": (InMemorySaver(), saver),
        "from integers": (CountingSaver(), saver),
        "to strings": (saver, InMemorySaver()),
    }[route]
    builder = StateGraph(Log).add_node("ask", lambda _: {"log": [interrupt("name?")]}).add_edge(START, "ask")
    invoke(builder.compile(checkpointer=source), {"log": ["first"]}, thread())
    copy_thread(source, target)
    graph = builder.compile(checkpointer=target)
    invoke(graph, Command(resume="ada"), thread())
    invoke(graph, {"log": ["second"]}, thread())
    assert invoke(graph, Command(resume="bob"), thread()) == {"log": ["first", "ada", "second", "bob"]}


def test_forks_stay_distinct_in_a_saver_that_stores_values_by_version(saver: KvnodeSaver) -> None:
    builder = StateGraph(Log).add_node("a", lambda _: {}).add_edge(START, "a")
    graph = builder.compile(checkpointer=saver)
    graph.invoke({"log": []}, thread())
    parent = graph.get_state(thread()).config
    forks = [graph.update_state(parent, {"log": [name]}) for name in "xy"]
    copy_thread(saver, target := InMemorySaver())
    copied = builder.compile(checkpointer=target)
    assert [copied.get_state(fork).values["log"] for fork in forks] == [["x"], ["y"]]


def test_task_may_have_more_writes_than_a_transaction(saver: KvnodeSaver) -> None:
    builder = StateGraph(Log).add_node("work", lambda number: {"log": [number]})
    builder.add_conditional_edges(START, lambda _: [Send("work", number) for number in range(150)])
    graph = builder.compile(checkpointer=saver)
    assert graph.invoke({"log": []}, thread()) == {"log": list(range(150))}
    assert [len(found.pending_writes) for found in saver.list(thread())] == [0, 150, 151]


def test_first_write_stays_but_an_interrupt_is_replaced(saver: KvnodeSaver) -> None:
    config = put(saver, thread(), 0)
    saver.put_writes(config, [("a", "first"), (INTERRUPT, "first")], "task")
    saver.put_writes(config, [("a", "second"), ("b", "second"), (INTERRUPT, "second")], "task")
    writes = [write[1:] for write in saver.get_tuple(config).pending_writes]
    assert writes == [(INTERRUPT, "second"), ("a", "first"), ("b", "second")]


def test_list_orders_the_namespaces_and_threads_together(saver: KvnodeSaver) -> None:
    configs = [thread("t", checkpoint_ns="b"), thread("u"), thread("t"), thread("t", checkpoint_ns="b")]
    stored = [put(saver, config, number) for number, config in enumerate(configs)]
    assert [value_of(found) for found in saver.list(None)] == [3, 2, 1, 0]
    assert [value_of(found) for found in saver.list(thread("t"), limit=2)] == [3, 2]
    assert [value_of(found) for found in saver.list(configs[0], before=stored[3], limit=1)] == [0]
    assert [value_of(found) for found in saver.list(stored[0])] == [0]
    assert list(saver.list(configs[0], limit=0)) == []


def test_any_strings_are_distinct_threads(saver: KvnodeSaver, kv: kvclient.Client) -> None:
    for number, name in enumerate(AWKWARD_IDENTIFIERS):
        saver.put_writes(put(saver, thread(name), number, id="same"), [("a", number)], name)
    for number, name in enumerate(AWKWARD_IDENTIFIERS):
        (found,) = saver.list(thread(name))
        assert (found.config["configurable"]["thread_id"], value_of(found)) == (name, number)
        assert found.pending_writes == [(name, "a", number)]
        saver.delete_thread(name)
    assert kv.count() == 0


def test_any_strings_are_distinct_namespaces(saver: KvnodeSaver) -> None:
    for number, name in enumerate(AWKWARD_IDENTIFIERS):
        put(saver, thread(checkpoint_ns=name), number)
    for number, name in enumerate(AWKWARD_IDENTIFIERS):
        assert value_of(saver.get_tuple(thread(checkpoint_ns=name))) == number
        assert len(list(saver.list(thread(checkpoint_ns=name)))) == 1


def test_large_state_is_kept_until_the_thread_is_deleted(
    saver: KvnodeSaver, invoke: Callable[..., Any], kv: kvclient.Client, advance_time: Callable[[float], None]
) -> None:
    builder = StateGraph(Log).add_node("load", lambda _: {"log": [LARGE]}).add_edge(START, "load")
    invoke(builder.compile(checkpointer=saver), {"log": []}, thread())
    advance_time(_large_values.WRITER_TTL_S + 1)
    saver.delete_thread("other")  # This collects garbage.
    last, previous = saver.list(thread(), limit=2)
    assert last.checkpoint["channel_values"]["log"] == [LARGE]
    assert [write[2] for write in previous.pending_writes] == [[LARGE]]
    saver.delete_thread("t")
    assert kv.count() == 0


def test_large_records_of_release_0_1_are_read_and_deleted(
    saver: KvnodeSaver, kv: kvclient.Client, kvnode_url: str, tmp_path: Path
) -> None:
    script = f"""
from langgraph.checkpoint.base import empty_checkpoint
from kvclient.contrib.langgraph import KvnodeSaver
saver = KvnodeSaver({kvnode_url!r})
large = empty_checkpoint() | dict(channel_values=dict(value=b"x" * {2 * MIB}))
config = saver.put({thread()}, large, {{}}, {{}})
saver.put_writes(config, [("a", b"y" * {2 * MIB})], "task")
"""
    subprocess.run(builds.python_of(builds.RELEASE_0_1, tmp_path / "release", script), check=True, timeout=90)
    found: Any = saver.get_tuple(thread())
    assert next(iter(kv.range(prefix="langgraph/checkpoints/"))).value.startswith(b"*")
    assert value_of(found) == b"x" * 2 * MIB
    saver.put_writes(found.config, [("a", b"ignored"), ("b", b"new")], "task")
    found = saver.get_tuple(thread())
    assert [write[2] for write in found.pending_writes] == [b"y" * 2 * MIB, b"new"]
    saver.delete_thread("t")
    assert kv.count() == 0


def test_replaced_checkpoint_leaves_no_chunks(saver: KvnodeSaver, kv: kvclient.Client) -> None:
    for value, keys in ((LARGE, 8), (LARGE[::-1], 8), ("small", 1)):
        assert value_of(saver.get_tuple(put(saver, thread(), value, id="same"))) == value
        assert kv.count() == keys


async def test_chunks_of_a_writer_that_stopped_are_invisible_and_collected(
    saver: KvnodeSaver,
    kv: kvclient.Client,
    advance_time: Callable[[float], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The saver does nothing when it is cancelled, so a cancellation has the same effect as a crash."""
    commit = kvclient.AsyncTxn.commit

    async def cancel_after_two_chunks(txn: kvclient.AsyncTxn) -> Any:
        if chunk_count(kv) == 3:  # This includes the writer key.
            raise asyncio.CancelledError
        return await commit(txn)

    parent = put(saver, thread(), "small")
    monkeypatch.setattr(kvclient.AsyncTxn, "commit", cancel_after_two_chunks)
    with pytest.raises(asyncio.CancelledError):
        await saver.aput(parent, checkpoint(LARGE), {}, {})
    assert [value_of(found) for found in saver.list(thread())] == ["small"]
    saver.delete_thread("other")
    assert chunk_count(kv) == 3
    advance_time(_large_values.WRITER_TTL_S + 1)
    put(saver, thread("other"), LARGE)
    assert [item.key for item in kv.range(keys_only=True) if b"{t}" in item.key] == [
        f"langgraph/checkpoints/{{t}}//{parent['configurable']['checkpoint_id']}".encode()
    ]


def test_writer_uploads_again_if_its_upload_expired(
    saver: KvnodeSaver,
    kv: kvclient.Client,
    advance_time: Callable[[float], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    after_call(monkeypatch, kvclient.Txn, "commit", 3, lambda: advance_time(_large_values.WRITER_TTL_S + 1))
    assert value_of(saver.get_tuple(put(saver, thread(), LARGE))) == LARGE
    assert chunk_count(kv) == 6


def test_reader_never_sees_a_part_of_a_checkpoint(
    saver: KvnodeSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = put(saver, thread(), LARGE, id="same")
    after_call(monkeypatch, kvclient.Client, "get", 2, lambda: put(saver, thread(), LARGE[::-1], id="same"))
    assert value_of(saver.get_tuple(config)) == LARGE[::-1]
    after_call(monkeypatch, kvclient.Client, "get", 2, lambda: saver.delete_thread("t"))
    assert saver.get_tuple(config) is None


def test_missing_chunk_is_an_error(saver: KvnodeSaver, kv: kvclient.Client) -> None:
    config = put(saver, thread(), LARGE)
    kv.delete_prefix("langgraph/chunks/")
    with pytest.raises(kvclient.DataLoss, match="chunk 0 of the value is missing"):
        saver.get_tuple(config)


def test_saver_works_after_a_fork(saver: KvnodeSaver) -> None:
    parent = put(saver, thread(), "parent")
    in_forked_child(lambda: put(saver, parent, "child"))
    assert [value_of(found) for found in saver.list(thread())] == ["child", "parent"]


def test_no_checkpoint_is_lost_when_the_leader_is_killed(
    kvnode_cluster: kvtesting.Cluster, invoke: Callable[..., Any]
) -> None:
    thread_id = uuid.uuid4().hex
    steps = 20

    def step(state: Log) -> Log:
        if len(state["log"]) == steps // 2:  # LangGraph is storing earlier checkpoints in the background.
            kvnode_cluster.kill_leader(f"{{{thread_id}}}")
        return {"log": [len(state["log"])]}

    builder = StateGraph(Log).add_node(step).add_edge(START, "step")
    builder.add_conditional_edges("step", lambda state: "step" if len(state["log"]) < steps else END)
    graph = builder.compile(checkpointer=KvnodeSaver(patient(kvnode_cluster.url)))
    invoke(graph, {"log": []}, thread(thread_id))
    history = [state.values["log"] for state in graph.get_state_history(thread(thread_id))]
    assert history == [list(range(count)) for count in range(steps, -1, -1)] + [[]]


def test_large_checkpoint_is_complete_when_the_leader_is_killed_between_its_chunks(
    kvnode_cluster: kvtesting.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    saver = KvnodeSaver(patient(kvnode_cluster.url))
    after_call(monkeypatch, kvclient.Txn, "commit", 3, lambda: kvnode_cluster.kill_leader("{large}"))
    assert value_of(saver.get_tuple(put(saver, thread("large"), LARGE))) == LARGE


def test_concurrent_writes_of_one_task_are_merged(saver: KvnodeSaver) -> None:
    config = put(saver, thread(), 0)
    batches = [[("a", number) for number in range(count)] for count in range(1, 9)]
    with ThreadPoolExecutor(len(batches)) as pool:
        list(pool.map(lambda writes: saver.put_writes(config, writes, "task"), batches))
    assert [write[2] for write in saver.get_tuple(config).pending_writes] == list(range(8))


@pytest.mark.parametrize("example", examples("frameworks/langgraph.md"), ids=str)
def test_documented_example(example: Example, kvnode_url: str) -> None:
    example.run(patient(kvnode_url))


@pytest.mark.parametrize("value", [b"", b"text", b"*two words", b"\xff\xff"])
def test_undecodable_value_is_reported_with_its_key(
    saver: KvnodeSaver, kv: kvclient.Client, value: bytes
) -> None:
    kv.put("langgraph/checkpoints/{t}//1", value)
    with pytest.raises(kvclient.KvError, match=r"checkpoints/\{t\}//1.*delete the key"):
        saver.get_tuple({"configurable": {"thread_id": "t"}})
