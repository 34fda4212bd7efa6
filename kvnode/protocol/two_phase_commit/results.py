"""Merges the results that the shards of a transaction return into the client's response."""

from __future__ import annotations

from collections.abc import Mapping

from kvnode import limits
from kvnode.codec.messages import (
    BatchResult,
    CollectResponse,
    PrepareResponse,
    RangeResponse,
    ResponseLayout,
    SessionPosition,
    TxnResponse,
)
from kvnode.errors import InvalidRequest
from kvnode.types import Shard, Txn

ShardResults = PrepareResponse | CollectResponse
"""A shard's response with the results of both branches."""


def merge_results(layout: ResponseLayout, found: Mapping[Shard, ShardResults]) -> TxnResponse:
    """Return the response for the branch that the shards' comparisons select.

    Args:
        layout: The shard that has each result.
        found: The response of every participant, in the order of the shards.

    Raises:
        InvalidRequest: The response is too large.
        LookupError: A result that the layout names is missing.
    """
    succeeded = all(reply.matched for reply in found.values())
    response = TxnResponse(succeeded=succeeded)
    taken = dict.fromkeys(found, 0)
    has_reads = False
    for source in layout.then if succeeded else layout.otherwise:
        results: list[BatchResult] = []
        for shard in list(found) if source.merge_limit else [source.shard]:
            results.append((found[shard].then if succeeded else found[shard].otherwise)[taken[shard]])
            taken[shard] += 1
        result = results[0]
        if source.merge_limit:
            pages = [page.range for page in results if page.range is not None]
            result = BatchResult(range=_merge_pages(pages, source.merge_limit))
        has_reads = has_reads or result.get is not None or result.range is not None
        response.results.append(result)
    if has_reads and len(response.encode()) > limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "then",
            f"the response would exceed the limit of {limits.TRANSACTION_RESPONSE_SIZE_BYTES_MAX} bytes; "
            "read fewer keys in one transaction",
        )
    for reply in found.values():
        if reply.served is not None:
            response.served.append(reply.served)
    return response


def merge_votes(txn: Txn, layout: ResponseLayout, votes: dict[Shard, PrepareResponse]) -> TxnResponse:
    """Return the response of a transaction for which all shards have voted. See `merge_results`."""
    ordered = {shard: votes[shard] for shard in sorted(votes)}
    response = merge_results(layout, ordered)
    response.transaction_id = str(txn)
    response.read_at = [SessionPosition(shard=shard, revision=vote.index) for shard, vote in ordered.items()]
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
