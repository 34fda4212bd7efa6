"""The operations of `KV.DeletePrefix`. Their requests are validated.

A page is one log entry in one shard. A page token consists of the shard's number in two bytes and the first
key of the page.
"""

from __future__ import annotations

from functools import partial

from kvcommon.hashing import shards_of_prefix
from kvnode import limits, rules
from kvnode.codec.messages import Command, DeletePrefixCommand, DeletePrefixRequest, DeletePrefixResponse
from kvnode.codec.protobuf import Message
from kvnode.errors import InvalidRequest, KvnodeError, OutcomeUnknown
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing import session
from kvnode.routing.operation import Operation, Services
from kvnode.routing.own_writes import own_writes
from kvnode.routing.writes import StrongWrite, results_of, reused_request_id
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.prefix_deletion import PrefixPage
from kvnode.shard.replica import Replica
from kvnode.storage.store import successor
from kvnode.types import STRONG


class DeletePrefixPage(StrongWrite):
    """The deletion of one page of keys."""

    def __init__(self, services: Services, context: RequestContext, request: DeletePrefixRequest) -> None:
        shard_map = services.shard_map
        shards = shards_of_prefix(request.prefix, shard_map.shards)
        token = request.page_token
        shard = int.from_bytes(token[:2], "big") if token else shards[0]
        if len(shards) == 1 and shard_map.descends_from(shards[0], shard):
            shard = shards[0]
        if shard not in shards or len(token) == 1 or len(token) > 2 + rules.KEY_SIZE_BYTES_MAX:
            shard_map.check_not_missed(shard)
            raise InvalidRequest(
                "page_token", "not a valid page token; pass the next_page_token of the previous page"
            )
        super().__init__(services, context, "DeletePrefix", request, shard, request.request)
        self._deletion = request
        self._later_shards = shards[shards.index(shard) + 1 :]
        self._command = DeletePrefixCommand(
            prefix=request.prefix,
            start=token[2:],
            limit=services.proposer.deletes_per_entry_max(limits.DELETE_PREFIX_KEYS_MAX),
        )
        if not self._command.start:
            seen = session.position_in(request.seen, shard)
            self.after = session.pending_seen(request.session, seen, shard, services.shard_map.generation)
            deleted = Interval(request.prefix, successor(request.prefix))
            self.awaited = own_writes(services, shard, request.session, seen, {}, [deleted])
            self.deletes_awaited = True

    def locks_in(self, replica: Replica) -> Locks:
        """Return the locks on the page as it is now. The state machine checks them again."""
        return PrefixPage(replica.machine.rows, self._command).locks

    def on_overtaking(self, keys: set[bytes]) -> None:
        """Mark the entry, so that a retry also reports an inexact count."""
        self._command.overtakes = True

    def command(self) -> Command:
        """Return a `DeletePrefixCommand`."""
        return Command(delete_prefix=self._command, after=self.after, request=self._deletion.request)

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return a `DeletePrefixResponse`."""
        results = results_of(result, 1, 2)
        page = results[0].range
        if page is None:
            raise reused_request_id()
        token = b""
        if page.next_page_token:
            token = replica.shard.to_bytes(2, "big") + page.next_page_token
        elif self._later_shards:
            token = self._later_shards[0].to_bytes(2, "big")
        served = self.services.responses.served(replica, STRONG, self._deletion.session)
        return DeletePrefixResponse(
            deleted=page.count, inexact=len(results) > 1, next_page_token=token, served=served
        )


class DeletePrefix(Operation[bytes]):
    """The deletion of all pages, one after the other, for clients that do not send `paged` requests."""

    def __init__(self, services: Services, context: RequestContext, request: DeletePrefixRequest) -> None:
        super().__init__(services, context)
        self._page = request
        self._page.paged = True
        self._deleted = 0
        self._is_inexact = False

    def advance(self) -> None:
        """Delete the next page."""
        self.splits = self.services.shard_map.splits
        create = partial(DeletePrefixPage, self.services, self.context.untimed(), self._page)
        page = create()
        page.recreate = create
        self.run(page, self._on_page)

    def _on_page(self, encoded: bytes) -> None:
        response = DeletePrefixResponse.decode(encoded)
        self._deleted += response.deleted
        self._is_inexact = self._is_inexact or response.inexact
        if not response.next_page_token:
            response.deleted = self._deleted
            response.inexact = self._is_inexact
            self.finish(response.encode())
            return
        self._page.page_token = response.next_page_token
        if response.served is not None:
            self._page.session = response.served.session
        self.advance()

    def fail(self, error: KvnodeError) -> None:
        """End with the error, unless it would wrongly imply that nothing was deleted."""
        if self._deleted:
            error = OutcomeUnknown(
                f"{self._deleted} keys were deleted, and others may remain; repeat the call. "
                f"The next page failed: {error.message}"
            )
        super().fail(error)
