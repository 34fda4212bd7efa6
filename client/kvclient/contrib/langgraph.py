"""A checkpointer for LangGraph.

The keys of a thread have its id as their hash tag, so they are in one shard:

    langgraph/checkpoints/{THREAD}/NAMESPACE/CHECKPOINT    a checkpoint with its metadata
    langgraph/writes/{THREAD}/NAMESPACE/CHECKPOINT/TASK    all pending writes of a task
    langgraph/chunks/{THREAD}/...                          the parts of large values of either kind

`langgraph/{uploads}/` lists the large values of all threads.
"""

from __future__ import annotations

import builtins
import json
import re
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, NamedTuple

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from kvclient.contrib._key_segments import encode_segment
from kvclient.contrib._large_values import (
    AnyClient,
    LargeValues,
    Steps,
    Stored,
    read,
    run,
    run_async,
    scan,
)
from kvclient.contrib._shared import check_url, shared_async_client, shared_client, undecodable

_CHECKPOINTS = "langgraph/checkpoints/"
_WRITES = "langgraph/writes/"
_RECORD = b"="
"""The first byte of a record, which identifies its format."""
_MANIFEST_OF_0_1 = re.compile(rb"\*([!-~]+/) (\d+)")
"""Release 0.1 stored the prefix and the number of a large record's chunks in this form."""

_Serialized = tuple[str, bytes]
"""The name of a format and the data, as LangGraph's serializers return them."""


class _Address(NamedTuple):
    """The identifiers of a checkpoint. A namespace or checkpoint id that a config omits is empty."""

    thread_id: str
    checkpoint_ns: str
    checkpoint_id: str

    @classmethod
    def of(cls, config: RunnableConfig) -> _Address:
        values = config["configurable"]
        return cls(
            str(values["thread_id"]), values.get("checkpoint_ns") or "", str(get_checkpoint_id(config) or "")
        )

    def config(self) -> RunnableConfig:
        return {"configurable": self._asdict()}

    def namespace_prefix(self, kind: str) -> str:
        return f"{_thread_prefix(kind, self.thread_id)}{encode_segment(self.checkpoint_ns)}/"

    def key(self) -> str:
        # The id comes last and is not encoded, so the keys sort like the ids.
        return self.namespace_prefix(_CHECKPOINTS) + self.checkpoint_id

    def writes_prefix(self) -> str:
        return f"{self.namespace_prefix(_WRITES)}{encode_segment(self.checkpoint_id)}/"


class _Write(NamedTuple):
    """A pending write. The first three fields give the order in which LangGraph applies writes."""

    task_path: str
    task_id: str
    position: int
    channel: str
    value: _Serialized


class KvnodeSaver(BaseCheckpointSaver[Any]):
    """Stores the checkpoints of LangGraph's threads, for both `invoke` and `ainvoke`.

    A saver works in any thread, on any event loop and in forked processes, and need not be closed. Every
    method can raise a `KvError`.

    Args:
        url: The cluster's `kv://` URL. Defaults to the environment variable KVCLIENT_URL.
        serde: The serializer of checkpoints, metadata and writes. Defaults to LangGraph's.

    Raises:
        InvalidArgument: The URL is invalid.
    """

    def __init__(self, url: str | None = None, *, serde: SerializerProtocol | None = None) -> None:
        super().__init__(serde=serde)
        check_url(url)
        self._url = url

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Read a checkpoint with its metadata and pending writes.

        Args:
            config: The thread, the namespace and the checkpoint's id. Without an id, the latest is read.

        Returns:
            The checkpoint, or None if it does not exist.
        """
        return run(self._get(shared_client(self._url), _Address.of(config)))

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Iterate over checkpoints, from the newest to the oldest.

        Args:
            config: The thread, and optionally a namespace and a checkpoint id. None selects all threads.
            filter: The values that a checkpoint's metadata must have. The client applies the filter.
            before: Select only the checkpoints that are older than this one.
            limit: The maximum number of checkpoints. None returns all.

        Yields:
            Each checkpoint with its metadata and pending writes.
        """
        kv = shared_client(self._url)
        count = 0
        for key in run(_list_keys(kv, config, before, None if filter else limit)):
            if count == limit:
                return
            if (found := run(self._load(kv, kv.get(key), filter))) is not None:
                count += 1
                yield found

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint atomically.

        Args:
            config: The thread, the namespace and the id of the parent checkpoint.
            checkpoint: The checkpoint.
            metadata: The checkpoint's metadata.
            new_versions: Ignored, because every checkpoint holds the values of all its channels.

        Returns:
            The config that selects the stored checkpoint.
        """
        return run(self._put(shared_client(self._url), config, checkpoint, metadata))

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store the writes of a task atomically.

        If the task already has a write at the same position, that write stays. Errors, interrupts and resume
        values replace earlier ones.

        Args:
            config: The checkpoint from which the task started.
            writes: The channel and the value of each write.
            task_id: The task's id.
            task_path: The task's path, which orders the writes of parallel tasks.
        """
        run(self._put_writes(shared_client(self._url), _Address.of(config), writes, task_id, task_path))

    def delete_thread(self, thread_id: str) -> None:
        """Delete the checkpoints and writes of a thread that is not running. After an error, call it again.

        Args:
            thread_id: The thread's id.
        """
        run(_delete_thread(shared_client(self._url), str(thread_id)))

    def get_next_version(self, current: str | float | None, channel: None) -> str | float:
        """Return the next version of a channel, in the format of LangGraph's own savers.

        Those savers store each value under its version, so a random suffix keeps the forks of a thread apart
        if it is copied to them.

        Args:
            current: The current version, or None for the first one.
            channel: Ignored.

        Returns:
            A number if `current` is one, because LangGraph compares the versions of a thread. Otherwise a
            string.
        """
        if isinstance(current, (int, float)):
            return current + 1
        count = 0 if current is None else int(current.partition(".")[0])
        return f"{count + 1:032}.{secrets.randbelow(10**16):016}"

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        kv = await shared_async_client(self._url)
        return await run_async(self._get(kv, _Address.of(config)))

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        kv = await shared_async_client(self._url)
        count = 0
        for key in await run_async(_list_keys(kv, config, before, None if filter else limit)):
            if count == limit:
                return
            if (found := await run_async(self._load(kv, await kv.get(key), filter))) is not None:
                count += 1
                yield found

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        kv = await shared_async_client(self._url)
        return await run_async(self._put(kv, config, checkpoint, metadata))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        kv = await shared_async_client(self._url)
        await run_async(self._put_writes(kv, _Address.of(config), writes, task_id, task_path))

    async def adelete_thread(self, thread_id: str) -> None:
        kv = await shared_async_client(self._url)
        await run_async(_delete_thread(kv, str(thread_id)))

    def _get(self, kv: AnyClient, address: _Address) -> Steps[CheckpointTuple | None]:
        if address.checkpoint_id:
            stored = yield kv.get(address.key())
        else:
            latest = yield from scan(kv, 1, prefix=address.namespace_prefix(_CHECKPOINTS), reverse=True)
            stored = latest[0] if latest else None
        return (yield from self._load(kv, stored, None))

    def _load(
        self, kv: AnyClient, stored: Stored | None, filter: dict[str, Any] | None
    ) -> Steps[CheckpointTuple | None]:
        """Decode a checkpoint and read its writes. Return None if it is missing or fails the filter."""
        if stored is None or (record := (yield from _read_record(kv, stored))) is None:
            return None
        (*identifiers, parent_id), (checkpoint, serialized_metadata) = _unpack(stored.key, record)
        metadata = self.serde.loads_typed(serialized_metadata)
        if filter and any(metadata.get(name) != value for name, value in filter.items()):
            return None
        address = _Address(*identifiers)
        writes: builtins.list[_Write] = []
        for item in (yield from scan(kv, prefix=address.writes_prefix())):
            writes += _unpack_writes(item.key, (yield from _read_record(kv, item)))
        # Keys sort by task id, which is a hash. A DeltaChannel replays the writes in the order given here.
        writes.sort()
        return CheckpointTuple(
            config=address.config(),
            checkpoint=self.serde.loads_typed(checkpoint),
            metadata=metadata,
            parent_config=address._replace(checkpoint_id=parent_id).config() if parent_id else None,
            pending_writes=[(w.task_id, w.channel, self.serde.loads_typed(w.value)) for w in writes],
        )

    def _put(
        self, kv: AnyClient, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata
    ) -> Steps[RunnableConfig]:
        parent = _Address.of(config)
        address = parent._replace(checkpoint_id=checkpoint["id"])
        values = [
            self.serde.dumps_typed(item) for item in (checkpoint, get_checkpoint_metadata(config, metadata))
        ]
        record = _pack([*address, parent.checkpoint_id], values)
        yield from _values(kv, address.thread_id).put(address.key().encode(), record)
        return address.config()

    def _put_writes(
        self,
        kv: AnyClient,
        address: _Address,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str,
    ) -> Steps[None]:
        # A task's writes share one key, because LangGraph takes a task with any stored write for finished.
        new = [
            _Write(
                task_path, task_id, WRITES_IDX_MAP.get(channel, index), channel, self.serde.dumps_typed(value)
            )
            for index, (channel, value) in enumerate(writes)
        ]

        key = (address.writes_prefix() + encode_segment(task_id)).encode()

        def merge(record: bytes | None) -> bytes:
            merged = {write.position: write for write in _unpack_writes(key, record)}
            for write in new:
                if write.channel in WRITES_IDX_MAP or write.position not in merged:
                    merged[write.position] = write
            return _pack(
                [write[:-1] for write in merged.values()], [write.value for write in merged.values()]
            )

        stored: Stored | None = None  # Most keys are new, so the first attempt does not read.
        record = merge(None)
        while not (yield from _values(kv, address.thread_id).replace(key, stored, record)):
            stored = yield kv.get(key)
            record = merge((yield from _read_record(kv, stored)))


def _thread_prefix(kind: str, thread_id: str) -> str:
    return f"{kind}{{{encode_segment(thread_id)}}}/"


def _values(kv: AnyClient, thread_id: str) -> LargeValues:
    return LargeValues(kv, b"langgraph/", group=_thread_prefix("", thread_id).encode())


def _read_record(kv: AnyClient, stored: Stored | None) -> Steps[bytes | None]:
    """Return the whole record of a key that was just read, or None if the key does not exist any more."""
    record = yield from read(kv, stored)
    if stored is None or record is None or not (manifest := _MANIFEST_OF_0_1.fullmatch(record)):
        return record
    chunks = [_RECORD]
    for number in range(int(manifest[2])):
        if (chunk := (yield kv.get(b"%s%d" % (manifest[1], number)))) is None:
            if (yield kv.get(stored.key)) is None:  # The thread is being deleted.
                return None
            return record  # Decoding reports the key.
        chunks.append(chunk.value)
    return b"".join(chunks)


def _list_keys(
    kv: AnyClient, config: RunnableConfig | None, before: RunnableConfig | None, limit: int | None
) -> Steps[list[bytes]]:
    """Return the keys of the selected checkpoints, newest first. There may be more than `limit`."""
    before_id = str(get_checkpoint_id(before) or "") if before else ""
    address = _Address.of(config) if config else None
    wanted_id = address.checkpoint_id if address else ""
    if config is None or address is None:
        items = yield from scan(kv, prefix=_CHECKPOINTS, keys_only=True)
    elif config["configurable"].get("checkpoint_ns") is None:
        items = yield from scan(kv, prefix=_thread_prefix(_CHECKPOINTS, address.thread_id), keys_only=True)
    elif wanted_id:
        items = yield from scan(kv, prefix=address.key(), keys_only=True)
    else:
        prefix = address.namespace_prefix(_CHECKPOINTS)
        end = prefix.encode() + (before_id.encode() or b"\xff")
        items = yield from scan(kv, limit, start=prefix, end=end, reverse=True, keys_only=True)
    keys_by_id = sorted(((item.key.decode().split("/", 4)[4], item.key) for item in items), reverse=True)
    return [
        key
        for checkpoint_id, key in keys_by_id
        if (not wanted_id or checkpoint_id == wanted_id) and (not before_id or checkpoint_id < before_id)
    ]


def _delete_thread(kv: AnyClient, thread_id: str) -> Steps[None]:
    # The chunks go last, because only those that no manifest names are deleted.
    for kind in (_CHECKPOINTS, _WRITES):
        yield kv.delete_prefix(_thread_prefix(kind, thread_id))
    # The names of the chunks from release 0.1 sort before the brace with which all later ones begin.
    chunks = _thread_prefix("langgraph/chunks/", thread_id)
    if of_0_1 := (yield from scan(kv, prefix=chunks, end=chunks + "{", keys_only=True)):
        yield kv.delete_many([item.key for item in of_0_1])
    yield from _values(kv, thread_id).delete_group()


def _pack(fields: Sequence[Any], values: Sequence[_Serialized]) -> bytes:
    """Encode a record: a line of JSON with the fields and the values' formats and sizes, then the values."""
    header = {"fields": fields, "values": [(name, len(data)) for name, data in values]}
    return b"".join([_RECORD, json.dumps(header).encode(), b"\n", *(data for _, data in values)])


def _unpack(key: bytes, record: bytes) -> tuple[list[Any], list[_Serialized]]:
    if not record.startswith(_RECORD):
        raise undecodable(key, "a record of LangGraph", ValueError("unknown format"))
    start = record.index(b"\n") + 1
    header = json.loads(record[len(_RECORD) : start])
    values = []
    for name, size in header["values"]:
        values.append((name, record[start : start + size]))
        start += size
    return header["fields"], values


def _unpack_writes(key: bytes, record: bytes | None) -> list[_Write]:
    if record is None:
        return []
    return [_Write._make((*fields, value)) for fields, value in zip(*_unpack(key, record), strict=True)]
