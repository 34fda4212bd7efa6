"""Tests that the checker of keyspaces accepts a valid history, and names the rule that another breaks."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import etcd_pb2 as pb
from tests.sim.history import Outcome
from tests.sim.keyspace import checker, watches
from tests.sim.keyspace.calls import WATCH, CallLog
from tests.sim.keyspace.model import NO_GAPS, REPLAYS, Execution, KeyspaceHistory

PUTS = pb.EtcdTxnRequest(success=[{"request_put": {"key": key, "value": b"v" + key}} for key in (b"a", b"b")])


class Run:
    """A keyspace in which one acknowledged transaction has put two keys at revision 2."""

    def __init__(self) -> None:
        self.history = KeyspaceHistory()
        self.log = CallLog()
        response = self.execute(PUTS)
        response.header.revision = 2
        self.record("Txn", PUTS, response)

    def execute(self, request: Any) -> Any:
        """Add the request's revision to the history, and return its response."""
        execution = Execution(self.history, self.history.revision, request)
        assert not list(self.history.append(self.history.revision + 1, execution.events))
        return execution.response

    def record(self, method: str, request: Any, response: Any, outcome: Outcome = Outcome.OK) -> None:
        """Record a call that begins after all earlier ones have ended."""
        self.log.end(self.log.begin("client", method, request), outcome, response)

    def rules(self) -> list[str]:
        """Return the violated rules."""
        return [violation.rule for violation in checker.check_keyspace(self.history, self.log.calls)]


def test_history_with_a_gap_or_a_wrong_previous_version_is_rejected() -> None:
    history = Run().history
    assert [found.rule for found in history.append(3, [])] == [NO_GAPS]
    again = pb.EtcdEvent(kv={"key": b"a", "create_revision": 4, "mod_revision": 4, "version": 1})
    assert [found.rule for found in history.append(4, [again])] == [REPLAYS]


@pytest.mark.parametrize(
    ("revision", "serializable", "rules"),
    [(1, True, []), (1, False, [checker.LINEARIZABLE]), (2, False, [checker.AGREES])],
)
def test_only_a_serializable_range_may_miss_an_acknowledged_write(
    revision: int, serializable: bool, rules: list[str]
) -> None:
    run = Run()
    request = pb.EtcdRangeRequest(key=b"a", serializable=serializable)
    run.record("Range", request, pb.EtcdRangeResponse(header={"revision": revision}))
    assert run.rules() == rules


@pytest.mark.parametrize(
    ("outcome", "times", "rules"),
    [(Outcome.UNKNOWN, 1, []), (Outcome.UNKNOWN, 2, [checker.ONCE]), (Outcome.FAILED, 1, [checker.ONCE])],
)
def test_write_without_a_response_may_execute_once_unless_it_failed(
    outcome: Outcome, times: int, rules: list[str]
) -> None:
    run = Run()
    put = pb.EtcdPutRequest(key=b"a", value=b"new")
    run.record("Put", put, None, outcome)
    for _ in range(times):
        run.execute(put)
    assert run.rules() == rules


@pytest.mark.parametrize(
    ("ordinals", "rules"),
    [((0, 1), []), ((1, 0), [watches.IN_ORDER]), ((0,), [watches.WHOLE_REVISIONS]), ((), [watches.PROGRESS])],
)
def test_watch_response_needs_all_events_up_to_its_header(
    ordinals: tuple[int, ...], rules: list[str]
) -> None:
    run = Run()
    create = pb.EtcdWatchCreateRequest(key=b"a", range_end=b"c", start_revision=2, watch_id=1)
    run.record(WATCH, pb.EtcdWatchRequest(create_request=create), None)
    run.record(WATCH, None, pb.EtcdWatchResponse(header={"revision": 1}, watch_id=1, created=True))
    events = [run.history.events[2][ordinal] for ordinal in ordinals]
    run.record(WATCH, None, pb.EtcdWatchResponse(header={"revision": 2}, watch_id=1, events=events))
    assert run.rules() == rules


@pytest.mark.parametrize(("reason", "rules"), [(watches.OVERLOADED, []), ("no reason", [watches.CANCELLED])])
def test_valid_watch_may_be_refused_only_at_a_limit(reason: str, rules: list[str]) -> None:
    run = Run()
    run.record(WATCH, pb.EtcdWatchRequest(create_request={"key": b"a", "watch_id": 1}), None)
    run.record(
        WATCH, None, pb.EtcdWatchResponse(watch_id=-1, created=True, canceled=True, cancel_reason=reason)
    )
    assert run.rules() == rules
