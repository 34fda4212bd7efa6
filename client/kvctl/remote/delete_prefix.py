"""`kvctl del --prefix`: which keys would go, and how they go.

Owns the batches. Asks nobody and prints nothing. The keys are not one snapshot: those that are written meanwhile may stay.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING

from kvctl.cli.output import Encoding

if TYPE_CHECKING:
    from kvclient import Client

BATCH_KEYS = 1_000
NAMED_MAX = 3
"""Keys that are named before they go."""


def keys_text(client: Client, prefix: bytes, count: int, encoding: Encoding) -> str:
    """Some of the keys with a prefix, of which there are `count`: user/1, user/2, user/3 and 1,231 more."""
    first = [
        encoding.shorten(item.key) for item in client.range(prefix=prefix, limit=NAMED_MAX, keys_only=True)
    ]
    more = f" and {count - len(first):,} more" if count > len(first) else ""
    return ", ".join(first) + more


def delete_all(client: Client, prefix: bytes) -> Iterator[int]:
    """Delete all keys with a prefix; yields how many are gone, after each batch. Raises `KvError`."""
    from kvclient import DeleteResult, KvError

    deleted = 0
    keys = client.range(prefix=prefix, keys_only=True)
    while some := list(islice(keys, BATCH_KEYS)):
        batch = client.batch()
        for item in some:
            batch.delete(item.key)
        results = batch.run()
        deleted += sum(isinstance(result, DeleteResult) and bool(result) for result in results)
        yield deleted
        for result in results:
            if isinstance(result, KvError):
                raise result
