"""Run heavy but valid loads against nodes with an enforced memory limit, and print each node's peak.

Each load gets a new cluster, and each node its own control group. Without the permission to create one, the
nodes only get the setting `node.memory_bytes`. The peak is that of the private memory, without the page
cache. Errors such as OVERLOADED are valid responses to these loads, but no node may be killed.

Examples:
    python -m benchmarks memory --shards 64 --limit 512
    python -m benchmarks memory --transport grpcio --load puts --load unread-gets
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import resource
import shlex
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import grpc

import kvwire
from benchmarks.measure import machine, process_memory_mib, verdict
from kvapi.v1 import cluster_pb2, etcd_pb2, keyspaces_pb2, kv_pb2
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING
from kvcommon.portable import CGROUPS
from kvctl.playground.cluster import Playground
from kvctl.playground.daemons import reserved_base_port
from kvctl.playground.files import KEYSPACE
from kvnode import limits
from kvwire.core import frames
from kvwire.core.hpack import encode
from kvwire.core.stream import framed

DEFAULTS = {"seconds": 5.0, "nodes": 3}
MIB = 1024 * 1024
LARGE = bytes(limits.VALUE_SIZE_BYTES_MAX)
KV = "/kvapi.v1.KV/"
ETCD = "/etcdserverpb.KV/"
STRONG = kv_pb2.CONSISTENCY_STRONG
TIMEOUT_S = 30.0
RETRY_DELAY_S_MAX = 4.0
"""Each rejected put costs its first window, so faster retries would crowd out the admitted ones."""
SAMPLE_INTERVAL_S = 0.01


class Clients:
    """The connections of a load, and the outcomes of its calls."""

    def __init__(self, playground: Playground, seconds: float) -> None:
        self.playground = playground
        self.shards = playground.shards
        self.outcomes = Counter[str]()
        self._seconds = seconds
        self._filling = asyncio.Lock()
        self._channels: list[Any] = []
        self._sockets: list[asyncio.StreamWriter] = []
        name = playground.leaders()[0]
        self.leader = playground.node(name)
        """The node that leads shard 0. It gets the calls unless a load says otherwise."""
        self.follower = next((node for node in playground.nodes[::-1] if node.name != name), self.leader)
        self.keys = [key for key in (b"k%d" % at for at in range(2_000)) if not shard_of(key, self.shards)]
        """Some keys of shard 0."""

    def connect(self, address: str = "") -> Any:
        """Open a channel with its own connection."""
        options = [("grpc.max_receive_message_length", -1)]
        self._channels.append(kvwire.insecure_channel(address or self.leader.address, options))
        return self._channels[-1]

    async def call(self, channel: Any, path: str, request: Any) -> bytes | None:
        """Make one call and count its outcome. Return the serialized response, or None after an error."""
        message = request if isinstance(request, bytes) else request.SerializeToString()
        try:
            response: bytes = await channel.unary_unary(path)(message, timeout=TIMEOUT_S)
        except grpc.RpcError as error:
            self.outcomes[error.code().name] += 1
            await asyncio.sleep(random.uniform(0, RETRY_DELAY_S_MAX))
            return None
        self.outcomes["OK"] += 1
        return response

    async def fill(self, address: str, path: str, requests: Sequence[Any]) -> None:
        """Make the calls one after the other, and repeat each until it succeeds."""
        channel = self.connect(address)
        async with self._filling:
            for request in requests:
                for _ in range(int(TIMEOUT_S / RETRY_DELAY_S_MAX)):
                    if await self.call(channel, path, request) is not None:
                        self.outcomes["OK"] -= 1
                        break

    async def _wait_until_filled(self) -> None:
        await asyncio.sleep(0)  # The loads that start at the same time queue for the lock first.
        async with self._filling:
            pass

    async def repeat(self, callers: int, step: Callable[[int], Awaitable[object]]) -> None:
        """Run `step` with ever new numbers in concurrent loops, for the duration of the load."""
        await self._wait_until_filled()
        numbers = iter(range(1, 1 << 62))

        async def loop() -> None:
            while True:
                await step(next(numbers))

        with suppress(TimeoutError):
            async with asyncio.timeout(self._seconds), asyncio.TaskGroup() as group:
                for _ in range(callers):
                    group.create_task(loop())

    async def flood(self, address: str, path: str, request: Any, callers: int, connections: int = 4) -> None:
        """Send one request again and again from concurrent callers."""
        channels = [self.connect(address) for _ in range(connections)]
        message = request.SerializeToString()
        await self.repeat(callers, lambda number: self.call(channels[number % connections], path, message))

    async def send_unread(self, address: str, path: str, calls: Sequence[Sequence[Any]]) -> None:
        """Open a connection, and send the requests of each call. The client never grants more credit."""
        await self._wait_until_filled()
        host, _, port = address.rpartition(":")
        fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": address}
        fields |= {"content-type": "application/grpc", "te": "trailers"}
        block = b"".join(encode(name.encode(), value.encode()) for name, value in fields.items())
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(host, int(port))
            self._sockets.append(writer)
            writer.write(frames.PREFACE + frames.settings([]))
            await reader.read(1)
            parts = [frames.frame(frames.SETTINGS, frames.ACK, 0)]
            for number, requests in enumerate(calls):
                stream = 2 * number + 1
                parts.append(frames.frame(frames.HEADERS, frames.END_HEADERS, stream, block))
                flags = 0 if path.endswith("/Watch") else frames.END_STREAM
                for request in requests:
                    parts.append(
                        frames.frame(frames.DATA, flags, stream, framed(request.SerializeToString()))
                    )
            writer.write(b"".join(parts))

    async def idle(self) -> None:
        """Wait for the duration of the load."""
        await asyncio.sleep(self._seconds)

    async def close(self) -> None:
        """Close all connections."""
        for writer in self._sockets:
            writer.transport.abort()
        await asyncio.gather(*(channel.close() for channel in self._channels))


Load = Callable[[Clients], Awaitable[None]]


def put(key: bytes, value: bytes = b"", **fields: Any) -> kv_pb2.PutRequest:
    """Return a put that is strong unless the fields say otherwise."""
    return kv_pb2.PutRequest(**{"key": key, "value": value, "consistency": STRONG, **fields})


def get(key: bytes) -> kv_pb2.GetRequest:
    """Return a strong get."""
    return kv_pb2.GetRequest(key=key, consistency=STRONG)


def first_request(session: int) -> kv_pb2.RequestId:
    """Return the id of the first write of a new client."""
    return kv_pb2.RequestId(
        session=session.to_bytes(16, "big"), sequence=1, started=int(time.time() * 1000) << 16
    )


# ---- calls and connections ---------------------------------------------------------------------------------


async def puts(clients: Clients) -> None:
    """1,000 concurrent puts of the largest value at the leader."""
    await clients.flood(clients.leader.address, KV + "Put", put(clients.keys[0], LARGE), 1_000)


async def forwarded_puts(clients: Clients) -> None:
    """The same through a follower."""
    await clients.flood(clients.follower.address, KV + "Put", put(clients.keys[0], LARGE), 1_000)


async def medium_puts(clients: Clients) -> None:
    """2,000 concurrent puts through a follower, which are too small for flow control to stop them."""
    await clients.flood(clients.follower.address, KV + "Put", put(clients.keys[0], bytes(200_000)), 2_000)


async def _unread(clients: Clients, value: bytes, connections: int, calls: int) -> None:
    key = b"unread/%d" % len(value)
    await clients.fill("", KV + "Put", [put(key, value)])
    page = kv_pb2.RangeRequest(prefix=key, consistency=STRONG)
    for number in range(connections):
        method, request = ("Get", get(key)) if number % 2 else ("Range", page)
        await clients.send_unread(clients.leader.address, KV + method, [[request]] * calls)
        await asyncio.sleep(0.1)
    await clients.idle()


async def unread_gets(clients: Clients) -> None:
    """1,000 gets and ranges of the largest value, whose clients do not read."""
    await _unread(clients, LARGE, 40, 25)


async def unread_small_gets(clients: Clients) -> None:
    """16,000 gets and ranges of a value that never waits for room, whose clients do not read."""
    await _unread(clients, bytes(limits.RESPONSE_SIZE_BYTES_FREE - 1_000), 40, 400)


async def forwarded_gets(clients: Clients) -> None:
    """1,000 concurrent gets of the largest value, which a follower must forward."""
    key = clients.keys[1]
    await clients.fill("", KV + "Put", [put(key, LARGE)])
    request = kv_pb2.GetRequest(key=key, consistency=STRONG, turn={"transaction": bytes(16)})
    await clients.flood(clients.follower.address, KV + "Get", request, 1_000)


async def batches(clients: Clients) -> None:
    """400 concurrent batches with the most operations, and with the largest requests or responses."""
    count = limits.BATCH_OPERATIONS_MAX
    await clients.fill("", KV + "Put", [put(b"batch", bytes(8_000))])
    writes = kv_pb2.BatchRequest(operations=[{"put": put(b"b%d" % at, bytes(4_000))} for at in range(count)])
    reads = kv_pb2.BatchRequest(operations=[{"get": get(b"batch")}] * count)
    await asyncio.gather(*(clients.flood("", KV + "Batch", batch, 200) for batch in (writes, reads)))


async def watches(clients: Clients) -> None:
    """100,000 watches whose clients do not read, and writes to their keys."""
    for stream in range(200):
        requests = [
            kv_pb2.WatchRequest(
                key=b"w%d" % (500 * stream + at), watch=at + 1, consistency="CONSISTENCY_EVENTUAL"
            )
            for at in range(500)
        ]
        await clients.send_unread(clients.leader.address, KV + "Watch", [requests])
    channel = clients.connect()
    value = bytes(100_000)
    await clients.repeat(1, lambda at: clients.call(channel, KV + "Put", put(b"w%d" % (at * 499), value)))


async def connections(clients: Clients) -> None:
    """8,000 connections that have each made one call."""
    for _ in range(80):
        await asyncio.gather(
            *(clients.send_unread(clients.leader.address, KV + "Get", [[get(b"none")]]) for _ in range(100))
        )
    await clients.flood("", KV + "Get", get(b"none"), 1, 1)


async def etcd_ranges(clients: Clients) -> None:
    """200 concurrent ranges of 30 MiB through etcd's API, and then 20 whose clients do not read."""
    address = clients.leader.etcd_address
    rows = [etcd_pb2.EtcdPutRequest(key=b"r%02d" % at, value=bytes(MIB)) for at in range(30)]
    await clients.fill(address, ETCD + "Put", rows)
    request = etcd_pb2.EtcdRangeRequest(key=b"r", range_end=b"s")
    await clients.flood(address, ETCD + "Range", request, 200)
    for _ in range(20):
        await clients.send_unread(address, ETCD + "Range", [[request]])
    await clients.idle()


async def etcd_puts(clients: Clients) -> None:
    """100 concurrent puts of the largest size that a keyspace can allow, at every node."""
    size_bytes = REQUEST_SIZE_BYTES_CEILING
    allow = keyspaces_pb2.KeyspaceRequest(
        keyspace=KEYSPACE, set_limits={"request_size_bytes_max": size_bytes}
    )
    await clients.fill("", "/kvapi.v1.Keyspaces/Keyspace", [allow])
    request = etcd_pb2.EtcdPutRequest(key=b"large", value=bytes(size_bytes - 100))
    addresses = clients.playground.etcd_endpoints
    await asyncio.gather(*(clients.flood(address, ETCD + "Put", request, 100) for address in addresses))


# ---- the state of the replicas -----------------------------------------------------------------------------


async def pops(clients: Clients) -> None:
    """Short-lived clients that each pop one large value, and never acknowledge the result."""
    channel = clients.connect()

    async def step(number: int) -> None:
        key = b"job/%d" % number
        await clients.call(channel, KV + "Put", put(key, bytes(500_000)))
        pop = kv_pb2.DeleteRequest(key=key, consistency=STRONG, previous=True, request=first_request(number))
        await clients.call(channel, KV + "Delete", pop)

    await clients.repeat(8, step)


async def _repeat_batches(clients: Clients, create: Callable[[], kv_pb2.PutRequest]) -> None:
    channel = clients.connect()

    async def step(_: int) -> None:
        batch = kv_pb2.BatchRequest(operations=[{"put": create()} for _ in range(256)])
        await clients.call(channel, KV + "Batch", batch)

    await clients.repeat(4, step)


async def sessions(clients: Clients) -> None:
    """Small puts that each belong to a new client session."""
    await _repeat_batches(
        clients, lambda: put(b"s%d" % random.randrange(1_000), request=first_request(random.getrandbits(128)))
    )


async def transactions(clients: Clients) -> None:
    """200 concurrent transactions that each write four keys, usually in several shards."""
    channel = clients.connect()

    async def step(number: int) -> None:
        writes = [{"put": {"key": b"t%d/%d" % (number, at), "value": bytes(1_000)}} for at in range(4)]
        request = kv_pb2.TxnRequest(then=writes, request=first_request(random.getrandbits(128)))
        await clients.call(channel, KV + "Txn", request)

    await clients.repeat(200, step)


async def leases(clients: Clients) -> None:
    """Grants of leases that outlast the load."""
    channel = clients.connect()

    async def step(number: int) -> None:
        request = kv_pb2.GrantRequest(key=b"l%d" % number, ttl_ms=limits.LEASE_TTL_MS_MAX)
        await clients.call(channel, KV + "Grant", request)

    await clients.repeat(500, step)


async def overwrites(clients: Clients) -> None:
    """Small puts of random keys in a store of 200 MB, so that each changes another page."""
    keys = 100_000
    filling = [
        kv_pb2.BatchRequest(
            operations=[{"put": put(b"o%06d" % at, bytes(1_900))} for at in range(first, first + 1_000)]
        )
        for first in range(0, keys, 1_000)
    ]
    await clients.fill("", KV + "Batch", filling)
    await _repeat_batches(clients, lambda: put(b"o%06d+" % random.randrange(keys)))


async def cut_off(clients: Clients) -> None:
    """Large eventual writes on a node whose peers are paused."""
    others = [name for name in clients.playground.names if name != clients.leader.name]
    channel = clients.connect()
    with ExitStack() as paused:
        for name in others:
            clients.playground.pause(name)
            paused.callback(clients.playground.resume, name)
        await clients.repeat(
            8,
            lambda at: clients.call(
                channel, KV + "Put", put(b"e%d" % at, LARGE, consistency="CONSISTENCY_EVENTUAL")
            ),
        )


CONCURRENT: Sequence[Load] = (
    puts,
    forwarded_puts,
    medium_puts,
    unread_gets,
    unread_small_gets,
    forwarded_gets,
    batches,
    watches,
    connections,
    etcd_ranges,
    etcd_puts,
    pops,
    sessions,
    transactions,
    leases,
    overwrites,
)


async def all_at_once(clients: Clients) -> None:
    """All loads that need no paused nodes. They start together, once all have written their data."""
    await asyncio.gather(*(load(clients) for load in CONCURRENT))


LOADS = {load.__name__.replace("_", "-"): load for load in (*CONCURRENT, cut_off, all_at_once)}


# ---- measuring ---------------------------------------------------------------------------------------------


@contextmanager
def control_groups(names: Sequence[str], limit_bytes: int) -> Iterator[str]:
    """Create a group with the limit and without swap for each name, and yield the prefix of their paths.

    Raises:
        OSError: This process may not create groups, or they have no memory controller.
    """
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in own:
        parent = CGROUPS / "memory" / own["memory"].lstrip("/")
        limit_file, swap_file, swap_bytes = "limit_in_bytes", "memsw.limit_in_bytes", limit_bytes
    else:  # In version 2, a group with processes cannot have children with a controller.
        parent = CGROUPS / Path(own.get("", "").lstrip("/")).parent
        limit_file, swap_file, swap_bytes = "max", "swap.max", 0
    prefix = f"{parent}/kvnode-bench-{os.getpid()}-"
    with ExitStack() as cleanup:
        for name in names:
            group = Path(prefix + name)
            group.mkdir()
            cleanup.callback(group.rmdir)
            (group / f"memory.{limit_file}").write_text(str(limit_bytes))
            with suppress(OSError):  # The kernel does not account for swap.
                (group / f"memory.{swap_file}").write_text(str(swap_bytes))
        yield prefix


@contextmanager
def limited_cluster(options: argparse.Namespace) -> Iterator[Playground]:
    """Run a cluster whose nodes have the memory limit."""
    command = [*options.python, "-m", "kvnode", "run", "--config", "{config}"]
    settings = {"storage.log_size_bytes": 0}  # A playground would shrink the WAL.
    names = [f"n{number + 1}" for number in range(options.nodes)]
    with ExitStack() as cleanup:
        try:
            prefix = cleanup.enter_context(control_groups(names, options.limit * MIB))
            # The directory of a node's configuration has the node's name.
            procs = f'{shlex.quote(prefix)}"$(basename "$(dirname "$0")")"/cgroup.procs'
            command = ["sh", "-c", f'echo $$ > {procs} && exec "$@"', "{config}", *command]
        except OSError as error:
            print(f"The limit is not enforced, and only sets node.memory_bytes: {error}")
            settings["node.memory_bytes"] = options.limit * MIB
        playground = Playground.create(
            Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kvnode-bench-"))) / "cluster",
            options.nodes,
            options.port or cleanup.enter_context(reserved_base_port(options.nodes)),
            shards=options.shards,
            transport=options.transport,
            settings=settings,
            command=command,
            etcd=True,
        )
        cleanup.callback(playground.down, timeout_s=1.0)
        playground.up(2 * TIMEOUT_S)
        playground.create_keyspace()
        yield playground


@contextmanager
def sampled_peaks(playground: Playground) -> Iterator[dict[str, float]]:
    """Yield each node's highest private memory in MiB, which a thread updates until the block ends."""
    pids = {node.name: node.pid for node in playground.nodes if node.pid is not None}
    peaks = dict.fromkeys(pids, 0.0)
    has_ended = threading.Event()

    def sample() -> None:
        while not has_ended.wait(SAMPLE_INTERVAL_S):
            for name, pid in pids.items():
                with suppress(OSError, KeyError):  # The node was killed.
                    peaks[name] = max(peaks[name], process_memory_mib(pid)["private"])

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield peaks
    finally:
        has_ended.set()
        thread.join()


async def _terms(channel: Any) -> int:
    """Return the sum of the Raft terms of all shards, or 0 if the node does not respond."""
    with suppress(grpc.RpcError):
        response = await channel.unary_unary("/kvapi.v1.Cluster/Topology")(b"", timeout=TIMEOUT_S)
        return sum(shard.term for shard in cluster_pb2.TopologyResponse.FromString(response).shards)
    return 0


async def _run(load: Load, clients: Clients) -> str:
    """Run a load, and describe the outcomes of its calls."""
    channel = clients.connect(clients.follower.address)
    try:
        terms = await _terms(channel)
        await load(clients)
        clients.outcomes["elections"] = await _terms(channel) - terms
    finally:
        await clients.close()
    return ", ".join(f"{count:,} {name}" for name, count in (+clients.outcomes).most_common())


def measure(name: str, options: argparse.Namespace) -> dict[str, bool]:
    """Run one load on a new cluster, print the result, and return whether the nodes have met the limit."""
    with limited_cluster(options) as playground:
        with sampled_peaks(playground) as peaks:
            outcomes = asyncio.run(_run(LOADS[name], Clients(playground, options.seconds)))
        killed = [node.name for node in playground.nodes if node.state == "died"]
    columns = [
        f"{node} {peak:4.0f} MiB {'KILLED' if node in killed else '':6}" for node, peak in peaks.items()
    ]
    print(f"{name:18}", *columns, outcomes, flush=True)
    return {
        f"{name}: no node is killed or exceeds the limit": not killed and max(peaks.values()) <= options.limit
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--shards", type=int, default=8, help="the number of shards (default: 8)")
    parser.add_argument("--limit", type=int, default=512, help="each node's memory in MiB (default: 512)")
    parser.add_argument("--transport", choices=("kvwire", "grpcio"), help="the value of node.transport")
    parser.add_argument("--port", type=int, help="the port of the first node (default: a free one)")
    parser.add_argument(
        "--load", action="append", choices=LOADS, metavar="NAME", help="a load to run (default: all of them)"
    )
    parser.epilog = "loads:\n" + "\n".join(f"  {name:19}{load.__doc__}" for name, load in LOADS.items())


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    print(f"{options.shards} shards, {options.limit} MiB for each node, {machine()}")
    claims: dict[str, bool] = {}
    for name in options.load or LOADS:
        claims |= measure(name, options)
    return verdict(claims)
