"""Tests waiting for work that outlives its caller."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

from kvcommon.futures import shield


async def test_caller_gets_the_result_the_error_or_the_cancellation() -> None:
    works: list[asyncio.Future[int]] = [asyncio.Future() for _ in range(3)]
    succeeds, fails, is_cancelled = map(shield, works)
    works[0].set_result(7)
    works[1].set_exception(KeyError("k"))
    works[2].cancel()
    assert await succeeds == 7
    with pytest.raises(KeyError):
        await fails
    assert is_cancelled.cancelled()


@pytest.mark.parametrize("fails_at_once", [False, True])
async def test_error_after_the_caller_was_cancelled_is_not_logged(fails_at_once: bool) -> None:
    """`asyncio.shield` of Python 3.14.8 reports it to the loop's exception handler."""
    reported: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    work: asyncio.Future[int] = asyncio.Future()
    shield(work).cancel()
    if not fails_at_once:
        await asyncio.sleep(0)
    work.set_exception(KeyError("k"))
    await asyncio.sleep(0)
    del work
    gc.collect()
    assert reported == []
