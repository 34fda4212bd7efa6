"""The two systems that `bench.py` sets side by side: three nodes of kvnode, and three of etcd where that is installed.

Both speak gRPC, so one loader asks both, without an SDK: field 1 of a request is the key, field 2 the value. Each key goes to
the node that leads it.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, ClassVar

import grpc
from loaders import WARM_UP_S, build_grpcload

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc
from kvctl.playground.cluster import Playground, free_base_port

KEYS = [b"bench/%03d/key-%06d" % (number % 100, number) for number in range(1_000)]
PUT_STRONG = "strong put"
GET_STRONG = "strong get"
PUT_EVENTUAL = "eventual put"
GET_EVENTUAL = "eventual get"
SETTLED_S = 8.0
"""After a start until each shard is led by the node that shall lead it."""


class System(ABC):
    """Three nodes on loopback."""

    name = ""
    paths: ClassVar[Mapping[str, str]] = {}
    """Operation -> gRPC method."""
    tails: ClassVar[Mapping[str, str]] = {}
    """Operation -> the rest of each request, in hex."""

    @abstractmethod
    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        """Where each key is led."""

    @abstractmethod
    def kill(self, address: str) -> None:
        """The node there is gone, without a word."""

    @abstractmethod
    def restart(self) -> None:
        """Whoever was killed comes back."""

    @abstractmethod
    def close(self) -> None:
        """Everything is gone."""

    @property
    @abstractmethod
    def addresses(self) -> list[str]:
        """Of all nodes."""

    def load(
        self, operation: str, connections: int, in_flight: int, seconds: float, value: int, *more: str
    ) -> dict[str, Any]:
        """What the loader says of one burst; `connections` over all nodes."""
        where = self.leaders(KEYS if connections > 1 else KEYS[:1])
        nodes = sorted(set(where.values()))
        with tempfile.NamedTemporaryFile("w", suffix=".keys") as keys:
            keys.write("".join(f"{nodes.index(node)} {key.decode()}\n" for key, node in where.items()))
            keys.flush()
            each = max(1, connections // len(nodes))
            in_flight = (
                connections * in_flight // (each * len(nodes))
            )  # As many callers, however many nodes lead.
            size = value if operation in (PUT_STRONG, PUT_EVENTUAL) else -1
            command = [
                build_grpcload(),
                "-t",
                ",".join(nodes),
                "-p",
                self.paths[operation],
                "-k",
                keys.name,
                "-c",
                each,
            ]
            command += [
                "-m",
                in_flight,
                "-s",
                seconds,
                "-w",
                WARM_UP_S,
                "-v",
                size,
                "-x",
                self.tails.get(operation, ""),
                *more,
            ]
            said = subprocess.run(
                list(map(str, command)), stdout=subprocess.PIPE, text=True, check=True, timeout=seconds + 60
            )
        found: dict[str, Any] = json.loads(said.stdout)
        return found


class Kvnode(System):
    """The checkout's own nodes; compiled, if `make compiled` was run."""

    name = "kvnode"
    paths: ClassVar[Mapping[str, str]] = {
        PUT_STRONG: "/kvapi.v1.KV/Put",
        GET_STRONG: "/kvapi.v1.KV/Get",
        PUT_EVENTUAL: "/kvapi.v1.KV/Put",
        GET_EVENTUAL: "/kvapi.v1.KV/Get",
    }
    tails: ClassVar[Mapping[str, str]] = {
        PUT_STRONG: "1802",
        GET_STRONG: "1002",
        PUT_EVENTUAL: "1801",
        GET_EVENTUAL: "1001",
    }

    def __init__(self, nodes: int = 3, shards: int = 8) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="kvnode-bench-"))
        self.playground = Playground.create(
            self._directory / "cluster", nodes, free_base_port(nodes), shards=shards
        )
        self.playground.up()
        time.sleep(SETTLED_S if nodes > 1 else 0.5)
        self._killed = ""

    @property
    def addresses(self) -> list[str]:
        """See `System`."""
        return [node.address for node in self.playground.nodes]

    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        """See `System`."""
        alive = next(node for node in self.playground.nodes if node.name != self._killed)
        with grpc.insecure_channel(alive.address) as channel:
            stub = cluster_pb2_grpc.ClusterStub(channel)
            return {key: stub.Locate(cluster_pb2.LocateRequest(key=key), timeout=5).leader for key in keys}

    def terms(self) -> int:
        """Of all shards together: it grows with each election."""
        with grpc.insecure_channel(self.addresses[0]) as channel:
            topology = cluster_pb2_grpc.ClusterStub(channel).Topology(
                cluster_pb2.TopologyRequest(), timeout=5
            )
        return sum(shard.term for shard in topology.shards)

    def kill(self, address: str) -> None:
        """See `System`."""
        self._killed = next(node.name for node in self.playground.nodes if node.address == address)
        self.playground.kill(self._killed)

    def restart(self) -> None:
        """See `System`."""
        self.playground.start(self._killed)
        self.playground.wait_caught_up(self._killed)
        self.playground.wait_serving()
        self._killed = ""

    def close(self) -> None:
        """See `System`."""
        self.playground.down()
        shutil.rmtree(self._directory)


class Etcd(System):
    """etcd with its own defaults; needs the program."""

    name = "etcd"
    paths: ClassVar[Mapping[str, str]] = {
        PUT_STRONG: "/etcdserverpb.KV/Put",
        GET_STRONG: "/etcdserverpb.KV/Range",
        GET_EVENTUAL: "/etcdserverpb.KV/Range",
    }
    tails: ClassVar[Mapping[str, str]] = {GET_EVENTUAL: "3801"}
    """A serializable range: from the node that is asked."""

    def __init__(self, program: str) -> None:
        self._program = program
        self._directory = Path(tempfile.mkdtemp(prefix="etcd-bench-"))
        self._port = free_base_port(6)
        self._processes = [self._start(number) for number in range(3)]
        self.version = subprocess.run(
            [program, "--version"], stdout=subprocess.PIPE, text=True
        ).stdout.split()[2]
        self._killed = -1
        self._leader()

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        client, peer = (f"http://{self._address(number + more)}" for more in (0, 3))
        peers = ",".join(f"n{at}=http://{self._address(at + 3)}" for at in range(3))
        command = [
            self._program,
            "--name",
            f"n{number}",
            "--data-dir",
            f"{self._directory}/n{number}",
            "--log-level",
            "error",
        ]
        command += [
            "--listen-client-urls",
            client,
            "--advertise-client-urls",
            client,
            "--initial-cluster",
            peers,
        ]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def _address(self, number: int) -> str:
        return f"127.0.0.1:{self._port + number}"

    @property
    def addresses(self) -> list[str]:
        """See `System`."""
        return [self._address(number) for number in range(3)]

    def _leader(self) -> str:
        for _ in range(200):
            for address in self.addresses:
                try:
                    with grpc.insecure_channel(address) as channel:
                        status = fields_of(
                            channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", timeout=1)
                        )
                except grpc.RpcError:
                    continue
                if status.get(4) and status.get(4) == fields_of(status[1]).get(
                    2
                ):  # StatusResponse.leader, header.member_id
                    return address
            time.sleep(0.1)
        raise SystemExit("etcd has no leader after 20 s")

    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        """See `System`: one node leads them all."""
        return dict.fromkeys(keys, self._leader())

    def kill(self, address: str) -> None:
        """See `System`."""
        self._killed = self.addresses.index(address)
        self._processes[self._killed].send_signal(signal.SIGKILL)
        self._processes[self._killed].wait()

    def restart(self) -> None:
        """See `System`."""
        self._processes[self._killed] = self._start(self._killed)
        time.sleep(2)

    def close(self) -> None:
        """See `System`."""
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait()
        shutil.rmtree(self._directory)


def etcd_program() -> str | None:
    """Where etcd is: what ETCD says, or on PATH."""
    return shutil.which(os.environ.get("ETCD") or "etcd")


def fields_of(raw: bytes) -> dict[int, Any]:
    """The last value of each field of a protobuf message: whole numbers, and bytes."""
    found: dict[int, Any] = {}
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = raw[at]
            at = at + 1
            value = value | (byte & 127) << shift
            shift = shift + 7
            if byte < 128:
                return value

    while at < len(raw):
        tag = number()
        if tag & 7 == 2:
            size = number()
            found[tag >> 3] = raw[at : at + size]
            at = at + size
        else:
            found[tag >> 3] = number()
    return found
