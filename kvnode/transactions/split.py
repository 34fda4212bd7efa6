"""Pure functions that split a transaction by shard and merge the shards' results into one response."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from kvcommon import hashing
from kvnode import limits
from kvnode.codec.messages import (
    BatchOperation,
    BatchResult,
    CollectResponse,
    PrepareResponse,
    RangeResponse,
    SessionPosition,
    TransactionPart,
    TxnRequest,
    TxnResponse,
)
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.attempt import Attempt, Votes
from kvnode.shard.evaluate import written_keys
from kvnode.types import Shard, Txn

ResultSlot = tuple[Shard, int]
"""The location of an operation's result: a shard, and the operation's position in its part of the branch."""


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
        self.then = self._assign(request.then, True)
        """The result slots of each operation in the branch. A range may have one in every shard."""
        self.otherwise = self._assign(request.otherwise, False)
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

    def _assign(self, branch: list[BatchOperation], is_then: bool) -> list[list[ResultSlot]]:
        found: list[list[ResultSlot]] = []
        for operation in branch:
            slots: list[ResultSlot] = []
            for shard in self._shards_of(operation):
                own = self._part(shard).then if is_then else self._part(shard).otherwise
                slots.append((shard, len(own)))
                own.append(operation)
            found.append(slots)
        return found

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


ShardResults = PrepareResponse | CollectResponse
"""A shard's response with the results of both branches."""


def merge_results(
    request: TxnRequest,
    parts: ShardedTxn,
    succeeded: bool,
    found: Mapping[Shard, ShardResults],
    transaction_id: str = "",
) -> TxnResponse:
    """Merge the shards' results into one response. Raise `InvalidRequest` if it is too large."""
    response = TxnResponse(succeeded=succeeded, transaction_id=transaction_id)
    operations = request.then if succeeded else request.otherwise
    branch_slots = parts.then if succeeded else parts.otherwise
    for number, operation in enumerate(operations):
        slots = branch_slots[number]
        results = [(found[shard].then if succeeded else found[shard].otherwise)[at] for shard, at in slots]
        if operation.range is None or len(results) == 1:
            response.results.append(results[0])
        else:
            pages = [result.range for result in results if result.range is not None]
            merged = _merge_pages(pages, operation.range.limit or limits.RANGE_LIMIT_DEFAULT)
            response.results.append(BatchResult(range=merged))
    has_reads = any(item.get is not None or item.range is not None for item in operations)
    if has_reads and len(response.encode()) > limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "then",
            f"the response would exceed the limit of {limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX} bytes; "
            "read fewer keys in one transaction",
        )
    return response


def attempt_of(request: TxnRequest, parts: ShardedTxn, txn: Txn) -> Attempt:
    """Create the state machine for one attempt of the request."""

    join = partial(_join, request, parts, txn)
    return Attempt(txn, parts.anchor, parts.parts, request.request, join, request.turn)


def _join(request: TxnRequest, parts: ShardedTxn, txn: Txn, succeeded: bool, votes: Votes) -> TxnResponse:
    response = merge_results(request, parts, succeeded, votes, str(txn))
    response.read_at = [SessionPosition(shard=shard, revision=votes[shard].index) for shard in parts.parts]
    return response


def _merge_pages(pages: list[RangeResponse], limit: int) -> RangeResponse:
    """Merge the shards' pages in key order. The result ends no later than the first truncated page."""
    known_to = min((page.next_page_token for page in pages if page.next_page_token), default=None)
    items = sorted((item for page in pages for item in page.items), key=lambda item: item.key)
    if known_to is not None:
        items = [item for item in items if item.key <= known_to]
    response = RangeResponse(items=items[:limit], count=min(limit, len(items)))
    if len(items) > limit:
        response.next_page_token = items[limit - 1].key
    elif known_to is not None:
        response.next_page_token = known_to
    return response
