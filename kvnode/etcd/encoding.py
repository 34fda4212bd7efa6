"""Serializes a large response to a read in slices, so that other work can run between them (invariant 48).

A message's fields may be serialized one after the other, and so may the items of a repeated field. Only the
lengths of the enclosing fields have to wait for their content.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from librt.strings import BytesWriter

from kvnode.codec import protobuf
from kvnode.codec.messages import (
    EtcdDeleteRangeResponse,
    EtcdKeyValue,
    EtcdRangeResponse,
    EtcdResponseOp,
    EtcdTxnResponse,
    KeyspaceResponse,
)
from kvnode.shard.keyspace.evaluate import size_of

SLICE_SIZE_BYTES = 256 * 1024
"""The size of the keys and values in one slice. Small keys take about three milliseconds."""
_LENGTH_DELIMITED: Final = 2


class SlicedEncoder:
    """Serializes one response. It empties the response's ranges, so that no value is in memory twice."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._size_bytes = 0
        self._slice_bytes = 0

    def run(self, response: KeyspaceResponse) -> Iterator[None]:
        """Serialize the response to a range, a delete or a transaction, and yield after each slice."""
        if response.range is not None:
            return self._field(KeyspaceResponse.RANGE_FIELD, self._range(response.range))
        if response.delete_range is not None:
            return self._field(KeyspaceResponse.DELETE_RANGE_FIELD, self._delete(response.delete_range))
        assert response.txn is not None
        return self._field(KeyspaceResponse.TXN_FIELD, self._txn(response.txn))

    def take(self) -> bytes:
        """Return the serialized response, after `run` is exhausted."""
        encoded = b"".join(self._parts)
        self._parts.clear()
        return encoded

    def _add(self, part: bytes) -> None:
        self._parts.append(part)
        self._size_bytes += len(part)

    def _field(self, number: int, content: Iterator[None]) -> Iterator[None]:
        place = len(self._parts)
        self._parts.append(b"")
        start = self._size_bytes
        yield from content
        out = BytesWriter()
        protobuf.varint(out, number << 3 | _LENGTH_DELIMITED)
        protobuf.varint(out, self._size_bytes - start)
        self._parts[place] = out.getvalue()
        self._size_bytes += len(self._parts[place])

    def _range(self, response: EtcdRangeResponse) -> Iterator[None]:
        self._add(EtcdRangeResponse(header=response.header).encode())
        yield from self._keys(response.kvs, False)
        self._add(EtcdRangeResponse(more=response.more, count=response.count).encode())

    def _delete(self, response: EtcdDeleteRangeResponse) -> Iterator[None]:
        self._add(EtcdDeleteRangeResponse(header=response.header, deleted=response.deleted).encode())
        yield from self._keys(response.prev_kvs, True)

    def _keys(self, remaining: list[EtcdKeyValue], are_deleted: bool) -> Iterator[None]:
        remaining.reverse()
        while remaining:
            part: list[EtcdKeyValue] = []
            while remaining and self._slice_bytes < SLICE_SIZE_BYTES:
                part.append(remaining.pop())
                self._slice_bytes += size_of(part[-1])
            if are_deleted:
                self._add(EtcdDeleteRangeResponse(prev_kvs=part).encode())
            else:
                self._add(EtcdRangeResponse(kvs=part).encode())
            if self._slice_bytes >= SLICE_SIZE_BYTES:
                self._slice_bytes = 0
                yield None

    def _txn(self, response: EtcdTxnResponse) -> Iterator[None]:
        self._add(EtcdTxnResponse(header=response.header, succeeded=response.succeeded).encode())
        for result in response.responses:
            if result.response_range is not None:
                content = self._field(EtcdResponseOp.RESPONSE_RANGE_FIELD, self._range(result.response_range))
            elif result.response_delete_range is not None:
                content = self._field(
                    EtcdResponseOp.RESPONSE_DELETE_RANGE_FIELD, self._delete(result.response_delete_range)
                )
            elif result.response_txn is not None:
                content = self._field(EtcdResponseOp.RESPONSE_TXN_FIELD, self._txn(result.response_txn))
            else:
                self._add(EtcdTxnResponse(responses=[result]).encode())
                continue
            yield from self._field(EtcdTxnResponse.RESPONSES_FIELD, content)
