#!/usr/bin/env bash
# langgraph 1.3.6, langgraph-checkpoint-conformance 0.0.2: a checkpointer passes the conformance suite although it shuffles
# the state of a DeltaChannel.
#
# One expects a conforming checkpointer to restore the state that the run returned. Seen, with twelve parallel nodes and a
# checkpointer that returns pending writes in the order of their task ids (the last word differs in each run):
#     conformance: 58 passed, 0 failed; invoke returns abcdefghijkl, get_state returns kejgdchflbai
# LangGraph replays the writes in the checkpointer's order, and the suite does not check that order. Sort pending writes by
# (task_path, task_id, index).
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile \
    langgraph==1.3.6 langgraph-checkpoint==4.4.2 langgraph-checkpoint-conformance==0.0.2

"$folder/venv/bin/python" - <<'PYTHON'
import asyncio
from typing import Annotated, TypedDict

from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph


class SortedByTaskId(InMemorySaver):
    """Returns pending writes as a store with the key (task id, index) would."""

    get_delta_channel_history = BaseCheckpointSaver.get_delta_channel_history

    def get_tuple(self, config):
        found = super().get_tuple(config)
        if found:
            found.pending_writes.sort(key=lambda write: write[0])
        return found


@checkpointer_test(name="SortedByTaskId")
async def factory():
    yield SortedByTaskId()


class State(TypedDict):
    text: Annotated[list, DeltaChannel(lambda state, writes: state + sum(writes, []))]


results = asyncio.run(validate(factory)).results.values()
passed = sum(result.tests_passed for result in results)
failed = sum(result.tests_failed for result in results)

builder = StateGraph(State)
for name in "abcdefghijkl":
    builder.add_node(name, lambda _, name=name: {"text": [name]})
    builder.add_edge(START, name)
graph = builder.compile(checkpointer=SortedByTaskId())
config = {"configurable": {"thread_id": "1"}}
returned = "".join(graph.invoke({"text": []}, config)["text"])
restored = "".join(graph.get_state(config).values["text"])
print(f"conformance: {passed} passed, {failed} failed; invoke returns {returned}, get_state returns {restored}")
assert passed and not failed, "the suite checks the order now: this finding is over"
assert returned != restored, "LangGraph sorts the writes itself now: this finding is over"
PYTHON
