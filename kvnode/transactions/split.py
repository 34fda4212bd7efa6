"""Pure functions that split a transaction by shard and merge the shards' results into one response."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvapi.v1 import kv_pb2, two_phase_commit_pb2
from kvcommon.hashing import anchor_key, shards_of_prefix
from kvnode import limits
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.attempt import Attempt, Votes
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.evaluate import written_keys
from kvnode.types import Shard, Txn


class ResultSlot(NamedTuple):
    """The location of one operation's result among the results of a shard."""

    shard: Shard
    number: int
    """The operation's position in the shard's part of the branch."""


@dataclass(frozen=True, slots=True)
class ShardedTxn:
    """A transaction request, split by shard."""

    parts: dict[Shard, two_phase_commit_pb2.TransactionPart]
    anchor: Shard
    then: list[list[ResultSlot]]
    """The result slots of each operation in the branch. A range may have one in every shard."""
    otherwise: list[list[ResultSlot]]
    reads_only: bool


def split(request: kv_pb2.TxnRequest, shard_map: ShardMap) -> ShardedTxn:
    """Split a validated request by shard. Every attempt of a request gets the same anchor."""
    parts: dict[Shard, two_phase_commit_pb2.TransactionPart] = defaultdict(
        two_phase_commit_pb2.TransactionPart
    )
    for compare in request.compare:
        parts[shard_map.shard_of(compare.key)].compare.append(compare)

    def assign_slots(branch: str) -> list[list[ResultSlot]]:
        found = []
        for operation in getattr(request, branch):
            slots = []
            for shard in _shards_of(operation, shard_map):
                own = getattr(parts[shard], branch)
                slots.append(ResultSlot(shard, len(own)))
                own.append(operation)
            found.append(slots)
        return found

    then = assign_slots("then")
    otherwise = assign_slots("otherwise")
    first = anchor_key(request)
    anchor = shard_map.shard_of(first)
    if anchor not in parts:  # The anchor key is a range's prefix, whose own shard may not take part.
        anchor = min(parts)
    reads_only = not any(True for branch in (request.then, request.otherwise) for _ in written_keys(branch))
    return ShardedTxn(dict(sorted(parts.items())), anchor, then, otherwise, reads_only)


def _shards_of(operation: kv_pb2.BatchOperation, shard_map: ShardMap) -> list[Shard]:
    which = operation.WhichOneof("operation")
    if which is None or which == "range":
        return shards_of_prefix(operation.range.prefix, shard_map.shards)
    return [shard_map.shard_of(getattr(operation, which).key)]


ShardResults = two_phase_commit_pb2.PrepareResponse | two_phase_commit_pb2.CollectResponse
"""A shard's response with the results of both branches."""


def merge_results(
    request: kv_pb2.TxnRequest,
    parts: ShardedTxn,
    succeeded: bool,
    found: Mapping[Shard, ShardResults],
    transaction_id: str = "",
) -> kv_pb2.TxnResponse:
    """Merge the shards' results into one response. Raise `InvalidRequest` if it is too large."""
    response = kv_pb2.TxnResponse(succeeded=succeeded, transaction_id=transaction_id)
    operations = request.then if succeeded else request.otherwise
    for operation, slots in zip(operations, parts.then if succeeded else parts.otherwise, strict=True):
        results = [
            (found[slot.shard].then if succeeded else found[slot.shard].otherwise)[slot.number]
            for slot in slots
        ]
        if len(results) == 1:
            response.results.append(results[0])
        else:
            merged = _merge_pages(
                [result.range for result in results], operation.range.limit or limits.RANGE_LIMIT_DEFAULT
            )
            response.results.append(kv_pb2.BatchResult(range=merged))
    if response.ByteSize() > limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "then",
            f"the response would exceed the limit of {limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX} bytes; "
            "read fewer keys in one transaction",
        )
    return response


def attempt_of(request: kv_pb2.TxnRequest, parts: ShardedTxn, txn: Txn) -> Attempt:
    """Create the state machine for one attempt of the request."""

    def join(succeeded: bool, votes: Votes) -> kv_pb2.TxnResponse:
        response = merge_results(request, parts, succeeded, votes, str(txn))
        for shard, vote in sorted(votes.items()):
            response.read_at.add(shard=shard, revision=vote.index)
        return response

    client = request.request if request.HasField("request") else None
    return Attempt(txn, parts.anchor, parts.parts, client, join, request.turn)


def _merge_pages(pages: list[kv_pb2.RangeResponse], limit: int) -> kv_pb2.RangeResponse:
    """Merge the shards' pages in key order. The result ends no later than the first truncated page."""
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
