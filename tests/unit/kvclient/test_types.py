"""Tests the public enumerations and the truth values of results."""

from __future__ import annotations

import pytest

from kvapi.v1 import kv_pb2
from kvclient import Consistency, ReplicaRole, SupersededReason, TxnResult, WriteState
from kvclient._decoding import write_status_from


@pytest.mark.parametrize("kind", [Consistency, WriteState, ReplicaRole, SupersededReason])
def test_enum_members_format_as_their_names_and_keep_their_protocol_numbers(
    kind: type[Consistency | WriteState | ReplicaRole | SupersededReason],
) -> None:
    for member in kind:
        assert str(member) == f"{member}" == member.name
        assert f"{member:>20}" == member.name.rjust(20)
        assert kind(int(member)) is member


def test_txn_result_is_true_if_the_txn_succeeded() -> None:
    assert TxnResult(succeeded=True, results=(), transaction_id="", served=())
    assert not TxnResult(succeeded=False, results=(), transaction_id="", served=())


def test_write_status_is_false_if_the_write_is_superseded_or_unknown() -> None:
    """A pending write is true, like the result of the eventual write itself."""
    statuses = [write_status_from(kv_pb2.OperationResponse(state=int(state))) for state in WriteState]
    assert [status.state.name for status in statuses if status] == ["PENDING", "APPLIED", "SETTLED"]
