"""Independent operations that are sent together.

Owns the builder. Each operation has its own outcome. The writes of one key are applied in order. Nothing else is ordered (a
get may or may not see a put of the same batch), and nothing is atomic.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from kvclient import _requests as requests
from kvclient import types
from kvclient._lease_requests import Duration, expiring
from kvclient._requests import Call
from kvclient._write_order import RecentWrites, rounds_of
from kvclient.errors import DeadlineExceeded, KvError, QueueTimeout, Overloaded, Unavailable
from kvclient.types import (
    StrOrBytes,
    Consistency,
    ConsistencyLike,
    DeleteResult,
    IncrementResult,
    PutResult,
    Value,
    WriteConsistency,
    consistency_of,
)

Result = PutResult | DeleteResult | IncrementResult | Value | None | KvError
"""Of one operation; None: the key of a get does not exist."""


class AsyncBatch:
    """Operations to run together: `results = await kv.batch().put("a", "1").get("b").run()`."""

    def __init__(
        self,
        execute_many: Callable[[list[Call], float | None], Awaitable[list[Any | KvError]]],
        default_read: Consistency,
    ) -> None:
        self._execute_many = execute_many
        self._default_read = default_read
        self._calls: list[Call] = []
        self._decoders: list[Callable[[Any], Result]] = []
        self._ran = False

    def __len__(self) -> int:
        return len(self._calls)

    def put(
        self,
        key: StrOrBytes,
        value: StrOrBytes = requests.MISSING,
        *,
        json: Any = requests.MISSING,
        ttl: Duration | None = None,
        lease: int | None = None,
        keep_ttl: bool | None = None,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
    ) -> AsyncBatch:
        """Add a write; as the client's `put`, `lease` by its id."""
        call = requests.put_call(
            key, requests.content(value, json), consistency_of(consistency), if_revision, acks
        )
        return self._add(expiring(call, ttl, lease, keep_ttl), types.put_result_from)

    def get(
        self, key: StrOrBytes, *, consistency: ConsistencyLike | None = None, max_staleness: float | None = None
    ) -> AsyncBatch:
        """Add a read; as the client's `get`."""
        level = requests.read_consistency(consistency, max_staleness, self._default_read)
        call = requests.get_call(key, level, max_staleness)
        return self._add(call, partial(types.value_from, key=call.request.key))

    def delete(
        self,
        key: StrOrBytes,
        *,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
    ) -> AsyncBatch:
        """Add a deletion; as the client's `delete`."""
        call = requests.delete_call(key, consistency_of(consistency), if_revision, acks)
        return self._add(call, types.delete_result_from)

    def increment(
        self,
        key: StrOrBytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        consistency: WriteConsistency = Consistency.STRONG,
        acks: int | None = None,
    ) -> AsyncBatch:
        """Add an addition to a number; as the client's `increment`."""
        call = requests.increment_call(key, by, min, max, consistency_of(consistency), acks)
        return self._add(expiring(call, ttl, None, keep_ttl), types.increment_result_from)

    async def run(self, *, timeout: float | None = None) -> list[Result]:
        """Run all operations concurrently. The results come in the order of the operations: each is a value, or the `KvError`
        with which that operation failed.

        A write waits for the previous write of the same key, unless both are increments. If that one timed out, the later
        write is not sent and fails with `QueueTimeout`.

        A batch runs once, then raises `InvalidArgument`. Any number of operations may be in it: they leave in as many calls as
        needed, a node's together.
        """
        if self._ran:
            raise requests.invalid(
                "batch", "was run already; a second run would repeat its writes: build a new one"
            )
        self._ran = True
        now = time.monotonic()
        for call in self._calls:
            call.started = now
        responses = await self._run_rounds(timeout)
        return [
            response if isinstance(response, KvError) else decode(response)
            for response, decode in zip(responses, self._decoders, strict=True)
        ]

    async def _run_rounds(self, timeout: float | None) -> list[Any | KvError]:
        """Send the operations round by round, and return their responses or errors in the order in which they were added."""
        rounds = rounds_of(self._calls)
        if len(rounds) == 1:
            return await self._execute_many(self._calls, timeout)
        deadline = None if timeout is None else time.monotonic() + requests.timeout_seconds(timeout)
        recent = RecentWrites()
        timed_out: dict[bytes | None, KvError] = {}
        responses: dict[int, Any | KvError] = {}
        for indexes in rounds:
            left = None if deadline is None else deadline - time.monotonic()
            sent: dict[int, Call] = {}
            for index in indexes:
                call = self._calls[index]
                if call.key in timed_out or (left is not None and left <= 0):
                    responses[index] = _not_sent(call, timed_out.get(call.key))
                else:
                    sent[index] = call
            if not sent:
                continue
            calls = list(sent.values())
            recent.attach(calls)
            answers = await self._execute_many(calls, left)
            recent.on_results(calls, answers)
            responses.update(zip(sent, answers, strict=True))
            for call, answer in zip(calls, answers, strict=True):
                if call.method.is_write and _has_timed_out(answer):
                    timed_out[call.key] = answer
        return [responses[index] for index in range(len(self._calls))]

    def _add(self, call: Call, decode: Callable[[Any], Result]) -> AsyncBatch:
        self._calls.append(call)
        self._decoders.append(decode)
        return self


def _has_timed_out(answer: Any | KvError) -> bool:
    """Return whether a write may still take effect, or was retried until its time ran out."""
    return isinstance(answer, (DeadlineExceeded, Overloaded, Unavailable)) or (
        isinstance(answer, KvError) and not answer.definite
    )


def _not_sent(call: Call, cause: KvError | None) -> QueueTimeout:
    error = QueueTimeout(
        "not sent, because time ran out for the earlier operations of the batch; send it again", key=call.key
    )
    error.__cause__ = cause
    return error
