"""Previews and deletes the keys with a prefix, for `kvctl del --prefix`.

Keys are deleted in batches, not atomically. Keys that are written concurrently may remain.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING

from kvctl.cli.output import Encoding

if TYPE_CHECKING:
    from kvclient import Client

BATCH_KEYS = 1_000
PREVIEW_KEYS = 3
"""The number of keys that the preview lists."""


def keys_text(client: Client, prefix: bytes, count: int, encoding: Encoding) -> str:
    """List the first of the `count` keys with a prefix, such as "user/1, user/2, user/3 and 1,231 more"."""
    first = [
        encoding.shorten(item.key) for item in client.range(prefix=prefix, limit=PREVIEW_KEYS, keys_only=True)
    ]
    more = f" and {count - len(first):,} more" if count > len(first) else ""
    return ", ".join(first) + more


def delete_all(client: Client, prefix: bytes) -> Iterator[int]:
    """Delete all keys with a prefix, and yield the running total after each batch. Raises `KvError`."""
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
