"""Tests the truth values of the results that the SDK returns."""

from __future__ import annotations

from kvclient import AsyncClient, Delete, Get, Range, RangePage


async def test_delete_result_is_false_if_the_key_did_not_exist(kv: AsyncClient) -> None:
    """The test covers a single delete, a batch and a transaction."""
    await kv.put_many(dict.fromkeys("abc", ""))
    for existed in (True, False):
        results = [await kv.delete("a"), *await kv.batch().delete("b").run()]
        results += (await kv.txn().then(Delete("c")).commit()).results
        assert [bool(result) for result in results] == [existed] * 3


async def test_eventual_delete_is_true_and_does_not_claim_that_the_key_was_absent(kv: AsyncClient) -> None:
    """The node accepts an eventual delete without knowing whether the key exists."""
    await kv.put("k", "v")
    result = await kv.delete("k", consistency="eventual")
    assert (bool(result), result.found) == (True, None)


async def test_read_results_are_false_if_nothing_was_found(kv: AsyncClient) -> None:
    """An empty value is true, and so is an empty page that has a next page token."""
    await kv.put("k", "")
    for key, exists in (("k", True), ("absent", False)):
        results = [await kv.get(key), await kv.get_result(key), await kv.range_page(prefix=key)]
        results += (await kv.txn().then(Get(key), Range(prefix=key)).commit()).results
        assert [bool(result) for result in results] == [exists] * 5
    assert RangePage(items=(), next_page_token=b"next", served=())
