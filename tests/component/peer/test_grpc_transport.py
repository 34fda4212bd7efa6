"""Tests of `GrpcTransport` over loopback, for every pair of client and server gRPC implementations."""

from __future__ import annotations

import asyncio
import gc
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import grpc
import grpc.aio
import pytest

import kvwire
from kvapi.v1 import failure_detection_pb2 as fd
from kvapi.v1 import failure_detection_pb2_grpc as fd_grpc
from kvapi.v1 import kv_pb2, kv_pb2_grpc, members_pb2, replication_pb2, replication_pb2_grpc
from kvclient.errors import KvError, Unavailable
from kvcommon.transport import TRANSPORTS
from kvnode.codec.messages import AppendRequest, HeartbeatRequest
from kvnode.errors import NotLeader
from kvnode.grpc_status import abort
from kvnode.peer.grpc_transport import GrpcTransport
from kvnode.peer.transport import PeerUnreachable, PostsByCall
from kvnode.runtime.pacer import Pacer
from kvwire.core.protocol import H2Protocol

SERVERS: dict[str, Any] = {"kvwire": kvwire.server, "grpcio": grpc.aio.server}
PAIRS = list(itertools.product(TRANSPORTS, SERVERS))


class Peer(
    fd_grpc.FailureDetectionServicer, replication_pb2_grpc.ReplicationServicer, kv_pb2_grpc.KVServicer
):
    """A scripted peer that responds, returns an error, or stays silent."""

    def __init__(self) -> None:
        self.is_silent = False
        self.called: asyncio.Event = asyncio.Event()

    async def Probe(self, request: fd.ProbeRequest, context: Any) -> fd.ProbeResponse:
        self.called.set()
        if self.is_silent:
            await asyncio.Event().wait()
        if not request.target:
            await abort(context, NotLeader("not me", leader="n3"))
        return fd.ProbeResponse(alive=True)

    async def Heartbeat(
        self, requests: AsyncIterator[fd.HeartbeatRequest], context: Any
    ) -> AsyncIterator[fd.HeartbeatResponse]:
        async for request in requests:
            self.called.set()
            if request.address:
                await abort(context, NotLeader("not me", leader="n3"))
            if not self.is_silent:
                yield fd.HeartbeatResponse(round=request.round)

    async def Append(
        self, requests: AsyncIterator[replication_pb2.AppendRequest], context: Any
    ) -> AsyncIterator[replication_pb2.AppendResponse]:
        await asyncio.Event().wait()
        yield replication_pb2.AppendResponse()

    async def InstallSnapshot(
        self, requests: AsyncIterator[replication_pb2.InstallSnapshotRequest], context: Any
    ) -> replication_pb2.InstallSnapshotResponse:
        return replication_pb2.InstallSnapshotResponse(
            success=[each.shard async for each in requests] == [0, 1, 2]
        )

    async def Watch(
        self, requests: AsyncIterator[kv_pb2.WatchRequest], context: Any
    ) -> AsyncIterator[kv_pb2.WatchResponse]:
        async for request in requests:
            yield kv_pb2.WatchResponse(watch=request.watch)


class PeerServer:
    """A peer's gRPC server and a factory for transports that connect to it."""

    def __init__(self, client: str, server: str) -> None:
        self.peer = Peer()
        self._server = server
        self._port = 0
        self._client = client

    async def start(self) -> None:
        """Start the server. A restart reuses the previous port."""
        self.server = SERVERS[self._server](options=(("grpc.so_reuseport", 0),))
        fd_grpc.add_FailureDetectionServicer_to_server(self.peer, self.server)
        replication_pb2_grpc.add_ReplicationServicer_to_server(self.peer, self.server)
        kv_pb2_grpc.add_KVServicer_to_server(self.peer, self.server)
        self._port = self.server.add_insecure_port(f"127.0.0.1:{self._port}")
        await self.server.start()

    def connect(self) -> GrpcTransport:
        """Return a new transport that knows this peer as n2."""
        return GrpcTransport(
            {"n2": f"127.0.0.1:{self._port}"}, self._client, asyncio.get_running_loop(), 30.0
        )


@asynccontextmanager
async def running_peer(pair: tuple[str, str]) -> AsyncIterator[tuple[PeerServer, GrpcTransport]]:
    """Start a peer and yield it with a transport connected to it."""
    remote = PeerServer(*pair)
    await remote.start()
    transport = remote.connect()
    try:
        yield remote, transport
    finally:
        await transport.close()
        await remote.server.stop(None)


@pytest.fixture(params=PAIRS, ids=["-to-".join(pair) for pair in PAIRS])
def pair(request: pytest.FixtureRequest) -> Any:
    """Return the names of the client's and the server's gRPC implementation."""
    return request.param


async def test_unary_stream_and_snapshot_calls_reach_the_peer(pair: tuple[str, str]) -> None:
    async with running_peer(pair) as (_, transport):
        assert (await transport.call("n2", fd.ProbeRequest(target="n3"), 60)).alive
        rounds = await asyncio.gather(
            *(transport.call("n2", HeartbeatRequest(round=n), 60) for n in range(50))
        )
        assert [answer.round for answer in rounds] == list(range(50))
        parts = Pacer(float, int, 1).on_loop(
            replication_pb2.InstallSnapshotRequest(shard=n) for n in range(3)
        )
        assert (await transport.install_snapshot("n2", parts, 5)).success


async def test_peer_error_is_raised_with_its_type_and_metadata(pair: tuple[str, str]) -> None:
    async with running_peer(pair) as (_, transport):
        for request in (fd.ProbeRequest(), HeartbeatRequest(address="refused")):
            with pytest.raises(NotLeader) as caught:
                await transport.call("n2", request, 60)
            assert caught.value.metadata["leader"] == "n3"


async def test_closed_port_is_reported_as_refused(pair: tuple[str, str]) -> None:
    """The caller then knows that the request was never delivered."""
    async with running_peer(pair) as (remote, transport):
        await remote.server.stop(None)
        for request in (fd.ProbeRequest(target="n3"), HeartbeatRequest(round=1)):
            with pytest.raises(PeerUnreachable) as caught:
                await transport.call("n2", request, 5)
            assert (caught.value.refused, caught.value.lost) == (True, False)


async def test_requests_to_a_dead_peer_leave_no_cyclic_garbage() -> None:
    """A node sends many requests during an outage, so cyclic garbage from them would enlarge its heap."""

    class Posts(PostsByCall):
        async def call(self, to: str, request: Any, timeout: float) -> Any:
            return await transport.call(to, request, timeout)

    def count() -> int:
        return sum(
            issubclass(type(obj), (PeerUnreachable, H2Protocol, kvwire.StreamStreamCall))
            for obj in gc.get_objects()
        )

    async with running_peer(("kvwire", "kvwire")) as (remote, transport):
        await remote.server.stop(None)
        errors: asyncio.Queue[type] = asyncio.Queue()
        gc.freeze()  # Leftovers of earlier tests may become garbage at any time, so hide them from `count`.
        gc.disable()
        try:
            for number in range(3):
                Posts().post(
                    "n2", HeartbeatRequest(round=number), 5, lambda error: errors.put_nowait(type(error))
                )
                assert await errors.get() is PeerUnreachable
            without_collection = count()
            gc.collect()
            assert count() == without_collection
        finally:
            gc.enable()
            gc.unfreeze()


async def test_call_is_lost_when_peer_dies_and_transport_reconnects(pair: tuple[str, str]) -> None:
    async with running_peer(pair) as (remote, transport):
        await transport.call("n2", HeartbeatRequest(round=1), 60)
        remote.peer.is_silent = True
        remote.peer.called.clear()
        unanswered = asyncio.ensure_future(transport.call("n2", HeartbeatRequest(round=2), 60))
        await remote.peer.called.wait()
        await remote.server.stop(None)
        with pytest.raises(PeerUnreachable) as caught:
            await unanswered
        assert (caught.value.refused, caught.value.lost) == (False, True)
        remote.peer.is_silent = False
        await remote.start()
        async with asyncio.timeout(60):
            while True:
                try:
                    assert (await transport.call("n2", HeartbeatRequest(round=3), 60)).round == 3
                    break
                except PeerUnreachable:
                    await asyncio.sleep(0.01)


@pytest.mark.slow
async def test_peer_is_reached_over_a_slow_network(pair: tuple[str, str]) -> None:
    """A proxy delays each direction by as long as a TLS handshake takes on a long or busy path."""
    remote = PeerServer(*pair)
    await remote.start()
    port = remote._port
    remote._port = 0
    loop = asyncio.get_running_loop()

    async def relay(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        while data := await source.read(65_536):
            loop.call_later(0.75, target.write, data)
        loop.call_later(0.75, target.close)

    async def connect(near: asyncio.StreamReader, answers: asyncio.StreamWriter) -> None:
        far, requests = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(relay(near, requests), relay(far, answers))

    async with await asyncio.start_server(connect, "127.0.0.1", 0) as proxy:
        remote._port = proxy.sockets[0].getsockname()[1]
        transport = remote.connect()
        assert (await transport.call("n2", fd.ProbeRequest(target="n3"), 60)).alive
        await transport.close()
        await remote.server.stop(None)


async def test_stream_timeout_closes_the_connection(pair: tuple[str, str]) -> None:
    """Other calls in flight fail as lost, and the next call opens a new connection."""
    async with running_peer(pair) as (remote, transport):
        remote.peer.is_silent = True
        in_flight = asyncio.ensure_future(transport.call("n2", fd.ProbeRequest(target="n3"), 30))
        await remote.peer.called.wait()
        with pytest.raises(PeerUnreachable) as caught:
            await transport.call("n2", HeartbeatRequest(round=1), 0.1)
        assert not caught.value.refused
        with pytest.raises(PeerUnreachable) as caught:
            await in_flight
        assert (caught.value.refused, caught.value.lost) == (False, True)
        remote.peer.is_silent = False
        assert (await transport.call("n2", HeartbeatRequest(round=2), 60)).round == 2


async def test_stream_timeout_does_not_abort_a_snapshot(pair: tuple[str, str]) -> None:
    """Appends to a follower with a slow disk time out now and then, so no long transfer would ever finish."""

    async def parts() -> AsyncIterator[replication_pb2.InstallSnapshotRequest]:
        for number in range(3):
            yield replication_pb2.InstallSnapshotRequest(shard=number)
            with pytest.raises(PeerUnreachable, match="did not respond"):
                await transport.call("n2", AppendRequest(), 0.05)

    async with running_peer(pair) as (_, transport):
        assert (await transport.install_snapshot("n2", parts(), 60)).success


async def test_cancelled_call_leaves_the_connection_usable(pair: tuple[str, str]) -> None:
    async with running_peer(pair) as (remote, transport):
        remote.peer.is_silent = True
        victim = asyncio.ensure_future(transport.call("n2", fd.ProbeRequest(target="n3"), 30))
        await remote.peer.called.wait()
        victim.cancel()
        with pytest.raises(asyncio.CancelledError):
            await victim
        remote.peer.is_silent = False
        assert (await transport.call("n2", fd.ProbeRequest(target="n3"), 60)).alive


async def test_timed_out_call_is_neither_refused_nor_lost(pair: tuple[str, str]) -> None:
    """An expired deadline does not show whether the peer is running."""
    async with running_peer(pair) as (remote, transport):
        remote.peer.is_silent = True
        with pytest.raises(PeerUnreachable, match="DEADLINE_EXCEEDED") as caught:
            await transport.call("n2", fd.ProbeRequest(target="n3"), 0.05)
        assert (caught.value.refused, caught.value.lost) == (False, False)


async def test_peer_without_an_address_is_unreachable(pair: tuple[str, str]) -> None:
    """Gossip may name nodes whose address this node does not know."""
    async with running_peer(pair) as (_, transport):
        for request in (fd.ProbeRequest(), HeartbeatRequest()):
            with pytest.raises(PeerUnreachable, match="n9"):
                await transport.call("n9", request, 1)
        with pytest.raises(Unavailable, match="n9"):
            transport.watch("n9", lambda response: None, lambda error: None)


async def test_introduce_reconnects_to_a_restarted_peer_immediately(pair: tuple[str, str]) -> None:
    """An operator sees the result, so it must not be the cached error of an earlier connection attempt."""
    async with running_peer(pair) as (remote, transport):
        await remote.server.stop(None)
        with pytest.raises(PeerUnreachable, match="UNAVAILABLE"):
            await transport.call("n2", members_pb2.JoinRequest(), 60)
        await remote.start()
        with pytest.raises(PeerUnreachable, match="UNIMPLEMENTED"):  # This status comes from the peer.
            await transport.call("n2", members_pb2.JoinRequest(), 60)


@pytest.mark.parametrize("ended_by", ["caller", "peer"])
async def test_watch_delivers_responses_in_order_and_reports_its_end(
    pair: tuple[str, str], ended_by: str
) -> None:
    """A node uses such a stream to proxy a watch on a shard that it does not host."""
    async with running_peer(pair) as (remote, transport):
        received: asyncio.Queue[Any] = asyncio.Queue()
        stream: Any = transport.watch("n2", received.put_nowait, received.put_nowait)
        for number in (1, 2, 3):
            stream.send(kv_pb2.WatchRequest(watch=number))
        assert [(await received.get()).watch for _ in range(3)] == [1, 2, 3]
        if ended_by == "caller":
            stream.cancel()
        else:
            await remote.server.stop(None)
        await stream.wait_closed()
        assert isinstance(received.get_nowait(), KvError)
        assert received.empty()


@pytest.mark.parametrize(
    ("is_data_ready", "ready_in", "timeouts"), [(False, None, 1), (True, None, 2), (True, 2, 3)]
)
async def test_slow_handshake_gets_more_time_while_the_other_connection_is_established(
    pair: tuple[str, str], is_data_ready: bool, ready_in: int | None, timeouts: int
) -> None:
    """The control connection reports its handshake as complete during heartbeat number `ready_in`."""
    async with running_peer(pair) as (remote, transport):
        remote.peer.is_silent = True
        peer = transport._peers["n2"]
        if is_data_ready:
            await peer.data.channel.channel_ready()
        first = peer.control
        first.channel = channel = Mock(wraps=first.channel)
        channel.get_state.return_value = grpc.ChannelConnectivity.CONNECTING
        for number in range(1, timeouts + 1):
            assert peer.control is first
            outcome: asyncio.Future[Any] = asyncio.Future()
            transport.post("n2", HeartbeatRequest(), 0.05, outcome.set_result)
            if number == ready_in:
                channel.get_state.return_value = grpc.ChannelConnectivity.READY
            assert "did not respond" in str(await outcome)
        assert peer.control is not first


async def test_first_stream_of_a_connection_replaces_it_after_one_timeout_if_it_has_worked(
    pair: tuple[str, str],
) -> None:
    async with running_peer(pair) as (_, transport):
        peer = transport._peers["n2"]
        first = peer.control
        await peer.data.channel.channel_ready()
        await transport.call("n2", HeartbeatRequest(), 60)
        first.streams[HeartbeatRequest]._on_timeout()
        assert peer.control is not first
