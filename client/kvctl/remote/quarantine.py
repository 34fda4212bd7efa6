"""Reads and discards the quarantined eventual writes of a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvapi.v1 import cluster_pb2
from kvctl.remote.admin import Admin
from kvctl.remote.retries import Retrier

ELECTION_PATIENCE_S = 5.0


class QuarantineClient:
    """Calls the leader of each shard. Every call has the whole timeout and may raise `CliError`."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._topology = admin.topology()
        self._retrier = Retrier(ELECTION_PATIENCE_S)
        self.shards = [placement.shard for placement in self._topology.shards]

    def page(self, shard: int, after: int = 0, limit: int = 0) -> cluster_pb2.QuarantinedResponse:
        """Return a shard's count, and its first writes above the number `after`."""
        request = cluster_pb2.QuarantinedRequest(shard=shard, after=after, limit=limit)
        response: cluster_pb2.QuarantinedResponse = self._call("Quarantined", request)
        return response

    def writes(self, shard: int) -> Iterator[cluster_pb2.QuarantinedWrite]:
        """Yield all of a shard's writes in log order."""
        after = 0
        while writes := self.page(shard, after).writes:
            yield from writes
            after = writes[-1].number

    def discard(self, shard: int, up_to: int) -> None:
        """Discard all of a shard's writes up to a number."""
        request = cluster_pb2.DiscardQuarantinedRequest(shard=shard, up_to=up_to)
        while self._call("DiscardQuarantined", request).remaining:
            pass

    def _call(self, method: str, request: Any) -> Any:
        admin = self._admin
        admin.prefer_leader(self._topology, request.shard)

        def send() -> Any:
            admin.restart_timeout()
            return admin.at_leader(lambda stub, timeout_s: getattr(stub, method)(request, timeout=timeout_s))

        return self._retrier.call(send)
