"""A store for py-key-value-aio, the storage interface of FastMCP."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from key_value.aio.errors import DeserializationError, ValueTooLargeError
from key_value.aio.stores.base import (
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
    ManagedEntry,
)

import kvclient
from kvclient.contrib._key_segments import decode_segment, encode_segment
from kvclient.contrib._shared import check_url, clamp_ttl, shared_async_client, undecodable

_PREFIX = "key-value/"


class KvnodeStore(
    BaseEnumerateKeysStore,
    BaseEnumerateCollectionsStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseContextManagerStore,
):
    """An `AsyncKeyValue` store that keeps each entry as a JSON document under `key-value/COLLECTION/KEY`.

    A store works on any event loop and in forked processes, and need not be closed. Its operations raise the
    SDK's errors, and `ValueTooLargeError` for an entry that exceeds the value size limit.

    Args:
        url: The cluster's `kv://` URL. Defaults to the environment variable KVCLIENT_URL.
        default_collection: The collection of the calls that name none. Defaults to "default_collection".

    Raises:
        InvalidArgument: The URL is invalid.
    """

    def __init__(self, url: str | None = None, *, default_collection: str | None = None) -> None:
        super().__init__(default_collection=default_collection, stable_api=True)
        check_url(url)
        self._url = url

    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        kv = await shared_async_client(self._url)
        return self._decode(await kv.get(_key(collection, key)))

    async def _get_managed_entries(
        self, *, collection: str, keys: Sequence[str]
    ) -> list[ManagedEntry | None]:
        kv = await shared_async_client(self._url)
        stored_keys = [_key(collection, key) for key in keys]
        found = await kv.get_many(stored_keys)
        return [self._decode(found[key]) for key in stored_keys]

    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        kv = await shared_async_client(self._url)
        document = self._encode(collection, key, managed_entry)
        ttl = _ttl(managed_entry.created_at, managed_entry.expires_at)
        await kv.put(_key(collection, key), document, ttl=ttl)

    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None,
        created_at: datetime,
        expires_at: datetime | None,
    ) -> None:
        kv = await shared_async_client(self._url)
        documents = {
            _key(collection, key): self._encode(collection, key, entry)
            for key, entry in zip(keys, managed_entries, strict=True)
        }
        await kv.put_many(documents.items(), ttl=_ttl(created_at, expires_at))

    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        kv = await shared_async_client(self._url)
        return bool(await kv.delete(_key(collection, key)))

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        kv = await shared_async_client(self._url)
        return int(await kv.delete_many({_key(collection, key) for key in keys}))

    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        kv = await shared_async_client(self._url)
        items = kv.range(prefix=_collection_prefix(collection), limit=limit, keys_only=True)
        keys = [await self._identifier(item.key, "key") async for item in items]
        return [key for key in keys if key is not None]

    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        kv = await shared_async_client(self._url)
        names: list[str] = []
        start = _PREFIX.encode()
        end = _after(start)
        while limit is None or len(names) < limit:
            first = await anext(kv.range(start=start, end=end, limit=1, keys_only=True), None)
            if first is None:
                break
            if (name := await self._identifier(first.key, "collection")) is None:
                continue  # The entry was deleted, but its collection may have others.
            names.append(name)
            start = _after(_collection_prefix(name).encode())
        return names

    async def _delete_collection(self, *, collection: str) -> bool:
        kv = await shared_async_client(self._url)
        return bool(await kv.delete_prefix(_collection_prefix(collection)))

    async def _delete_store(self) -> bool:
        kv = await shared_async_client(self._url)
        await kv.delete_prefix(_PREFIX)
        return True

    async def _identifier(self, stored_key: bytes, field: str) -> str | None:
        """Return the "collection" or the "key" of an entry, or None if the entry has just been deleted."""
        kv = await shared_async_client(self._url)
        _, collection, key = stored_key.decode().split("/")
        if (identifier := decode_segment(key if field == "key" else collection)) is not None:
            return identifier
        found = await kv.get(stored_key)
        return None if found is None else str(found.json()[field])

    def _encode(self, collection: str, key: str, entry: ManagedEntry) -> bytes:
        document: bytes = self._serialization_adapter.dump_json(
            entry, key=key, collection=collection
        ).encode()
        if len(document) > kvclient.VALUE_SIZE_BYTES_MAX:
            raise ValueTooLargeError(len(document), kvclient.VALUE_SIZE_BYTES_MAX, collection, key)
        return document

    def _decode(self, found: kvclient.Value | None) -> ManagedEntry | None:
        if found is None:
            return None
        try:
            return self._serialization_adapter.load_json(found.text)
        except (DeserializationError, TypeError, ValueError) as error:
            raise DeserializationError(str(undecodable(found.key, "an entry", error))) from error


def _collection_prefix(collection: str) -> str:
    return f"{_PREFIX}{encode_segment(collection)}/"


def _key(collection: str, key: str) -> str:
    return _collection_prefix(collection) + encode_segment(key)


def _after(prefix: bytes) -> bytes:
    """Return the first key after all keys with a prefix that ends in "/"."""
    return prefix[:-1] + b"0"


def _ttl(created_at: datetime | None, expires_at: datetime | None) -> float | None:
    """Return the TTL that the caller gave. `ManagedEntry.ttl` is the remaining time, which is a bit less."""
    if created_at is None or expires_at is None:
        return None
    return clamp_ttl((expires_at - created_at).total_seconds())
