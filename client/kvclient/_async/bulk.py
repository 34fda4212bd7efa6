"""Operations on more keys than one batch has.

Owns how they are cut into batches, and what the caller is told where one of them fails. Never holds more than one batch.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from kvclient._backend import async_ as _backend
from kvclient._requests import RANGE_LIMIT_MAX, Call, delete_call, invalid, quoted
from kvclient._write_order import RecentWrites, last_puts
from kvclient.errors import KvError
from kvclient.types import StrOrBytes, Consistency, KeyValue, RangePage

if TYPE_CHECKING:
    from kvclient._async.operations import AsyncOperations

BATCH_OPERATIONS_MAX = 1_000
BATCH_SIZE_BYTES_MAX = 8 * 1024 * 1024
"""Of keys and values; one item more may be in it."""


async def put_many(
    kv: AsyncOperations, items: _backend.Pairs, encode: Callable[..., Call], timeout: float | None
) -> int:
    """Write `items`, batch by batch; returns how many. Raises the first error in their order, with its `position`."""
    written = 0
    recent = RecentWrites()
    try:
        async for calls, failure in _batches(items, encode):
            last = last_puts(calls)
            sent = list(last.values())
            recent.attach(sent)
            answers = await kv._execute_many(sent, timeout)
            recent.on_results(sent, answers)
            # An item that was replaced shares the outcome of the last item of its key, so `position` never skips it.
            outcomes = dict(zip(last, answers, strict=True))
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
    """The writes, and with the last of them what ended `items` too early: a wrong item, or an error of their source."""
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
    """Yield at most `limit` keys of a range, and read each page of `page_items` keys when it is needed."""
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


async def delete_prefix(kv: AsyncOperations, prefix: StrOrBytes, level: Consistency, timeout: float | None) -> int:
    """Delete all keys with `prefix`, page by page; returns how many. Raises the first error."""
    is_session = kv._default_read is Consistency.SESSION
    read = Consistency.SESSION if is_session and level is Consistency.EVENTUAL else level
    deleted = 0
    token = b""
    while True:
        page = await kv.range_page(
            prefix=prefix,
            limit=RANGE_LIMIT_MAX,
            page_token=token,
            keys_only=True,
            consistency=read,
            timeout=timeout,
        )
        calls = [delete_call(item.key, level, None, None) for item in page.items]
        for answer in await kv._execute_many(calls, timeout):
            if isinstance(answer, KvError):
                raise answer
            deleted += answer.found or level is Consistency.EVENTUAL  # (Which does not know what it deletes.)
        token = page.next_page_token
        if not token:
            return deleted
