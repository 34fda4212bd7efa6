"""Reads and atomically writes values that may exceed the size limits of a key and of a transaction.

A small value is stored unchanged in its key. A large value is uploaded as chunks under a new name, and one
transaction then writes a manifest to its key. So a reader sees a whole value or none. The other keys are:

    PREFIX chunks/GROUP{NAME}/NUMBER     a chunk
    PREFIX chunks/GROUP{NAME}/-writer    exists while the writer may add chunks and commit, and has a TTL
    PREFIX {uploads}/NAME                the record of an upload, which holds its group and the value's key

NAME is a hash of the value's key followed by random digits.

Invariant: an upload is committed only while its writer key exists, and that key is created only once. Any
client may therefore delete an upload that has no writer key and that the value's key does not name. The
client that replaces or deletes a manifest does so at once. In case it crashes first, each large write also
examines a few random uploads. Deleting a value writes no key, so it works when the store is full.

The chunks of a value with a TTL expire shortly after its manifest. Their TTL never changes, because a
transaction changes the TTL of at most 3.5 MiB, and concurrent changes of single chunks could end them early.

The functions are generators, so that one implementation serves both clients. They yield the return value of
each call of the client, and `run` or `run_async` sends back the call's result.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import kvclient
from kvclient import Compare, Delete, Expire, Get, Key, Operation, Put
from kvclient.contrib._shared import OUTAGE_ERRORS, clamp_ttl, undecodable

type AnyClient = kvclient.Client | kvclient.AsyncClient
type Steps[T] = Generator[Any, Any, T]
type Stored = kvclient.Value | kvclient.KeyValue

CHUNK_SIZE_BYTES = 1024 * 1024
WRITER_TTL_S = 30
"""The time for the first attempt of an upload. Each further attempt has twice as much."""
MISSING_CHUNK = "MISSING_CHUNK"
"""The reason of the `DataLoss` for a manifest whose chunks were deleted."""

_SAMPLED_UPLOADS = 8
_DIGEST_SIZE_BYTES = 32
_WRITER = b"-writer"
"""Sorts before the chunks, so that `delete_prefix` prevents the commit before it deletes a chunk."""
_MANIFEST = b"\xff\xffchunks "
"""Sorts after text, numbers and pickles, so that a transaction recognizes a manifest by a comparison."""


def run[T](steps: Steps[T]) -> T:
    """Run steps that use the blocking client, whose calls have already returned their results."""
    result = None
    while True:
        try:
            result = steps.send(result)
        except StopIteration as stop:
            returned: T = stop.value
            return returned


async def run_async[T](steps: Steps[T]) -> T:
    """Run steps that use the asyncio client. They can catch the error of a call, but not a cancellation."""
    resume: Callable[[Any], Any] = steps.send
    outcome = None
    while True:
        try:
            call = resume(outcome)
        except StopIteration as stop:
            returned: T = stop.value
            return returned
        try:
            outcome = await call
            resume = steps.send
        except Exception as error:
            outcome = error
            resume = steps.throw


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
        if not stored.value.startswith(_MANIFEST):
            return stored.value
        upload, count = _parse_manifest(stored)
        chunks = []
        for number in range(count):
            if (chunk := (yield kv.get(b"%s%d" % (upload, number)))) is None:
                break
            chunks.append(chunk.value)
        else:
            return b"".join(chunks)
        # Another client has replaced or deleted the value, unless the manifest is still the same.
        current: kvclient.Value | None = yield kv.get(stored.key)
        if current is not None and current.revision == stored.revision:
            raise kvclient.DataLoss(
                f"chunk {len(chunks)} of the value is missing under {upload!r}, as happens if a prefix is "
                "deleted during a write; delete the key or write it again",
                reason=MISSING_CHUNK,
                key=stored.key,
            )
        stored = current
    return None


class LargeValues:
    """The writes of an adapter whose values may have any size. A TTL is in seconds, and None means never.

    A small value costs one request, unless it replaces a large one.

    Args:
        kv: The client.
        prefix: The start of the keys of all chunks and records. No other key may start with `prefix` followed
            by "chunks/" or "{uploads}/".
        group: A key segment without spaces, which lets `delete_group` find the chunks of several values. If
            it has a hash tag, the chunks are in that tag's shard.
        is_cache: If True, a value that has lost a chunk is deleted and counts as missing. Otherwise a read
            raises `DataLoss`.
    """

    def __init__(self, kv: AnyClient, prefix: bytes, group: bytes = b"", *, is_cache: bool = False) -> None:
        self.kv = kv
        self._is_cache = is_cache
        self._chunks = prefix + b"chunks/"
        self._records = prefix + b"{uploads}/"
        self._group = group

    def get(self, key: bytes) -> Steps[bytes | None]:
        """Return the value of a key, or None if the key does not exist."""
        return (yield from self.read((yield self.kv.get(key))))

    def read(self, stored: Stored | None) -> Steps[bytes | None]:
        """Return the whole value of a key that was just read, or None if the key does not exist any more."""
        while stored is not None:
            try:
                return (yield from read(self.kv, stored))
            except kvclient.DataLoss as error:
                if not self._is_cache or error.reason != MISSING_CHUNK:
                    raise
            with suppress(kvclient.CompareFailed):
                yield self.kv.delete(stored.key, if_revision=stored.revision)
            yield from self.release([stored.key])
            stored = yield self.kv.get(stored.key)
        return None

    def exists(self, key: bytes) -> Steps[bool]:
        """Return True if `get` would return a value. A large value is read, and a small one is not."""
        result = yield self.kv.txn().if_(Key(key).value < _MANIFEST).else_(Get(key)).commit()
        return bool(result) or (yield from self.read(result.results[0])) is not None

    def pop_small(self, key: bytes) -> Steps[kvclient.Value | None]:
        """Delete a small value and return it. Return None if the key is missing or its value is large."""
        result = yield self.kv.txn().if_(Key(key).value < _MANIFEST).then(Get(key), Delete(key)).commit()
        popped: kvclient.Value | None = result.results[0] if result else None
        return popped

    def put(self, key: bytes, value: bytes, ttl: float | None = None) -> Steps[None]:
        """Write a key, whether or not it exists."""
        if _is_small(value):
            txn = self.kv.txn().if_(Key(key).value > _MANIFEST).else_(Put(key, value, ttl=ttl))
            if not (yield txn.commit()):
                return
        yield from self.put_if(key, value, ttl)

    def put_existing(self, key: bytes, value: bytes, ttl: float | None = None) -> Steps[bool]:
        """Write a key and return True, unless it does not exist."""
        if _is_small(value):
            txn = self.kv.txn().if_(Key(key).value < _MANIFEST).then(Put(key, value, ttl=ttl))
            if (yield txn.commit()):
                return True
        return (yield from self.put_if(key, value, ttl, [Key(key).exists()]))

    def put_if(
        self,
        key: bytes,
        value: bytes,
        ttl: float | None,
        conditions: Sequence[Compare] = (),
        operations: Sequence[Operation] = (),
    ) -> Steps[bool]:
        """Write a key, run `operations` in the same transaction and return True, if all conditions hold.

        The old value is unknown, so this takes a further request to look for its chunks.
        """
        is_written = yield from self._commit(key, value, ttl, conditions, operations)
        yield from self.release([key])
        return is_written

    def replace(self, key: bytes, old: Stored | None, value: bytes, ttl: float | None = None) -> Steps[bool]:
        """Write a key and return True, unless it has changed since `old`. None stands for a missing key."""
        is_unchanged = Key(key).revision == (old.revision if old else 0)
        is_written = yield from self._commit(key, value, ttl, [is_unchanged], ())
        if not _is_small(value) or (old is not None and old.value.startswith(_MANIFEST)):
            yield from self.release([key])
        return is_written

    def put_many(self, items: Mapping[bytes, bytes], ttl: float | None = None) -> Steps[None]:
        """Write several keys independently. The small values are sent in batches."""
        small = {key: value for key, value in items.items() if _is_small(value)}
        yield self.kv.put_many(small.items(), ttl=ttl)
        yield from self.release(small)
        for key, value in items.items():
            if key not in small:
                yield from self.put(key, value, ttl)

    def expire(self, key: bytes, ttl: float | None) -> Steps[bool]:
        """Replace the TTL of a key, and return True if the key exists. A large value is written again."""
        txn = self.kv.txn().if_(Key(key).value < _MANIFEST).then(Expire(key, ttl))
        if (yield txn.commit()):
            return True
        while True:
            stored = yield self.kv.get(key)
            if (value := (yield from self.read(stored))) is None:
                return False
            if (yield from self.replace(key, stored, value, ttl)):
                return True

    def delete(self, key: bytes, timeout: float | None = None) -> Steps[bool]:
        """Delete a key, and return True if it existed. `timeout` applies to the key, not to its chunks."""
        txn = self.kv.txn().if_(Key(key).value > _MANIFEST).then(Delete(key)).else_(Delete(key))
        result = yield txn.commit(timeout=timeout)
        if result:
            yield from self.release([key])
        return result.results[0].found is not False

    def delete_many(self, keys: Collection[bytes], timeout: float | None = None) -> Steps[None]:
        """Delete several keys independently. `timeout` applies to the keys, not to their chunks."""
        yield self.kv.delete_many(keys, timeout=timeout)
        yield from self.release(keys)

    def delete_group(self) -> Steps[None]:
        """Delete the group's uploads that no key names. A write in progress starts again."""
        prefix = self._chunks + self._group
        chunks = yield from scan(self.kv, prefix=prefix, keys_only=True)
        names = sorted({chunk.key.removeprefix(prefix + b"{").partition(b"}")[0] for chunk in chunks})
        yield self.kv.delete_many([chunk.key for chunk in chunks if chunk.key.endswith(_WRITER)])
        records = yield self.kv.get_many([self._records + name for name in names])
        for name in names:
            if (record := records[self._records + name]) is None:
                yield self.kv.delete_prefix(self._upload_prefix(self._group, name))
            else:
                yield from self._collect(record)
        yield from self._collect_sample()

    def release_all(self) -> Steps[None]:
        """Work like `release` for all keys, after a deletion that has left the chunks and records alone.

        Deleting those by their prefix is not atomic, so it could remove a record and miss its chunks.
        """
        yield from self._try_collect((yield from scan(self.kv, prefix=self._records)))

    def release(self, keys: Collection[bytes]) -> Steps[None]:
        """Delete the uploads that some keys no longer name, after writes that may replace manifests."""
        if not (prefixes := {self._records + _digest(key) for key in keys}):
            return
        # The caller's write has taken effect, so it must not fail now. A later sample finds what remains.
        with suppress(kvclient.KvError):
            records = yield from scan(
                self.kv, prefix=self._records, start=min(prefixes), end=max(prefixes) + b"\xff"
            )
            length = len(self._records) + _DIGEST_SIZE_BYTES
            yield from self._try_collect([record for record in records if record.key[:length] in prefixes])

    def _commit(
        self,
        key: bytes,
        value: bytes,
        ttl: float | None,
        conditions: Sequence[Compare],
        operations: Sequence[Operation],
    ) -> Steps[bool]:
        """Write a value if all conditions hold. The caller releases the key, also if they do not hold."""
        if _is_small(value):
            txn = self.kv.txn().if_(*conditions).then(Put(key, value, ttl=ttl), *operations)
            return bool((yield txn.commit()))
        yield from self._collect_sample()
        writer_ttl_s = WRITER_TTL_S
        while True:
            name = _digest(key) + secrets.token_hex(16).encode()
            upload = self._upload_prefix(self._group, name)
            writer = upload + _WRITER
            try:
                manifest = yield from self._upload(key, name, value, ttl, writer_ttl_s)
                txn = self.kv.txn().if_(Key(writer).exists(), *conditions)
                txn.then(Put(key, manifest, ttl=ttl), Delete(writer), *operations).else_(Delete(writer))
                result = yield txn.commit()
            except kvclient.NoSpace:
                # A full store needs the space now. After other errors, more requests would probably fail too.
                with suppress(kvclient.KvError):
                    yield self.kv.delete(writer)
                    yield from self.release([key])
                raise
            if result or result.results[0]:  # If the writer key still existed, a condition has failed.
                return bool(result)
            writer_ttl_s *= 2

    def _upload(
        self, key: bytes, name: bytes, value: bytes, ttl: float | None, writer_ttl_s: int
    ) -> Steps[bytes]:
        """Store a value as chunks and return its manifest. Nothing is stored once the writer key expires."""
        upload = self._upload_prefix(self._group, name)
        writer = upload + _WRITER
        # The manifest's TTL starts before the writer key expires. Doubling allows for the shards' clocks.
        chunk_ttl = None if ttl is None else clamp_ttl(ttl + 2 * writer_ttl_s)
        record = Put(self._records + name, self._group + b" " + key, ttl=chunk_ttl)
        yield self.kv.txn().then(Put(writer, b"", ttl=writer_ttl_s), record).commit()
        starts = range(0, len(value), CHUNK_SIZE_BYTES)
        for number, start in enumerate(starts):
            chunk = Put(b"%s%d" % (upload, number), value[start : start + CHUNK_SIZE_BYTES], ttl=chunk_ttl)
            if not (yield self.kv.txn().if_(Key(writer).exists()).then(chunk).commit()):
                break
        return b"%s%s %d" % (_MANIFEST, upload, len(starts))

    def _collect_sample(self) -> Steps[None]:
        """Collect a few uploads from a random position, so that the cost does not grow with their number."""
        position = self._records + secrets.token_hex(16).encode()
        with suppress(kvclient.KvError):
            records = yield from scan(self.kv, _SAMPLED_UPLOADS, prefix=self._records, start=position)
            records += yield from scan(
                self.kv, _SAMPLED_UPLOADS - len(records), prefix=self._records, end=position
            )
            yield from self._try_collect(records)

    def _try_collect(self, records: Sequence[Stored]) -> Steps[None]:
        """Collect uploads, and leave those that fail to a later sample. They must not fail another write."""
        for record in records:
            try:
                yield from self._collect(record)
            except OUTAGE_ERRORS:
                return  # Each further attempt could take a whole timeout.
            except kvclient.KvError:
                continue

    def _collect(self, record: Stored) -> Steps[None]:
        """Delete an upload, unless it is in progress or its key names it."""
        group, _, key = record.value.partition(b" ")
        upload = self._upload_prefix(group, record.key.removeprefix(self._records))
        # A commit deletes the writer key as it writes the manifest, so both must be read at the same moment.
        try:
            result = yield self.kv.txn().if_(Key(upload + _WRITER).absent()).then(Get(key)).commit()
        except kvclient.InvalidArgument:  # The record names no valid key, so no upload has written it.
            yield self.kv.delete(record.key)
            return
        if result and not ((owner := result.results[0]) and owner.value.startswith(_MANIFEST + upload)):
            yield self.kv.delete_prefix(upload)
            yield self.kv.delete(record.key)

    def _upload_prefix(self, group: bytes, name: bytes) -> bytes:
        return b"%s%s{%s}/" % (self._chunks, group, name)


def _is_small(value: bytes) -> bool:
    """Return True for a value that fits in its key and cannot be mistaken for a manifest."""
    return len(value) <= kvclient.VALUE_SIZE_BYTES_MAX and not value.startswith(_MANIFEST)


def _digest(key: bytes) -> bytes:
    return hashlib.sha256(key).hexdigest()[:_DIGEST_SIZE_BYTES].encode()


def _parse_manifest(stored: Stored) -> tuple[bytes, int]:
    """Return the prefix of the chunks that a manifest names, and their number."""
    match = re.fullmatch(rb"(.+/) (\d+)", stored.value.removeprefix(_MANIFEST), re.DOTALL)
    if match is None:
        raise undecodable(stored.key, "a list of chunks", ValueError("unknown format"))
    return match[1], int(match[2])
