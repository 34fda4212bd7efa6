"""Batches: independent operations that are sent together."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import _decoding as decoding
from kvclient import _hints
from kvclient import _requests as requests
from kvclient._async.put_leases import set_lease_ids
from kvclient._lease_requests import LeaseHandle, expiring
from kvclient._namespace import Namespace
from kvclient._requests import Call, consistency_of
from kvclient._write_order import rounds_of
from kvclient.errors import DeadlineExceeded, KvError, Overloaded, QueueTimeout, Unavailable
from kvclient.types import (
    Consistency,
    ConsistencyLike,
    Duration,
    PositionalResult,
    StrOrBytes,
    WriteConsistency,
)

type Result = PositionalResult | KvError
"""The outcome of one operation of a batch. A get of a missing key yields None."""


@_hints.explains_mistakes(_hints.BATCH)
@_hints.refuses_blocks("{} is no context manager; add its operations, and call run()")
class AsyncBatch:
    """A builder for independent operations that are sent together. Create it with `kv.batch()`.

    A batch is not atomic, and each operation has its own outcome. The writes of one key are applied in order.
    Nothing else is ordered, so a get may or may not see a put of the same batch.

    Example:
        results = await kv.batch().put("a", "1").get("b").run()
    """

    def __init__(  # noqa: DOC101, DOC103
        self,
        execute_many: Callable[[list[Call], Duration | None], Awaitable[list[Any | KvError]]],
        namespace: Namespace,
        default_read: Consistency,
    ) -> None:
        self._execute_many = execute_many
        self._namespace = namespace
        self._default_read = default_read
        self._calls: list[Call] = []
        self._decoders: list[Callable[[Any], Result]] = []
        self._leases: list[tuple[kv_pb2.PutRequest, LeaseHandle]] = []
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
        lease: LeaseHandle | int | None = None,
        keep_ttl: bool | None = None,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
    ) -> AsyncBatch:
        """Add a put. The arguments mean the same as in the client's `put`.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            value: Up to 1.5 MiB. Give either this or `json`.
            json: A document, a pydantic model or a dataclass to store as JSON instead of `value`.
            ttl: Seconds after which the key is deleted.
            lease: A lease or its id. The key is deleted when the lease ends.
            keep_ttl: If True, a key that has a TTL or a lease keeps it.
            consistency: "strong" returns when a majority has stored the write, and "eventual" as soon as one
                replica has.
            if_revision: Write only if the key is at this revision, where 0 means that it must not exist. For
                strong writes only.
            acks: The number of replicas that must store an eventual write before it returns. The default is
                1.

        Returns:
            This batch, for chaining.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        call = requests.put_call(
            self._namespace.full_key(key),
            requests.content(value, json),
            consistency_of(consistency),
            if_revision,
            acks,
        )
        decode = partial(decoding.put_result_from, prefix=self._namespace.prefix)
        self._add(expiring(call, ttl, lease, keep_ttl), decode)
        if isinstance(lease, LeaseHandle):
            self._leases.append((call.request, lease))
        return self

    def get(
        self,
        key: StrOrBytes,
        *,
        consistency: ConsistencyLike | None = None,
        max_staleness: Duration | None = None,
    ) -> AsyncBatch:
        """Add a get.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            consistency: "strong", "eventual", "bounded" or, in a session, "session". Defaults to "strong", or
                to "session" in a session.
            max_staleness: Seconds by which the serving replica may lag. It implies "bounded" consistency.

        Returns:
            This batch, for chaining.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        resolved = requests.read_consistency(consistency, max_staleness, self._default_read)
        call = requests.get_call(self._namespace.full_key(key), resolved, max_staleness)
        return self._add(
            call, partial(decoding.value_from, key=call.request.key, prefix=self._namespace.prefix)
        )

    def delete(
        self,
        key: StrOrBytes,
        *,
        consistency: WriteConsistency = Consistency.STRONG,
        if_revision: int | None = None,
        acks: int | None = None,
    ) -> AsyncBatch:
        """Add a delete.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            consistency: "strong" returns when a majority has stored the write, and "eventual" as soon as one
                replica has.
            if_revision: Write only if the key is at this revision, where 0 means that it must not exist. For
                strong writes only.
            acks: The number of replicas that must store an eventual write before it returns. The default is
                1.

        Returns:
            This batch, for chaining.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        call = requests.delete_call(
            self._namespace.full_key(key), consistency_of(consistency), if_revision, acks
        )
        return self._add(call, decoding.delete_result_from)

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
        """Add an increment. The arguments mean the same as in the client's `increment`.

        Args:
            key: 1 to 4,096 bytes. A str is encoded as UTF-8.
            by: The amount to add, which may be negative.
            min: Add nothing if the sum would be less than this.
            max: Add nothing if the sum would be greater than this.
            ttl: Seconds after which the key is deleted. It applies only if the key has no TTL or lease yet.
            keep_ttl: If False, `ttl` replaces the key's TTL or lease.
            consistency: "strong" returns when a majority has stored the write, and "eventual" as soon as one
                replica has.
            acks: The number of replicas that must store an eventual write before it returns. The default is
                1.

        Returns:
            This batch, for chaining.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        call = requests.increment_call(
            self._namespace.full_key(key), by, min, max, consistency_of(consistency), acks
        )
        return self._add(expiring(call, ttl, None, keep_ttl), decoding.increment_result_from)

    async def run(self, *, timeout: Duration | None = None) -> list[Result]:
        """Run all operations concurrently, in as many RPCs as they need. A batch can be run only once.

        A write waits for the previous write of the same key, unless both are increments. If that one timed
        out, the later write is not sent and fails with `QueueTimeout`.

        Args:
            timeout: Seconds for all operations together. None applies the client's default to each chunk of
                them.

        Returns:
            For each operation, in the order in which they were added, the result that the client's method
            of the same name returns, or the `KvError` that the operation failed with.

        Raises:
            InvalidArgument: The batch was already run.
            LeaseExpired: The lease object of a put is lost. No operation was sent.
            KvError: The client could not connect to the cluster, or a lease could not be granted.
        """
        if self._ran:
            raise requests.invalid(
                "batch", "was already run, and a second run would repeat its writes; build a new one"
            )
        self._ran = True
        timeout = await set_lease_ids(self._leases, timeout)
        now = time.monotonic()
        for call in self._calls:
            call.started = now
        responses = await self._run_rounds(timeout)
        return [
            response if isinstance(response, KvError) else decode(response)
            for response, decode in zip(responses, self._decoders, strict=True)
        ]

    async def _run_rounds(self, timeout: Duration | None) -> list[Any | KvError]:
        """Send the operations round by round. Return their responses or errors in their original order."""
        rounds = rounds_of(self._calls)
        if len(rounds) == 1:
            return await self._execute_many(self._calls, timeout)
        deadline = None if timeout is None else time.monotonic() + requests.timeout_seconds(timeout)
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
            outcomes = await self._execute_many(calls, left)
            responses.update(zip(sent, outcomes, strict=True))
            for call, outcome in zip(calls, outcomes, strict=True):
                if call.method.is_write and _has_timed_out(outcome):
                    timed_out[call.key] = outcome
        return [responses[index] for index in range(len(self._calls))]

    def _add(self, call: Call, decode: Callable[[Any], Result]) -> AsyncBatch:
        self._calls.append(call)
        self._decoders.append(decode)
        return self


def _has_timed_out(outcome: Any | KvError) -> bool:
    """Return True if a write may still take effect, or was retried until its deadline."""
    return isinstance(outcome, (DeadlineExceeded, Overloaded, Unavailable)) or (
        isinstance(outcome, KvError) and not outcome.definite
    )


def _not_sent(call: Call, cause: KvError | None) -> QueueTimeout:
    error = QueueTimeout(
        "not sent, because earlier operations of the batch used up the timeout; send it again", key=call.key
    )
    error.__cause__ = cause
    return error
