"""Keeps a conditional put of a typed value from dropping the fields that a newer model has stored.

The put cannot keep such fields, because it does not know which type its caller has read. It is refused
instead. A put whose condition holds replaces exactly the value that was checked, so there is no race.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from kvclient._decoding import value_from
from kvclient._namespace import Namespace
from kvclient._requests import Call, TypedText, get_call, timeout_seconds
from kvclient.errors import InvalidArgument, KvError, QueueTimeout
from kvclient.types import Consistency, Duration

type ExecuteMany = Callable[[list[Call], Duration | None], Awaitable[list[Any | KvError]]]


class Replacement(NamedTuple):
    """A put of a typed value that takes effect only if its key has a certain revision."""

    key: bytes
    """The key without the namespace's prefix."""
    revision: int
    text: TypedText


def check_replacement(key: bytes, stored: bytes, text: TypedText) -> None:
    """Raise `InvalidArgument` if `stored` has a field that the types in the new document do not know."""
    from kvclient import _models

    if names := _models.omitted_names(text.document, stored):
        raise InvalidArgument(
            f"the put would drop the stored field {names[0]}, which its model does not know, so nothing was "
            "written. To keep the field, use update(key, Model, change) or kv.transaction(). To drop it, "
            'put a dict, such as json=value.model_dump(mode="json")',
            key=key,
        )


async def check_replacements(
    execute_many: ExecuteMany, namespace: Namespace, puts: Sequence[Replacement], timeout: Duration | None
) -> Duration | None:
    """Read and check the values that the puts replace. Return the part of `timeout` that is left."""
    deadline = None if timeout is None else time.monotonic() + timeout_seconds(timeout)
    calls = [get_call(namespace.full_key(put.key), Consistency.STRONG, None) for put in puts]
    for put, response in zip(puts, await execute_many(calls, timeout), strict=True):
        if isinstance(response, KvError):
            raise response
        stored = value_from(response, put.key)
        if stored is not None and stored.revision == put.revision:
            check_replacement(put.key, stored.value, put.text)
    if deadline is not None and (timeout := deadline - time.monotonic()) <= 0:
        raise QueueTimeout("the timeout expired before the put was sent", key=puts[0].key)
    return timeout
