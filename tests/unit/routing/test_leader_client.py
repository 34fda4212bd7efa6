"""Tests of `LeaderClient`: finding a shard's leader, retrying, and reporting the outcome on timeout."""

from __future__ import annotations

import random
from typing import Any

import pytest

from kvapi.v1 import two_phase_commit_pb2
from kvnode.errors import (
    Corrupt,
    DeadlineExpired,
    InvalidRequest,
    KvnodeError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    StaleShardMap,
    Unavailable,
)
from kvnode.peer.transport import PeerUnreachable
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent
from kvnode.routing.leader_client import ATTEMPT_TIMEOUT, LeaderClient, send_in_task
from kvnode.routing.shard_map import ShardMap
from tests.sim.loop import run

NODES = ("1", "2", "3")
REQUEST = two_phase_commit_pb2.ResolveRequest
RESPONSE = two_phase_commit_pb2.ResolveResponse()
LOST = PeerUnreachable("lost")
REFUSED = PeerUnreachable("connection refused", refused=True)


class Harness:
    """A `LeaderClient` on node "1" with scripted responses from all nodes. The last response repeats."""

    def __init__(self, *responses: Any) -> None:
        self.responses = list(responses)
        self.targets: list[str] = []
        self.timeouts: list[float] = []
        self.leader = "2"
        self.ended_at = 0.0

    def _next(self, node: str, timeout: float) -> Any:
        self.targets.append(node)
        self.timeouts.append(timeout)
        response = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        if isinstance(response, BaseException):
            raise response
        return response

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        """Return or raise the next scripted response, as the transport."""
        return self._next(to, timeout)

    def ask(self, seconds: float = 3.0) -> Any:
        """Send a request to the leader of shard 0. Return the response, or the error that was raised."""

        async def main(loop: Any) -> Any:
            async def handler(request: Any, deadline: float) -> Any:
                return self._next("1", deadline - loop.time())

            shard_map = ShardMap(1, dict.fromkeys(NODES, "h:1"), (NODES,))
            transport: Any = self
            send = send_in_task("1", handler, transport, loop)
            leaders = LeaderClient(shard_map, lambda shard: self.leader, send, loop, random.Random(1))
            try:
                return await leaders.ask(0, REQUEST(shard=0), loop.time() + seconds)
            except (KvnodeError, NotSent) as error:
                return error
            finally:
                self.ended_at = loop.time()

        return run(main, 1, until=60.0)


def test_request_to_a_known_leader_is_sent_once() -> None:
    """The attempt's timeout is capped, which leaves time to try another leader."""
    harness = Harness(RESPONSE)
    assert (harness.ask(9.0), harness.targets, harness.timeouts) == (RESPONSE, ["2"], [ATTEMPT_TIMEOUT])


def test_request_to_a_local_leader_calls_its_handler() -> None:
    harness = Harness(RESPONSE)
    harness.leader = "1"
    assert (harness.ask(0.5), harness.targets) == (RESPONSE, ["1"])
    assert harness.timeouts == [pytest.approx(0.5)]


@pytest.mark.parametrize(
    "error",
    [
        NoLeader("n"),
        NotLeader("n"),
        StaleShardMap("n"),
        Unavailable("n"),
        OutcomeUnknown("n"),
        Overloaded("n"),
        DeadlineExpired("n"),
        LOST,
        REFUSED,
    ],
)
def test_retryable_error_is_retried(error: BaseException) -> None:
    """Every request of two-phase commit is idempotent."""
    harness = Harness(error, error, RESPONSE)
    assert (harness.ask(), len(harness.targets)) == (RESPONSE, 3)


@pytest.mark.parametrize("error", [InvalidRequest("then", "too much"), Corrupt("c")])
def test_non_retryable_error_is_raised_immediately(error: KvnodeError) -> None:
    harness = Harness(error)
    assert (harness.ask(), len(harness.targets)) == (error, 1)


@pytest.mark.parametrize(
    ("errors", "kind"),
    [
        ([NoLeader("n")], NotSent),
        ([DeadlineExpired("n")], NotSent),
        ([Overloaded("n")], NotSent),
        ([REFUSED], NotSent),
        ([LOST], InDoubt),
        ([OutcomeUnknown("n")], InDoubt),
        ([LOST, NoLeader("n")], InDoubt),
        ([NoLeader("n"), OutcomeUnknown("n"), REFUSED], InDoubt),
        ([LOST, InvalidRequest("f", "refused")], InDoubt),
        ([OutcomeUnknown("n"), Corrupt("c")], InDoubt),
        ([KvnodeError("an error that nobody foresaw")], InDoubt),
    ],
)
def test_failed_request_is_in_doubt_if_any_attempt_may_have_been_logged(
    errors: list[BaseException], kind: type[NotSent]
) -> None:
    """One lost response is enough, because a COMMIT in doubt must not be followed by an ABORT."""
    harness = Harness(*errors)
    outcome = harness.ask()
    assert type(outcome) is kind
    assert outcome.reason.startswith("shard 0: ")


@pytest.mark.parametrize("errors", [[NoLeader("shard 0: why")], [LOST, Corrupt("shard 0: why")]])
def test_reason_names_the_shard_once(errors: list[BaseException]) -> None:
    assert Harness(*errors).ask().reason == "shard 0: why"


def test_response_after_an_attempt_in_doubt_is_returned() -> None:
    assert Harness(LOST, OutcomeUnknown("n"), RESPONSE).ask() == RESPONSE


def test_request_past_its_deadline_is_not_sent() -> None:
    harness = Harness(RESPONSE)
    assert (type(harness.ask(0.0)), harness.targets) == (NotSent, [])


def test_retries_back_off_and_end_at_the_deadline() -> None:
    harness = Harness(NoLeader("n"))
    assert isinstance(harness.ask(1.0), NotSent)
    assert harness.ended_at == pytest.approx(1.0)
    assert 5 <= len(harness.targets) <= 60
    assert all(0 < timeout <= 1.0 for timeout in harness.timeouts)


def test_request_follows_a_leader_hint() -> None:
    """The client keeps the hint when the hinted node only reports `NoLeader`."""
    harness = Harness(NotLeader("n", leader_name="3"), NoLeader("n"), RESPONSE)
    harness.leader = ""
    assert (harness.ask(), harness.targets[1:]) == (RESPONSE, ["3", "3"])


def test_leader_hint_that_names_a_non_member_is_ignored() -> None:
    harness = Harness(NotLeader("n", leader_name="stranger"), RESPONSE)
    harness.leader = ""
    assert harness.ask() == RESPONSE
    assert all(node in NODES for node in harness.targets)


@pytest.mark.parametrize("error", [LOST, NotLeader("n"), StaleShardMap("n"), DeadlineExpired("n")])
def test_hinted_leader_that_fails_is_not_tried_next(error: BaseException) -> None:
    harness = Harness(NotLeader("n", leader_name="3"), error, RESPONSE)
    harness.leader = ""
    assert harness.ask() == RESPONSE
    assert harness.targets[1] == "3"
    assert harness.targets[2] != "3"


def test_request_without_a_known_leader_rotates_through_the_replicas() -> None:
    harness = Harness(NoLeader("n"))
    harness.leader = ""
    harness.ask()
    assert all(node != other for node, other in zip(harness.targets, harness.targets[1:], strict=False))
    assert sorted(set(harness.targets)) == list(NODES)


def test_only_replica_of_a_shard_is_retried() -> None:

    async def main(loop: Any) -> Any:
        harness = Harness(NoLeader("n"), RESPONSE)
        transport: Any = harness
        shard_map = ShardMap(1, dict.fromkeys(NODES, "h:1"), (("3",),))
        send = send_in_task("1", transport.call, transport, loop)
        leaders = LeaderClient(shard_map, lambda shard: "", send, loop, random.Random(1))
        return await leaders.ask(0, REQUEST(), loop.time() + 1.0), harness.targets

    assert run(main, 1, until=60.0) == (RESPONSE, ["3", "3"])
