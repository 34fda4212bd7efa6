"""Combines simultaneous updates of one key, so that a burst takes a few requests and not one each.

A process, or an event loop, runs one batch for a key at a time. The updates that arrive meanwhile form the
next batch. This only saves work: the requests themselves must make the updates atomic.
"""

from __future__ import annotations

import asyncio
import copy
import os
import threading
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any
from weakref import WeakValueDictionary

from kvclient import KvError
from kvcommon.futures import shield


class _Batch:
    """The items of the threads that share one call, and its outcome."""

    def __init__(self) -> None:
        self.items: list[Any] = []
        self.outcome: Sequence[Any] | KvError | None = None
        """None if the thread that made the call was interrupted."""
        self.done = threading.Event()


class _Queue:
    """The batches of one key in one process."""

    def __init__(self) -> None:
        self.turn = threading.RLock()
        self._mutex = threading.Lock()
        self._open: _Batch | None = None

    def join(self, item: Any, new: _Batch) -> tuple[_Batch, int]:
        """Add an item to the open batch, or else to `new`. Return the batch and the item's index."""
        with self._mutex:
            batch = self._open = self._open or new
            batch.items.append(item)
            return batch, len(batch.items) - 1

    def close(self, batch: _Batch) -> None:
        """Add no further items to a batch."""
        with self._mutex:
            if self._open is batch:
                self._open = None


class _AsyncQueue:
    """The batches of one key on one event loop."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._open: tuple[list[Any], asyncio.Task[Sequence[Any]]] | None = None

    async def submit[Item, Result](
        self, item: Item, run: Callable[[list[Item]], Awaitable[Sequence[Result]]]
    ) -> Any:
        if self._open is None or self._open[1].done():  # A task may be cancelled before its turn.
            items: list[Item] = []
            task = asyncio.create_task(self._run(items, run))
            # If all callers are cancelled, asyncio would log the error as never retrieved.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
            self._open = items, task
        items, task = self._open
        index = len(items)
        items.append(item)
        return (await shield(task))[index]

    async def _run[Item, Result](
        self, items: list[Item], run: Callable[[list[Item]], Awaitable[Sequence[Result]]]
    ) -> Sequence[Result]:
        await asyncio.sleep(0)  # An eager task must not close its batch before `submit` has opened it.
        async with self._turn:
            self._open = None
            return await run(items)


_queues: WeakValueDictionary[Hashable, _Queue] = WeakValueDictionary()
_async_queues: WeakValueDictionary[Hashable, _AsyncQueue] = WeakValueDictionary()


def combine[Item, Result](key: Hashable, item: Item, run: Callable[[list[Item]], Sequence[Result]]) -> Result:
    """Pass `item` to `run` together with those of other threads that use `key`, and return its result.

    `run` returns one result for each item, and must be equivalent for all callers of a key. Its `KvError` is
    raised in all of them. After any other exception, such as a time limit, the other threads submit their
    items again, which may apply them twice.
    """
    # A forked child must not wait for the threads of its parent.
    queue = _queues.setdefault((os.getpid(), key), _Queue())
    while True:
        own = _Batch()
        try:
            batch, index = queue.join(item, own)
            if batch is own:
                with queue.turn:
                    queue.close(own)
                    own.outcome = run(own.items)
        except KvError as error:
            own.outcome = error
            raise
        finally:
            queue.close(own)
            own.done.set()
        batch.done.wait()
        if isinstance(batch.outcome, KvError):
            raise copy.copy(batch.outcome)  # Threads must not share a traceback.
        if batch.outcome is not None:
            result: Result = batch.outcome[index]
            return result


async def combine_async[Item, Result](
    key: Hashable, item: Item, run: Callable[[list[Item]], Awaitable[Sequence[Result]]]
) -> Result:
    """Work like `combine` for the tasks of an event loop. The item of a cancelled task is still applied."""
    queue = _async_queues.setdefault((asyncio.get_running_loop(), key), _AsyncQueue())
    result: Result = await queue.submit(item, run)
    return result
