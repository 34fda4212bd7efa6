"""Splits a transaction by shard, and records how the shards' results form the response."""

from __future__ import annotations

from collections.abc import Callable

from kvcommon import hashing
from kvnode import rules
from kvnode.codec.messages import BatchOperation, ResponseLayout, ResultSource, TransactionPart, TxnRequest
from kvnode.shard.evaluate import written_keys
from kvnode.types import Shard


class ShardedTxn:
    """A validated transaction request, split by shard. Every attempt of a request gets the same anchor."""

    def __init__(
        self, request: TxnRequest, shards: int, shard_of: Callable[[bytes, int], Shard] = hashing.shard_of
    ) -> None:
        """Split the request over a cluster with `shards` shards, in which `shard_of` places the keys."""
        self._shards = shards
        self._shard_of = shard_of
        self.parts: dict[Shard, TransactionPart] = {}
        for compare in request.compare:
            self._part(shard_of(compare.key, shards)).compare.append(compare)
        then = self._assign(request.then, True)
        self.layout = ResponseLayout(then=then, otherwise=self._assign(request.otherwise, False))
        if len(self.parts) > 1:
            self.parts = {shard: self.parts[shard] for shard in sorted(self.parts)}
        self.anchor = shard_of(anchor_key(request), shards)
        if (
            self.anchor not in self.parts
        ):  # The anchor key is a range's prefix, whose own shard may not take part.
            self.anchor = min(self.parts)
        self.reads_only = not written_keys(request.then) and not written_keys(request.otherwise)

    def _part(self, shard: Shard) -> TransactionPart:
        part = self.parts.get(shard)
        if part is None:
            part = TransactionPart()
            self.parts[shard] = part
        return part

    def _assign(self, branch: list[BatchOperation], is_then: bool) -> list[ResultSource]:
        sources: list[ResultSource] = []
        for operation in branch:
            shards = self._shards_of(operation)
            for shard in shards:
                (self._part(shard).then if is_then else self._part(shard).otherwise).append(operation)
            if operation.range is not None and len(shards) > 1:
                sources.append(ResultSource(merge_limit=operation.range.limit or rules.RANGE_LIMIT_DEFAULT))
            else:
                sources.append(ResultSource(shard=shards[0]))
        return sources

    def _shards_of(self, operation: BatchOperation) -> list[Shard]:
        if operation.range is not None:
            return hashing.shards_of_prefix(operation.range.prefix, self._shards)
        key = written_keys([operation])[0] if operation.get is None else operation.get.key
        return [self._shard_of(key, self._shards)]


def anchor_key(request: TxnRequest) -> bytes:
    """Return the same key as `kvcommon.hashing.anchor_key`, by which clients choose the coordinator."""
    for branch in [request.then, request.otherwise]:
        if counters := [item.increment.key for item in branch if item.increment is not None]:
            return min(counters)
        if written := written_keys(branch):
            return written[0]
    operations = request.then + request.otherwise
    keys = [compare.key for compare in request.compare]
    keys += [item.get.key for item in operations if item.get is not None]
    keys += [item.range.prefix for item in operations if item.range is not None]
    return keys[0] if keys else b""
