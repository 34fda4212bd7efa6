"""Public enumerations, and the truth values of results."""

from __future__ import annotations

import pytest

from kvapi.v1 import kv_pb2
from kvclient import Consistency, ReplicaRole, SupersededReason, TxnResult, WriteState
from kvclient._decoding import write_status_from


@pytest.mark.parametrize("kind", [Consistency, WriteState, ReplicaRole, SupersededReason])
def test_enumeration_members_print_their_names(
    kind: type[Consistency | WriteState | ReplicaRole | SupersededReason],
) -> None:
    """Text shows the name, however it is made; the number of the protocol is still there."""
    for member in kind:
        assert str(member) == f"{member}" == member.name
        assert f"{member:>20}" == member.name.rjust(20)
        assert kind(int(member)) is member


def test_txn_result_as_a_truth_value_is_whether_it_succeeded() -> None:
    """`if await kv.txn()….commit():` means what it says."""
    assert TxnResult(succeeded=True, results=(), transaction_id="", served=())
    assert not TxnResult(succeeded=False, results=(), transaction_id="", served=())


def test_operation_result_is_false_if_the_write_was_superseded_or_is_unknown() -> None:
    """A pending write is true, like the result of the eventual write itself."""
    answers = [write_status_from(kv_pb2.OperationResponse(state=int(state))) for state in WriteState]
    assert [answer.state.name for answer in answers if answer] == ["PENDING", "APPLIED", "SETTLED"]
