"""Reads and atomically writes values that may exceed the size limits of a key and of a transaction.

A small value is stored in its key. A large value is uploaded as chunks under a new prefix, and one
transaction then writes a manifest to its key. So a reader sees a whole value or none. The keys are:

    UPLOAD/NUMBER                    a chunk
    UPLOAD/-writer                   exists while the writer may add chunks and commit, and has a TTL
    langgraph/unreferenced/UPLOAD/   exists while no manifest names the upload

Invariant: an upload that is unreferenced and has no writer key is never committed, because that key is
created only once. Any client may therefore delete it. A TTL on the chunks that the commit removes would not
work, because a transaction changes the TTL of at most 2 MiB.

The functions are generators, so that one implementation serves both clients. They yield the return value of
each call of the client, and `run` or `run_async` sends back the call's result.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Generator
from typing import Any, TypeAlias, TypeVar

import kvclient
from kvclient import Delete, Expire, Key, Put
from kvclient.contrib._shared import undecodable

T = TypeVar("T")
AnyClient: TypeAlias = kvclient.Client | kvclient.AsyncClient
Steps: TypeAlias = Generator[Any, Any, T]
Stored: TypeAlias = kvclient.Value | kvclient.KeyValue

CHUNK_SIZE_BYTES = 1024 * 1024
WRITER_TTL_S = 600

_UNREFERENCED = "langgraph/unreferenced/"
_WRITER = "-writer"
"""Sorts before the chunks, so that `delete_prefix` prevents the commit before it deletes a chunk."""
_INLINE = b"="
_MANIFEST = b"*"


def run(steps: Steps[T]) -> T:
    """Run steps that use the blocking client, whose calls have already returned their results."""
    result = None
    while True:
        try:
            result = steps.send(result)
        except StopIteration as stop:
            returned: T = stop.value
            return returned


async def run_async(steps: Steps[T]) -> T:
    """Run steps that use the asyncio client. An error of a call ends the steps, which cannot catch it."""
    result = None
    while True:
        try:
            call = steps.send(result)
        except StopIteration as stop:
            returned: T = stop.value
            return returned
        result = await call


def scan(kv: AnyClient, limit: int | None = None, **selection: Any) -> Steps[list[kvclient.KeyValue]]:
    """Return up to `limit` keys of the range that `selection` describes, as for `range_page`."""
    items: list[kvclient.KeyValue] = []
    token = b""
    while limit is None or len(items) < limit:
        page_size = 1000 if limit is None else min(limit - len(items), 1000)
        page = yield kv.range_page(limit=page_size, page_token=token, **selection)
        items += page.items
        if not (token := page.next_page_token):
            break
    return items


def read(kv: AnyClient, stored: Stored | None) -> Steps[bytes | None]:
    """Return the whole value of a key that was just read, or None if the key does not exist any more."""
    while stored is not None:
        if stored.value.startswith(_INLINE):
            return stored.value[1:]
        upload, count = _manifest(stored)
        keys = [f"{upload}{number}" for number in range(count)]
        chunks = []
        for key in keys:
            if (chunk := (yield kv.get(key))) is None:
                break
            chunks.append(chunk.value)
        else:
            return b"".join(chunks)
        # Another client has replaced or deleted the value, unless the manifest is still the same.
        current: kvclient.Value | None = yield kv.get(stored.key)
        if current is not None and current.revision == stored.revision:
            raise kvclient.DataLoss(
                f"cannot read {stored.key.decode()!r}: its chunk {keys[len(chunks)]!r} was deleted, as "
                "happens if a thread is deleted while it runs; delete the thread again"
            )
        stored = current
    return None


def update(
    kv: AnyClient, key: str, chunk_prefix: str, change: Callable[[bytes | None], bytes]
) -> Steps[None]:
    """Atomically replace the value of a key with `change(value)`, where None stands for a missing key.

    `change` may be called several times. `chunk_prefix` has no spaces, and the same hash tag as `key`.
    """
    stored: kvclient.Value | None = None  # Most keys are new, so the first attempt does not read.
    value = change(None)
    while not (yield from _replace(kv, key, chunk_prefix, stored, value)):
        stored = yield kv.get(key)
        value = change((yield from read(kv, stored)))


def collect_garbage(kv: AnyClient) -> Steps[None]:
    """Delete the uploads of all writers that have crashed or were cancelled."""
    for item in (yield from scan(kv, prefix=_UNREFERENCED, keys_only=True)):
        upload = item.key.decode().removeprefix(_UNREFERENCED)
        # A commit deletes both keys, so they must be read at the same moment.
        if (yield kv.txn().if_(Key(item.key).exists(), Key(upload + _WRITER).absent()).commit()):
            yield from _discard(kv, upload)


def _manifest(stored: Stored) -> tuple[str, int]:
    """Return the upload that a manifest names, and the number of its chunks."""
    match = re.fullmatch(rb"\*([!-~]+/) (\d+)", stored.value)
    if match is None:
        raise undecodable(stored.key, "a record of LangGraph", ValueError("unknown format"))
    return match[1].decode(), int(match[2])


def _replace(kv: AnyClient, key: str, chunk_prefix: str, old: Stored | None, value: bytes) -> Steps[bool]:
    """Write a value and return True, unless the key has changed since `old` or the upload has expired."""
    txn = kv.txn().if_(Key(key).revision == (old.revision if old else 0))
    upload = replaced = None
    if len(value) <= CHUNK_SIZE_BYTES:
        txn.then(Put(key, _INLINE + value))
    else:
        yield from collect_garbage(kv)
        upload = f"{chunk_prefix}{secrets.token_hex(16)}/"
        count = yield from _upload(kv, upload, value)
        txn.if_(Key(upload + _WRITER).exists())
        txn.then(Put(key, _MANIFEST + f"{upload} {count}".encode()))
        txn.then(Delete(upload + _WRITER), Delete(_UNREFERENCED + upload))
    if old is not None and old.value.startswith(_MANIFEST):
        replaced, _ = _manifest(old)
        txn.then(Put(_UNREFERENCED + replaced, b""))
    is_written = bool((yield txn.commit()))
    if garbage := replaced if is_written else upload:
        yield from _discard(kv, garbage)
    return is_written


def _upload(kv: AnyClient, upload: str, value: bytes) -> Steps[int]:
    """Store a value as chunks and return their number. Nothing more is stored once the writer key expires."""
    writer = upload + _WRITER
    yield kv.txn().then(Put(writer, b"", ttl=WRITER_TTL_S), Put(_UNREFERENCED + upload, b"")).commit()
    starts = range(0, len(value), CHUNK_SIZE_BYTES)
    for number, start in enumerate(starts):
        chunk = Put(f"{upload}{number}", value[start : start + CHUNK_SIZE_BYTES])
        yield kv.txn().if_(Key(writer).exists()).then(chunk, Expire(writer, WRITER_TTL_S)).commit()
    return len(starts)


def _discard(kv: AnyClient, upload: str) -> Steps[None]:
    yield kv.delete_prefix(upload)
    yield kv.delete(_UNREFERENCED + upload)
