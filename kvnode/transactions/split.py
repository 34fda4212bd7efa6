"""What a transaction's request means for each shard, and one answer from the shards' answers; pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvapi.v1 import kv_pb2, two_phase_commit_pb2
from kvcommon.hashing import anchor_key, shards_of_prefix
from kvnode import limits
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.attempt import Attempt, Votes
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.evaluate import Operations, written_keys
from kvnode.types import Shard, Txn


class ResultSlot(NamedTuple):
    """Where one operation's answer, or a part of it, comes from."""

    shard: Shard
    number: int
    """Among the shard's operations of the branch."""


@dataclass(frozen=True, slots=True)
class ShardedTxn:
    """A request, by shard."""

    parts: dict[Shard, two_phase_commit_pb2.TransactionPart]
    anchor: Shard
    then: list[list[ResultSlot]]
    """For each operation of the branch; a range may have a part in each shard."""
    otherwise: list[list[ResultSlot]]
    reads_only: bool


def split(request: kv_pb2.TxnRequest, shard_map: ShardMap) -> ShardedTxn:
    """A checked request, by shard; its anchor is the same in every attempt."""
    parts: dict[Shard, two_phase_commit_pb2.TransactionPart] = {}

    def part_of(shard: Shard) -> two_phase_commit_pb2.TransactionPart:
        return parts.setdefault(shard, two_phase_commit_pb2.TransactionPart())

    for compare in request.compare:
        part_of(shard_map.shard_of(compare.key)).compare.append(compare)

    def places(
        operations: Operations, branch: Callable[[two_phase_commit_pb2.TransactionPart], object]
    ) -> list[list[ResultSlot]]:
        found = []
        for operation in operations:
            where = []
            for shard in _shards_of(operation, shard_map):
                own: list[kv_pb2.BatchOperation] = branch(part_of(shard))  # type: ignore[assignment]
                where.append(ResultSlot(shard, len(own)))
                own.append(operation)
            found.append(where)
        return found

    then = places(request.then, lambda part: part.then)
    otherwise = places(request.otherwise, lambda part: part.otherwise)
    first = anchor_key(request)
    anchor = shard_map.shard_of(first)
    if anchor not in parts:  # the first range's prefix: no key of its own
        anchor = min(parts)
    reads_only = not any(True for branch in (request.then, request.otherwise) for _ in written_keys(branch))
    return ShardedTxn(dict(sorted(parts.items())), anchor, then, otherwise, reads_only)


def _shards_of(operation: kv_pb2.BatchOperation, shard_map: ShardMap) -> list[Shard]:
    which = operation.WhichOneof("operation")
    if which == "put":
        return [shard_map.shard_of(operation.put.key)]
    if which == "delete":
        return [shard_map.shard_of(operation.delete.key)]
    if which == "increment":
        return [shard_map.shard_of(operation.increment.key)]
    if which == "get":
        return [shard_map.shard_of(operation.get.key)]
    return shards_of_prefix(operation.range.prefix, shard_map.shards)


ShardResults = two_phase_commit_pb2.PrepareResponse | two_phase_commit_pb2.CollectResponse
"""What one shard's operations answer, in each branch."""


def joined(
    request: kv_pb2.TxnRequest,
    parts: ShardedTxn,
    succeeded: bool,
    found: Mapping[Shard, ShardResults],
    transaction_id: str = "",
) -> kv_pb2.TxnResponse:
    """The client's answer, without what was served. Raises `InvalidRequest` where it is too large."""
    response = kv_pb2.TxnResponse(succeeded=succeeded, transaction_id=transaction_id)
    operations = request.then if succeeded else request.otherwise
    for operation, places in zip(operations, parts.then if succeeded else parts.otherwise, strict=True):
        results = [
            (found[place.shard].then if succeeded else found[place.shard].otherwise)[place.number]
            for place in places
        ]
        if len(results) == 1:
            response.results.append(results[0])
        else:
            merged = _merged(
                [result.range for result in results], operation.range.limit or limits.RANGE_LIMIT_DEFAULT
            )
            response.results.append(kv_pb2.BatchResult(range=merged))
    if response.ByteSize() > limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "then",
            f"the answer would have more than {limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX} bytes; read less at once",
        )
    return response


def attempt_of(request: kv_pb2.TxnRequest, parts: ShardedTxn, txn: Txn) -> Attempt:
    """One attempt of the request."""

    def join(succeeded: bool, votes: Votes) -> kv_pb2.TxnResponse:
        response = joined(request, parts, succeeded, votes, str(txn))
        for shard, vote in sorted(votes.items()):
            response.read_at.add(shard=shard, revision=vote.index)
        return response

    client = request.request if request.HasField("request") else None
    return Attempt(txn, parts.anchor, parts.parts, client, join, request.turn)


def _merged(pages: list[kv_pb2.RangeResponse], limit: int) -> kv_pb2.RangeResponse:
    """One page from the shards' pages, in key order; it ends where the first cut page ends."""
    known_to = min((page.next_page_token for page in pages if page.next_page_token), default=None)
    items = sorted((item for page in pages for item in page.items), key=lambda item: item.key)
    if known_to is not None:
        items = [item for item in items if item.key <= known_to]
    response = kv_pb2.RangeResponse(items=items[:limit], count=min(limit, len(items)))
    if len(items) > limit:
        response.next_page_token = items[limit - 1].key
    elif known_to is not None:
        response.next_page_token = known_to
    return response
