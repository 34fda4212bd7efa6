"""Local kvnode and etcd clusters behind a common interface, which all benchmarks use.

Both use gRPC with the key in field 1 and the value in field 2, so one load generator can drive both without
an SDK. Each request goes to the leader for its key.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Any, ClassVar, Self
from unittest.mock import patch

import grpc

import kvclient
from benchmarks.delay import delayed
from benchmarks.loaders import WARM_UP_S, build_grpcload
from benchmarks.measure import kvctl
from kvapi.v1 import cluster_pb2, cluster_pb2_grpc
from kvclient._backend import async_
from kvcommon.credentials import ANY_NODE, DIRECTORY_VARIABLE, Credentials
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import prefix_of
from kvctl.ca import CertificateAuthority
from kvctl.playground.cluster import Playground
from kvctl.playground.daemons import reserved_base_port
from kvctl.playground.files import KEYSPACE
from tools.etcd import EtcdUnavailable, etcd_directory, etcd_version

KEYS = [b"bench/%03d/key-%06d" % (number % 100, number) for number in range(1_000)]
PUT_STRONG = "strong put"
GET_STRONG = "strong get"
PUT_EVENTUAL = "eventual put"
GET_EVENTUAL = "eventual get"
SETTLED_S = 8.0
"""The longest time after a start until every shard is led by its preferred node."""
CATCH_UP_S_MAX = 600.0
TARGET_NAME = ("grpc.ssl_target_name_override", ANY_NODE)


class System(ABC):
    """A cluster under test on the loopback interface. Leaving its `with` block closes it."""

    name = ""
    has_etcd_api = False
    paths: ClassVar[Mapping[str, str]] = {}
    """The gRPC method of each operation."""
    tails: ClassVar[Mapping[str, str]] = {}
    """The hex-encoded bytes to append to the requests of each operation."""
    credentials: Path | None = None
    """The directory with the client's certificate, or None if the cluster does not use TLS."""

    def __init__(self, ports: int) -> None:
        self._cleanup = ExitStack()
        self._port = self._cleanup.enter_context(reserved_base_port(ports))
        self.directory = Path(
            self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kvnode-bench-"))
        )
        """The directory that contains the data of all nodes."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop all nodes, delete their data and release their ports."""
        self._cleanup.close()

    @abstractmethod
    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        """Return the address of the leader for each key."""

    @abstractmethod
    def terms(self) -> int:
        """Return a number that grows with every election."""

    @abstractmethod
    def kill(self, address: str) -> None:
        """Kill the node at `address` with SIGKILL."""

    @abstractmethod
    def restart(self) -> None:
        """Restart the node that was killed."""

    @abstractmethod
    def kill_all(self) -> None:
        """Kill all nodes with SIGKILL."""

    @abstractmethod
    def start_all(self) -> None:
        """Start all nodes, and wait until they serve."""

    @property
    @abstractmethod
    def addresses(self) -> list[str]:
        """The addresses of all nodes."""

    @property
    def peer_addresses(self) -> list[str]:
        """The addresses at which the nodes call each other."""
        return self.addresses

    @property
    @abstractmethod
    def pids(self) -> list[int]:
        """The process ids of all nodes."""

    @property
    @abstractmethod
    def data_directories(self) -> list[Path]:
        """The data directories of all nodes."""

    def channel(self, address: str) -> grpc.Channel:
        """Open a channel to a node."""
        if self.credentials is None:
            return grpc.insecure_channel(address)
        return grpc.secure_channel(address, channel_credentials(self.credentials), [TARGET_NAME])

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
    """A kvnode cluster.

    Args:
        python: The command that starts the nodes' interpreter.
        nodes: The number of nodes.
        shards: The number of shards. By default, it is the number that kvnode chooses.
        settings: The settings that differ from the defaults.
        transport: The value of `node.transport`, or None for the default.
        tls_prefix: If this is set, the cluster uses mutual TLS, and the client is a user whose role may read
            and write only this prefix.
        etcd: Whether the nodes have ports for etcd's API.
        start: Whether to start the nodes, and wait until the preferred nodes lead.
        round_trip_ms: The delay to add to a round trip between nodes.
    """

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

    def __init__(
        self,
        python: Sequence[str],
        nodes: int = 3,
        shards: int | None = None,
        *,
        settings: Mapping[str, Any] | None = None,
        transport: str | None = None,
        tls_prefix: str = "",
        etcd: bool = False,
        start: bool = True,
        round_trip_ms: float = 0,
    ) -> None:
        super().__init__(ports=nodes)
        self._python = python
        self._killed = ""
        self._administrator: dict[str, str] = {}
        """The variables that give the playground and kvctl the administrator's credentials."""
        settings = {"storage.log_size_bytes": 0, **(settings or {})}  # A playground would shrink the WAL.
        self.playground = Playground.create(
            self.directory / "cluster",
            nodes,
            self._port,
            shards=shards,
            transport=transport,
            settings={**settings, "security.credentials": "tls"} if tls_prefix else settings,
            command=[*python, "-m", "kvnode", "run", "--config", "{config}"],
            etcd=etcd,
        )
        self._advertised = self._cleanup.enter_context(delayed(self.addresses, round_trip_ms))
        self._cleanup.callback(self.playground.down)
        if round_trip_ms:
            self._advertise_proxies()
        if not start:
            return
        try:
            if tls_prefix:
                self._start_with_tls(tls_prefix)
            else:
                self.playground.up()
            self.wait_for_preferred_leaders()
        except BaseException:
            self.close()
            raise

    def _advertise_proxies(self) -> None:
        for node, own in zip(self.playground.nodes, self._advertised, strict=True):
            text = node.config_path.read_text().replace("[node]\n", f'[node]\nadvertise = "{own}"\n')
            for member, proxy in zip(self.playground.nodes, self._advertised, strict=True):
                text = text.replace(f'{member.name} = "{member.address}"', f'{member.name} = "{proxy}"')
            node.config_path.write_text(text)

    @asynccontextmanager
    async def client(self) -> AsyncIterator[kvclient.AsyncClient]:
        """Connect the SDK to a cluster without TLS, so that it bypasses the delay between the nodes."""
        # Clients and peers share a port, so the SDK learns the addresses of the proxies from the nodes.
        direct = dict(zip(self._advertised, self.addresses, strict=True))
        open_channel = async_.open_channel
        with patch.object(async_, "open_channel", lambda target, *more: open_channel(direct[target], *more)):
            async with kvclient.connect(f"kv://{','.join(direct)}") as client:
                yield client

    def _start_with_tls(self, prefix: str) -> None:
        authority = CertificateAuthority.create(self.directory / "certificates")
        for node in self.playground.nodes:
            node.config_path.with_name("tls").symlink_to(authority.issue("node", node.name))
        self._administrator = {DIRECTORY_VARIABLE: str(authority.directory / "admin")}
        self.start_all()
        with patch.dict(os.environ, self._administrator):
            kvctl(self.playground, "role", "set", "bench", "--write", prefix)
            kvctl(self.playground, "user", "set", "bench", "bench")
        self.credentials = authority.issue("user", "bench")

    def wait_for_preferred_leaders(self) -> None:
        """Wait up to `SETTLED_S` until the leaderships have stopped moving."""
        deadline = time.monotonic() + SETTLED_S
        while time.monotonic() < deadline:
            time.sleep(0.5)
            if all(shard.leader == shard.replicas[0] for shard in self._topology().shards):
                return

    def _topology(self) -> cluster_pb2.TopologyResponse:
        alive = next(node for node in self.playground.nodes if node.name != self._killed)
        with self.channel(alive.address) as channel:
            return cluster_pb2_grpc.ClusterStub(channel).Topology(cluster_pb2.TopologyRequest(), timeout=5)

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.playground.nodes]

    @property
    def pids(self) -> list[int]:
        return [node.pid for node in self.playground.nodes if node.pid is not None]

    @property
    def data_directories(self) -> list[Path]:
        return [node.data_path for node in self.playground.nodes]

    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        addresses = {node.name: node.address for node in self.playground.nodes}
        for _ in range(200):
            shards = self._topology().shards
            if all(shard.leader for shard in shards):
                by_shard = [addresses[shard.leader] for shard in shards]
                return {key: by_shard[shard_of(key, len(by_shard))] for key in keys}
            time.sleep(0.1)
        raise SystemExit("a shard of kvnode has no leader after 20 s")

    def terms(self) -> int:
        """Return the sum of the Raft terms of all shards, which grows with every election."""
        return sum(shard.term for shard in self._topology().shards)

    def kill(self, address: str) -> None:
        self._killed = next(node.name for node in self.playground.nodes if node.address == address)
        self.playground.kill(self._killed)

    def restart(self) -> None:
        self.playground.start(self._killed)
        self.playground.wait_caught_up(self._killed, CATCH_UP_S_MAX)
        self.playground.wait_serving()
        self._killed = ""

    def kill_all(self) -> None:
        self.playground.kill_all(self.playground.names)

    def start_all(self) -> None:
        with patch.dict(os.environ, self._administrator):
            self.playground.up(120.0)

    def restore(self, backup: Path) -> None:
        """Restore a backup into the first node of a cluster that has not been started."""
        config = self.playground.nodes[0].config_path
        command = [*self._python, "-m", "kvnode", "restore", backup, "--config", config]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)


class KvnodeKeyspace(Kvnode):
    """A kvnode cluster with default settings that is called through etcd's API."""

    has_etcd_api = True
    paths: ClassVar[Mapping[str, str]] = {PUT_STRONG: "/etcdserverpb.KV/Put"}
    tails: ClassVar[Mapping[str, str]] = {}

    def __init__(self, python: Sequence[str]) -> None:
        super().__init__(python=python, etcd=True)
        try:
            self.playground.create_keyspace(30.0)
        except BaseException:
            self.close()
            raise

    @property
    def addresses(self) -> list[str]:
        return self.playground.etcd_endpoints

    def leaders(self, keys: Iterable[bytes]) -> dict[bytes, str]:
        """Return the same address for every key, because a keyspace lies in one shard."""
        [leader] = super().leaders([prefix_of(KEYSPACE)]).values()
        return dict.fromkeys(
            keys, next(node.etcd_address for node in self.playground.nodes if node.address == leader)
        )


class Etcd(System):
    """A three-node etcd cluster with default settings, apart from a quota of 8 GiB.

    Args:
        program: The path of etcd.
        launcher: The command that starts the program, if any.
        tls: Whether clients use mutual TLS, and the nodes encrypt their traffic to each other.
        round_trip_ms: The delay to add to a round trip between nodes.
    """

    name = "etcd"
    has_etcd_api = True
    paths: ClassVar[Mapping[str, str]] = {
        PUT_STRONG: "/etcdserverpb.KV/Put",
        GET_STRONG: "/etcdserverpb.KV/Range",
        GET_EVENTUAL: "/etcdserverpb.KV/Range",
    }
    tails: ClassVar[Mapping[str, str]] = {GET_EVENTUAL: "3801"}
    """The eventual get is a serializable range, which a node serves from its local state."""

    def __init__(
        self, program: str, *, launcher: Sequence[str] = (), tls: bool = False, round_trip_ms: float = 0
    ) -> None:
        super().__init__(ports=6)
        self._command = [*launcher, program, f"--quota-backend-bytes={8 << 30}"]
        self.version = etcd_version(program)
        self._killed = -1
        self._advertised = self._cleanup.enter_context(delayed(self.peer_addresses, round_trip_ms))
        try:
            if tls:
                authority = CertificateAuthority.create(self.directory / "certificates")
                server = authority.issue("node", "etcd")
                self._command += [
                    "--client-cert-auth",
                    "--peer-auto-tls",
                    f"--trusted-ca-file={server / 'ca.crt'}",
                    f"--cert-file={server / 'tls.crt'}",
                    f"--key-file={server / 'tls.key'}",
                ]
                self.credentials = authority.issue("user", "bench")
            self.start_all()
        except BaseException:
            self.close()
            raise

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        scheme = "https" if self.credentials else "http"
        client = f"{scheme}://{self._address(number)}"
        peer = f"{scheme}://{self._address(number + 3)}"
        peers = ",".join(f"n{at}={scheme}://{address}" for at, address in enumerate(self._advertised))
        command = [
            *self._command,
            "--name",
            f"n{number}",
            "--data-dir",
            f"{self.directory}/n{number}",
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
        command += [
            "--listen-peer-urls",
            peer,
            "--initial-advertise-peer-urls",
            f"{scheme}://{self._advertised[number]}",
        ]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        return process

    def _address(self, number: int) -> str:
        return f"127.0.0.1:{self._port + number}"

    @property
    def addresses(self) -> list[str]:
        return [self._address(number) for number in range(3)]

    @property
    def peer_addresses(self) -> list[str]:
        return [self._address(number + 3) for number in range(3)]

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    @property
    def data_directories(self) -> list[Path]:
        return [self.directory / f"n{number}" for number in range(3)]

    def _leader(self) -> str:
        for _ in range(200):
            for address in self.addresses:
                try:
                    with self.channel(address) as channel:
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

    def terms(self) -> int:
        with self.channel(self._leader()) as channel:
            return int(fields_of(channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", timeout=5))[6])

    def kill(self, address: str) -> None:
        self._killed = self.addresses.index(address)
        self._processes[self._killed].send_signal(signal.SIGKILL)
        self._processes[self._killed].wait()

    def restart(self) -> None:
        self._processes[self._killed] = self._start(self._killed)
        time.sleep(2)

    def kill_all(self) -> None:
        for address in self.addresses:
            self.kill(address)

    def start_all(self) -> None:
        self._processes = [self._start(number) for number in range(3)]
        self._leader()


@cache
def channel_credentials(directory: Path) -> grpc.ChannelCredentials:
    """Read a client's credentials for grpcio."""
    user = Credentials.read(directory)
    return grpc.ssl_channel_credentials(user.ca_certs, user.private_key, user.cert_chain)


def balanced_channel(addresses: Sequence[str], credentials: Path | None = None) -> grpc.aio.Channel:
    """Open a channel with its own connections that uses the nodes in turn, as etcd's Go client does."""
    target = f"ipv4:{','.join(addresses)}"
    options = [("grpc.lb_policy_name", "round_robin"), ("grpc.use_local_subchannel_pool", 1)]
    if credentials is None:
        return grpc.aio.insecure_channel(target, options)
    return grpc.aio.secure_channel(target, channel_credentials(credentials), [*options, TARGET_NAME])


def etcd_program() -> str | None:
    """Return the path of etcd. If it is unavailable, print the reason and return None."""
    try:
        return str(etcd_directory() / "etcd")
    except EtcdUnavailable as error:
        print(f"etcd is not measured: {error}", file=sys.stderr)
        return None


def field(number: int, value: int | bytes) -> bytes:
    """Encode a varint or length-delimited protobuf field."""
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 2) + _varint(len(value)) + value


@cache
def _varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + _varint(value >> 7)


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
