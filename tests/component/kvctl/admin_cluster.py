"""Extends the SDK's fake cluster with the admin RPCs that `kvctl` uses."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import grpc

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2, observability_pb2
from kvapi.v1 import two_phase_commit_pb2 as pb
from tests.support.fake_cluster import FakeCluster, FakeNode, Refusal


class AdminNode(FakeNode):
    """A fake node that also serves the admin RPCs. Tests set the responses through its attributes."""

    def __init__(self, cluster: FakeCluster, name: str) -> None:
        super().__init__(cluster, name)
        self.transaction_infos: list[cluster_pb2.TransactionInfo] = []
        self.hot_keys: list[cluster_pb2.HotKey] = []
        self.refuses_to_resolve = False
        self.successor = ""
        """The node that becomes the leader just before this one receives a request for a transfer."""
        self.failing_rpcs: list[str] = []
        """Names of RPCs that fail with UNAVAILABLE. Each entry fails one call."""
        self.trace_lines: list[str] = []
        self.latency = observability_pb2.LatencyResponse(node=name, incarnation=1)
        self.history = observability_pb2.HistoryResponse(node=name, step_ms=5000)
        self.metrics = "# EOF\n"
        self.availability = cluster_pb2.AvailabilityResponse(node=name)
        self.refuses_availability = False
        self.quarantined: dict[int, list[cluster_pb2.QuarantinedWrite]] = {}
        self.archived_tombstones = 0

    async def Status(self, request: cluster_pb2.StatusRequest, context: Any) -> Any:
        return await self._serve("Status", context, self.status)

    async def Members(self, request: cluster_pb2.MembersRequest, context: Any) -> Any:
        members = self.cluster.topology().members
        return await self._serve(
            "Members", context, lambda: cluster_pb2.MembersResponse(members=members, epoch=1)
        )

    async def SplitStatus(self, request: cluster_pb2.SplitStatusRequest, context: Any) -> Any:
        """Return the next of the cluster's `split_statuses`. The last one stays."""
        statuses = cast(AdminCluster, self.cluster).split_statuses
        return await self._serve(
            "SplitStatus", context, lambda: statuses.pop(0) if statuses[1:] else statuses[0]
        )

    async def ChangeMembers(self, request: cluster_pb2.ChangeMembersRequest, context: Any) -> Any:
        """Only record the request."""
        cluster = cast(AdminCluster, self.cluster)

        def change() -> cluster_pb2.ChangeMembersResponse:
            cluster.changes.append(request)
            return cluster_pb2.ChangeMembersResponse(epoch=cluster.epoch + 1, decided="accepted")

        return await self._serve("ChangeMembers", context, change)

    async def Superseded(self, request: cluster_pb2.SupersededRequest, context: Any) -> Any:
        return await self._serve("Superseded", context, lambda: self.superseded(request))

    async def Quarantined(self, request: cluster_pb2.QuarantinedRequest, context: Any) -> Any:
        """Return at most two writes."""
        writes = self.quarantined.get(request.shard, [])
        page = cluster_pb2.QuarantinedResponse(
            writes=[write for write in writes if write.number > request.after][:2],
            count=len(writes),
            last_number=writes[-1].number if writes else 0,
        )
        return await self._serve("Quarantined", context, lambda: page)

    async def DiscardQuarantined(self, request: cluster_pb2.DiscardQuarantinedRequest, context: Any) -> Any:
        """Discard at most two writes."""

        def discard() -> cluster_pb2.DiscardQuarantinedResponse:
            writes = self.quarantined[request.shard]
            count = sum(write.number <= request.up_to for write in writes)
            del writes[: min(2, count)]
            return cluster_pb2.DiscardQuarantinedResponse(remaining=max(0, count - 2))

        return await self._serve("DiscardQuarantined", context, discard)

    async def Events(self, request: cluster_pb2.EventsRequest, context: Any) -> Any:
        """Return one event, in which n3 is declared FAILED."""
        event = cluster_pb2.NodeEvent(
            node="n3", to=message_pb2.NODE_STATE_FAILED, at_ms=1_700_000_000_000, why="silent"
        )
        return await self._serve("Events", context, lambda: cluster_pb2.EventsResponse(events=[event]))

    async def Stats(self, request: observability_pb2.StatsRequest, context: Any) -> Any:
        answer = observability_pb2.StatsResponse(node=self.name, metrics=self.metrics)
        return await self._serve("Stats", context, lambda: answer)

    async def Availability(self, request: cluster_pb2.AvailabilityRequest, context: Any) -> Any:

        def answer() -> cluster_pb2.AvailabilityResponse:
            if self.refuses_availability:
                raise Refusal(grpc.StatusCode.UNIMPLEMENTED, "UNIMPLEMENTED")
            return self.availability

        return await self._serve("Availability", context, answer)

    async def TransferLeadership(self, request: cluster_pb2.TransferLeadershipRequest, context: Any) -> Any:
        """Make the target the leader immediately."""

        def transfer() -> cluster_pb2.TransferLeadershipResponse:
            if self.successor:
                self.cluster.elect(request.shard, self.successor)
                hint = {"leader": self.cluster.nodes[self.successor].address}
                raise Refusal(grpc.StatusCode.FAILED_PRECONDITION, "NOT_LEADER", hint)
            if self.cluster.leaders[request.shard] == request.to:
                term = self.cluster.shards[request.shard].term
                return cluster_pb2.TransferLeadershipResponse(leader=request.to, term=term)
            self.cluster.elect(request.shard, request.to)
            return cluster_pb2.TransferLeadershipResponse(
                leader=request.to, term=self.cluster.shards[request.shard].term
            )

        return await self._serve("TransferLeadership", context, transfer)

    async def Transactions(self, request: cluster_pb2.TransactionsRequest, context: Any) -> Any:
        return await self._serve("Transactions", context, lambda: self.known_transactions(request))

    async def ResolveTransaction(self, request: cluster_pb2.ResolveTransactionRequest, context: Any) -> Any:
        """Return COMMITTED if any replica knows of a commit decision, and ABORTED otherwise."""

        def resolve() -> cluster_pb2.ResolveTransactionResponse:
            if self.refuses_to_resolve:
                raise Refusal(grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE")
            known = [
                info
                for node in self.cluster.nodes.values()
                for info in getattr(node, "transaction_infos", ())
            ]
            states = {info.state for info in known if info.transaction_id == request.transaction_id}
            decided = states & {pb.TRANSACTION_STATE_COMMITTING, pb.TRANSACTION_STATE_COMMITTED}
            state = pb.TRANSACTION_STATE_COMMITTED if decided else pb.TRANSACTION_STATE_ABORTED
            return cluster_pb2.ResolveTransactionResponse(state=state)

        return await self._serve("ResolveTransaction", context, resolve)

    async def Traces(self, request: observability_pb2.TracesRequest, context: Any) -> Any:
        answer = observability_pb2.TracesResponse(node=self.name, lines=self.trace_lines)
        return await self._serve("Traces", context, lambda: self.answer_or_fail("Traces", answer))

    async def History(self, request: observability_pb2.HistoryRequest, context: Any) -> Any:
        return await self._serve("History", context, lambda: self.answer_or_fail("History", self.history))

    async def Latency(self, request: observability_pb2.LatencyRequest, context: Any) -> Any:
        return await self._serve("Latency", context, lambda: self.answer_or_fail("Latency", self.latency))

    def answer_or_fail(self, kind: str, answer: Any) -> Any:
        """Return `answer`, or raise UNAVAILABLE if the RPC `kind` is in `failing_rpcs`."""
        if kind in self.failing_rpcs:
            self.failing_rpcs.remove(kind)
            raise Refusal(grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE")
        return answer

    def known_transactions(
        self, request: cluster_pb2.TransactionsRequest
    ) -> cluster_pb2.TransactionsResponse:
        ended = (pb.TRANSACTION_STATE_COMMITTED, pb.TRANSACTION_STATE_ABORTED)
        return cluster_pb2.TransactionsResponse(
            transactions=[
                info
                for info in self.transaction_infos
                if request.transaction_id in ("", info.transaction_id)
                and (not request.HasField("shard") or request.shard == info.shard)
                and (request.ended or info.state not in ended)
            ],
            hot_keys=self.hot_keys,
        )

    def status(self) -> cluster_pb2.StatusResponse:
        node = cluster_pb2.Member(name=self.name, address=self.address, state=message_pb2.NODE_STATE_ACTIVE)
        answer = cluster_pb2.StatusResponse(
            node=node, version="1.2.3", uptime_ms=61_000, memory_bytes=50 << 20, transport="grpcio"
        )
        for shard in self.cluster.shards:
            leader = self.cluster.leaders[shard.number] or ""
            answer.shards.add(
                shard=shard.number,
                role=kv_pb2.ROLE_LEADER if leader == self.name else kv_pb2.ROLE_FOLLOWER,
                leader=leader,
                applied_index=self.applied(shard.number),
                commit_index=shard.last,
                archived_tombstones=self.archived_tombstones,
                state_hash=0xABC,
            )
        return answer

    def superseded(self, request: cluster_pb2.SupersededRequest) -> cluster_pb2.SupersededResponse:
        answer = cluster_pb2.SupersededResponse()
        for write in self.cluster.eventual.values():
            if write.state == kv_pb2.OPERATION_STATE_SUPERSEDED and write.shard == request.shard:
                answer.total += 1
                answer.writes.add(
                    operation_id=write.operation_id,
                    key=write.key,
                    revision=write.revision,
                    reason=kv_pb2.SUPERSEDED_REASON_STRONG_WRITE,
                    superseded_by=write.superseded_by,
                    shard=write.shard,
                    hlc=1_700_000_000_000 << 16,
                )
        return answer


class AdminCluster(FakeCluster):
    """A fake cluster whose nodes are `AdminNode`s."""

    def __init__(self, nodes: int = 3, shards: int = 4) -> None:
        super().__init__(nodes, shards)
        self.nodes = {name: AdminNode(self, name) for name in self.nodes}
        self.split_statuses = [cluster_pb2.SplitStatusResponse(shards=shards)]
        self.changes: list[cluster_pb2.ChangeMembersRequest] = []

    def refuse_next(self, refusal: Refusal) -> None:
        """Make each node reject its next key operation with `refusal`."""
        for node in self.nodes.values():
            node.refusals.append((lambda kind, key: True, refusal))


@contextmanager
def serving(cluster: FakeCluster) -> Iterator[Any]:
    """Run `cluster` on an event loop in another thread, and yield a function that runs a coroutine on that
    loop.
    """
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def do(coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result(10)

    try:
        do(cluster.__aenter__())
        yield do
        do(cluster.__aexit__())
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
