"""Local kvnode and etcd clusters behind a common interface, for the benchmarks that compare them.

Both use gRPC with the key in field 1 and the value in field 2, so one load generator can drive both without
an SDK. Each request goes to the leader for its key.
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
"""The time after a start until every shard is led by its preferred node."""


class System(ABC):
    """A cluster under test on the loopback interface."""

    name = ""
    paths: ClassVar[Mapping[str, str]] = {}
    """The gRPC method of each operation."""
    tails: ClassVar[Mapping[str, str]] = {}
    """The hex-encoded bytes to append to the requests of each operation."""

    @abstractmethod
    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        """Return the address of the leader for each key."""

    @abstractmethod
    def kill(self, address: str) -> None:
        """Kill the node at `address` with SIGKILL."""

    @abstractmethod
    def restart(self) -> None:
        """Restart the node that was killed."""

    @abstractmethod
    def close(self) -> None:
        """Stop all nodes and delete their data."""

    @property
    @abstractmethod
    def addresses(self) -> list[str]:
        """The addresses of all nodes."""

    def load(
        self, operation: str, connections: int, in_flight: int, seconds: float, value: int, *more: str
    ) -> dict[str, Any]:
        """Run grpcload once and return its report. `connections` is the total over all nodes."""
        leaders = self.leaders(KEYS if connections > 1 else KEYS[:1])
        nodes = sorted(set(leaders.values()))
        with tempfile.NamedTemporaryFile("w", suffix=".keys") as keys:
            keys.write("".join(f"{nodes.index(node)} {key.decode()}\n" for key, node in leaders.items()))
            keys.flush()
            connections_per_node = max(1, connections // len(nodes))
            # Keep the total number of callers independent of the number of leaders.
            in_flight = connections * in_flight // (connections_per_node * len(nodes))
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
                connections_per_node,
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
            completed = subprocess.run(
                list(map(str, command)), stdout=subprocess.PIPE, text=True, check=True, timeout=seconds + 60
            )
        found: dict[str, Any] = json.loads(completed.stdout)
        return found


class Kvnode(System):
    """A kvnode cluster that runs this checkout's code, which is compiled if `make compiled` was run."""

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
        return [node.address for node in self.playground.nodes]

    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        alive = next(node for node in self.playground.nodes if node.name != self._killed)
        with grpc.insecure_channel(alive.address) as channel:
            stub = cluster_pb2_grpc.ClusterStub(channel)
            return {key: stub.Locate(cluster_pb2.LocateRequest(key=key), timeout=5).leader for key in keys}

    def terms(self) -> int:
        """Return the sum of the Raft terms of all shards, which grows with every election."""
        with grpc.insecure_channel(self.addresses[0]) as channel:
            topology = cluster_pb2_grpc.ClusterStub(channel).Topology(
                cluster_pb2.TopologyRequest(), timeout=5
            )
        return sum(shard.term for shard in topology.shards)

    def kill(self, address: str) -> None:
        self._killed = next(node.name for node in self.playground.nodes if node.address == address)
        self.playground.kill(self._killed)

    def restart(self) -> None:
        self.playground.start(self._killed)
        self.playground.wait_caught_up(self._killed)
        self.playground.wait_serving()
        self._killed = ""

    def close(self) -> None:
        self.playground.down()
        shutil.rmtree(self._directory)


class Etcd(System):
    """A three-node etcd cluster with default settings."""

    name = "etcd"
    paths: ClassVar[Mapping[str, str]] = {
        PUT_STRONG: "/etcdserverpb.KV/Put",
        GET_STRONG: "/etcdserverpb.KV/Range",
        GET_EVENTUAL: "/etcdserverpb.KV/Range",
    }
    tails: ClassVar[Mapping[str, str]] = {GET_EVENTUAL: "3801"}
    """The eventual get is a serializable range, which a node serves from its local state."""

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
                # Compare StatusResponse.leader with header.member_id.
                if status.get(4) and status.get(4) == fields_of(status[1]).get(2):
                    return address
            time.sleep(0.1)
        raise SystemExit("etcd has no leader after 20 s")

    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        """Return the same address for every key, because etcd has a single leader."""
        return dict.fromkeys(keys, self._leader())

    def kill(self, address: str) -> None:
        self._killed = self.addresses.index(address)
        self._processes[self._killed].send_signal(signal.SIGKILL)
        self._processes[self._killed].wait()

    def restart(self) -> None:
        self._processes[self._killed] = self._start(self._killed)
        time.sleep(2)

    def close(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait()
        shutil.rmtree(self._directory)


def etcd_program() -> str | None:
    """Return the path of etcd from the ETCD variable or from PATH, or None if it is not installed."""
    return shutil.which(os.environ.get("ETCD") or "etcd")


def fields_of(raw: bytes) -> dict[int, Any]:
    """Decode the varint and length-delimited fields of a protobuf message, keeping the last value of each."""
    found: dict[int, Any] = {}
    at = 0

    def number() -> int:
        nonlocal at
        value = 0
        shift = 0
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
