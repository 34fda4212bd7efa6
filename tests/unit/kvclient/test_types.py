"""Public enumerations, and the truth values of results."""

from __future__ import annotations

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Consistency, Delete, Get, OperationState, Range, RangePage, Role, SupersededReason, TxnResult
from kvclient.types import operation_result_from


@pytest.mark.parametrize("kind", [Consistency, OperationState, Role, SupersededReason])
def test_enumeration_members_print_their_names(kind: type[Consistency | OperationState | Role | SupersededReason]) -> None:
    """Text shows the name, however it is made; the number of the protocol is still there."""
    for member in kind:
        assert str(member) == f"{member}" == member.name
        assert f"{member:>20}" == member.name.rjust(20)
        assert kind(int(member)) is member


def test_txn_result_as_a_truth_value_is_whether_it_succeeded() -> None:
    """`if await kv.txn()….run():` means what it says."""
    assert TxnResult(True, (), "", ())
    assert not TxnResult(False, (), "", ())


async def test_delete_result_is_false_if_the_key_did_not_exist(kv: AsyncClient) -> None:
    """That holds alone, in a batch and in a transaction."""
    await kv.put_many(dict.fromkeys("abc", ""))
    for existed in (True, False):
        results = [await kv.delete("a"), *await kv.batch().delete("b").run()]
        results += (await kv.txn().then(Delete("c")).run()).results
        assert [bool(result) for result in results] == [existed] * 3


async def test_eventual_delete_is_true_and_does_not_claim_that_the_key_was_absent(kv: AsyncClient) -> None:
    """The node accepts it without knowing what it will delete."""
    await kv.put("k", "v")
    result = await kv.delete("k", consistency="eventual")
    assert (bool(result), result.found) == (True, None)


async def test_results_of_reads_are_false_if_nothing_is_there(kv: AsyncClient) -> None:
    """An empty value is something, and so is an empty page after which the range continues."""
    await kv.put("k", "")
    for key, exists in (("k", True), ("absent", False)):
        results = [await kv.get(key), await kv.get_result(key), await kv.range_page(prefix=key)]
        results += (await kv.txn().then(Get(key), Range(prefix=key)).run()).results
        assert [bool(result) for result in results] == [exists] * 5
    assert RangePage((), b"next", ())


def test_operation_result_is_false_if_the_write_was_superseded_or_is_unknown() -> None:
    """A pending write is true, like the result of the eventual write itself."""
    answers = [operation_result_from(kv_pb2.OperationResponse(state=int(state))) for state in OperationState]
    assert [answer.state.name for answer in answers if answer] == ["PENDING", "APPLIED", "SETTLED"]
