"""Splits writes, reads and deletes of many keys into batches or pages. Only one is in memory at a time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

from kvclient._backend import async_ as _backend
from kvclient._requests import Call, delete_call, delete_prefix_call, invalid, quoted
from kvclient._write_order import last_puts
from kvclient.errors import KvError
from kvclient.types import Consistency, Duration, KeyValue, RangePage, UnknownCount

ExecuteMany = Callable[[list[Call], Duration | None], Awaitable[list[Any | KvError]]]

BATCH_OPERATIONS_MAX = 1_000
BATCH_SIZE_BYTES_MAX = 8 * 1024 * 1024
"""The size of the keys and values of a batch. The last item of a batch may exceed it."""


async def put_many(
    execute_many: ExecuteMany, items: _backend.Pairs, encode: Callable[..., Call], timeout: Duration | None
) -> int:
    """Write `items` and return their number. Raise the first failed item's error, with its `position`."""
    written = 0
    try:
        async for calls, failure in _batches(items, encode):
            last = last_puts(calls)
            sent = list(last.values())
            results = await execute_many(sent, timeout)
            # A replaced item shares the outcome of the last item of its key, so `position` never skips it.
            outcomes = dict(zip(last, results, strict=True))
            for call in calls:
                if isinstance(outcome := outcomes[call.key], KvError):
                    raise outcome
                written += 1
            if failure is not None:
                raise failure
    except KvError as error:
        error.position = written
        raise
    return written


async def _batches(
    items: _backend.Pairs, encode: Callable[..., Call]
) -> AsyncIterator[tuple[list[Call], Exception | None]]:
    """Yield batches of puts. The last batch comes with the exception that ended `items` early, if any."""
    calls: list[Call] = []
    size_bytes = 0
    try:
        async for item in _backend.each(items.items() if isinstance(items, Mapping) else items):
            calls.append(encode(*_fields(item)))
            size_bytes += calls[-1].size_bytes
            if len(calls) == BATCH_OPERATIONS_MAX or size_bytes >= BATCH_SIZE_BYTES_MAX:
                yield calls, None
                calls = []
                size_bytes = 0
    except Exception as failure:
        yield calls, failure
    else:
        yield calls, None


def _fields(item: Any) -> Sequence[Any]:
    if isinstance(item, (tuple, list)) and len(item) in (2, 3):
        return item
    raise invalid("items", f"{quoted(item)} is neither (key, value) nor (key, value, ttl)")


async def read_range(
    read_page: Callable[..., Awaitable[RangePage]], limit: int | None, page_items: int
) -> AsyncIterator[KeyValue]:
    """Yield at most `limit` keys of a range, and read each page when it is needed."""
    token = b""
    left = limit
    while left is None or left > 0:
        page = await read_page(limit=page_items if left is None else min(left, page_items), page_token=token)
        for item in page.items:
            yield item
        token = page.next_page_token
        if not token:
            return
        if left is not None:
            left -= len(page.items)


async def delete_many(
    execute_many: ExecuteMany, keys: Iterable[bytes], consistency: Consistency, timeout: Duration | None
) -> int | UnknownCount:
    """Delete keys, and return the number of those that existed. Raise the first error."""
    calls = [delete_call(key, consistency, None, None) for key in dict.fromkeys(keys)]
    results: list[Any] = await execute_many(calls, timeout)
    for result in results:
        if isinstance(result, KvError):
            raise result
    if consistency is Consistency.EVENTUAL:  # An eventual delete does not report whether it found the key.
        return UnknownCount(len(calls)) if calls else 0
    found = sum(result.found for result in results)
    return UnknownCount(found) if any(result.found_unknown for result in results) else found


async def delete_pages(
    execute: Callable[[Call, Duration | None], Awaitable[Any]], prefix: bytes, timeout: Duration | None
) -> AsyncIterator[tuple[int, bool]]:
    """Have the servers delete the keys with a prefix, and yield each page's count and if it is exact."""
    token = b""
    while True:
        page = await execute(delete_prefix_call(prefix, token), timeout)
        yield page.deleted, not page.inexact
        token = page.next_page_token
        if not token:
            return


async def delete_listed(
    read_page: Callable[..., Awaitable[RangePage]], delete: Callable[[list[bytes]], Awaitable[object]]
) -> AsyncIterator[tuple[int, bool]]:
    """Read the keys of a range and delete each of them, and yield the same pairs as `delete_pages`."""
    token = b""
    while True:
        page = await read_page(page_token=token)
        await delete([item.key for item in page.items])
        yield len(page.items), True
        token = page.next_page_token
        if not token:
            return
