"""Checks the statuses that `KV.Operation` reports for eventual writes against what the log did with them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from kvapi.v1 import kv_pb2
from kvnode.errors import KvnodeError
from kvnode.peer.transport import PeerUnreachable

from .history import EventualState, EventualWrite, Violation

if TYPE_CHECKING:
    from .workload import Workload
    from .world import World

SAMPLE_SIZE_MAX = 20
ATTEMPTS_MAX = 5

STATES = {
    kv_pb2.OPERATION_STATE_APPLIED: EventualState.APPLIED,
    kv_pb2.OPERATION_STATE_SUPERSEDED: EventualState.SUPERSEDED,
    kv_pb2.OPERATION_STATE_SETTLED: EventualState.SETTLED,
    kv_pb2.OPERATION_STATE_PENDING: EventualState.PENDING,
}


async def check_outcomes(world: World, workload: Workload) -> None:
    """Query a sample of writes on random live nodes.

    The cluster has converged, so each must know the outcome.
    """
    rng = world.loop.random("outcomes")
    lost = [node.name for node in world.nodes.values() if node.lost]
    candidates = [w for w in workload.eventual if w.operation_id and w.operation_id.split(".")[1] not in lost]
    endpoint = world.network.endpoint("outcomes")
    nodes = [sim.name for sim in world.live()]
    for write in rng.sample(candidates, min(SAMPLE_SIZE_MAX, len(candidates))):
        for attempt in range(ATTEMPTS_MAX):
            node = rng.choice(nodes)
            try:
                answer = await endpoint.ask(
                    node, kv_pb2.OperationRequest(operation_id=write.operation_id), 2.0
                )
            except (KvnodeError, PeerUnreachable) as error:
                if attempt + 1 == ATTEMPTS_MAX:
                    world.violate("progress", f"{node} reports no status for {write.operation_id}: {error}")
                await world.sleep(0.1)
                continue
            world.counts[f"statuses reported as {STATES.get(answer.state, 'unknown')}"] += 1
            if violation := contradiction(answer, _expected(world, workload.outcome_of(write))):
                world.violate(violation.rule, f"{node}: {violation.message}")
            break


def check_statuses(world: World, workload: Workload) -> list[Violation]:
    """Check the statuses that were reported during the run.

    Each must be undecided or match the final outcome.
    """
    found = []
    lost = [node.name for node in world.nodes.values() if node.lost]
    for write, status in workload.statuses:
        if (
            STATES.get(status.state) in (None, EventualState.PENDING)
            or write.operation_id.split(".")[1] in lost
        ):
            continue
        world.counts["statuses checked"] += 1
        if violation := contradiction(status, _expected(world, workload.outcome_of(write))):
            found.append(violation)
    return found


def _expected(world: World, outcome: EventualWrite) -> EventualWrite:
    return replace(
        outcome, revision=world.checker.lowered_revisions.get(outcome.operation_id, outcome.revision)
    )


def contradiction(answer: kv_pb2.OperationResponse, known: EventualWrite) -> Violation | None:
    """Return a violation if the response contradicts the known outcome, and otherwise None."""
    state = STATES.get(answer.state, EventualState.UNKNOWN)
    message = (
        f"{known.operation_id} is {state} at {answer.revision} by {answer.superseded_by} "
        f"({answer.key!r}), but it was {known}"
    )
    if state is EventualState.SETTLED:
        is_correct = known.state in (EventualState.APPLIED, EventualState.SUPERSEDED)
    elif state in (EventualState.APPLIED, EventualState.SUPERSEDED):
        is_correct = (state, answer.revision, answer.key) == (known.state, known.revision, known.key)
        is_correct = is_correct and answer.superseded_by == known.superseded_by
    else:
        is_correct = not known.acknowledged and known.state is EventualState.UNKNOWN
    return None if is_correct else Violation("a write's reported status matches its outcome", message)
