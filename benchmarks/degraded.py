"""Degrade one of three nodes under a steady load, and compare the cluster with its healthy state.

Closed-loop callers send strong puts, strong gets and transactions on two keys, with a timeout of 5 s. They
use the SDK for kvnode, and a grpcio channel that takes the nodes in turn for etcd. The degraded node is a
leader. The 10 s before the fault are compared with the 10 s that begin 15 s after it. Failed calls count
throughout. Each fault gets a new cluster.

Slow disks and delay come from kvnode's fault injection, so etcd is not measured with them. Packet loss and
one-way links need root, iptables and setpriv. Their rules exist only in a network namespace of this process.

Example:
    python -m benchmarks degraded --only disk
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import grpc

import kvclient
from benchmarks.measure import machine, p99_ms, verdict
from benchmarks.systems import KEYS, Etcd, Kvnode, System, balanced_channel, etcd_program, field
from kvapi.v1.fault_pb2 import InjectedFault
from kvctl.remote.faults import FaultClient, disk_fault, link_fault

DEFAULTS = {"callers": 12}
WARM_UP_S = 3.0
WINDOW_S = 10.0
RECOVERY_S = 15.0
TIMEOUT_S = 5.0
VALUE = bytes(64)
IN_NAMESPACE = "KVNODE_BENCH_NAMESPACE"
WITH_OWN_GROUP = ("sh", "-c", 'exec setpriv --regid $$ --clear-groups "$@"', "sh")
"""Starts a program whose group id is its process id, so that iptables can match its packets."""

Fault = Callable[[System, int], AbstractContextManager[None]]
"""Degrades the node with the given index for the duration of a block."""
Operation = Callable[[bytes], Awaitable[object]]


@contextmanager
def injected(fault: InjectedFault, system: System, node: int) -> Iterator[None]:
    """Use kvnode's fault injection."""
    with FaultClient() as faults:
        faults.inject(system.addresses[node], fault, for_s=RECOVERY_S + WINDOW_S + TIMEOUT_S)
    yield


@contextmanager
def mostly_stopped(system: System, node: int) -> Iterator[None]:
    """Stop the process for 90 of every 100 ms, as a CPU quota does."""
    pid = system.pids[node]
    is_over = threading.Event()

    def throttle() -> None:
        while not is_over.wait(0.01):
            os.kill(pid, signal.SIGSTOP)
            time.sleep(0.09)
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@contextmanager
def dropping(*matches: str) -> Iterator[None]:
    """Drop the packets that match one of these iptables expressions.

    A packet is marked when it is sent and dropped when it arrives, so its sender gets no error.
    """
    rules = [*(f"OUTPUT {match} -j MARK --set-mark 1" for match in matches), "INPUT -m mark --mark 1 -j DROP"]
    try:
        for rule in rules:
            subprocess.run(["iptables", "-A", *rule.split()], check=True)
        yield
    finally:
        subprocess.run(["iptables", "-F"], check=True)


def _ports(addresses: Sequence[str]) -> str:
    return ",".join(address.rpartition(":")[2] for address in addresses)


def packet_loss(system: System, node: int) -> AbstractContextManager[None]:
    """Drop 5 % of the packets that the node sends, and of those that are sent to its ports."""
    share = "-m statistic --mode random --probability 0.05"
    ports = _ports([system.addresses[node], system.peer_addresses[node]])
    return dropping(
        f"-m owner --gid-owner {system.pids[node]} {share}", f"-p tcp -m multiport --dports {ports} {share}"
    )


def cannot_call(system: System, node: int) -> AbstractContextManager[None]:
    """Cut the connections that the node opens. Those that others open to it keep working."""
    ports = _ports(system.peer_addresses)
    return dropping(f"-m owner --gid-owner {system.pids[node]} -p tcp -m multiport --dports {ports}")


def cannot_be_called(system: System, node: int) -> AbstractContextManager[None]:
    """Cut the connections that clients and peers open to the node."""
    ports = _ports([system.addresses[node], system.peer_addresses[node]])
    return dropping(f"-p tcp -m multiport --dports {ports}")


INJECTED: dict[str, Fault] = {
    **{f"disk slowed by {ms} ms": partial(injected, disk_fault(delay_ms=ms)) for ms in (20, 100, 300)},
    "200 ms of delay each way": partial(injected, link_fault(delay_ms=200)),
}
FILTERED: dict[str, Fault] = {
    "5 % packet loss": packet_loss,
    "one-way link: cannot call": cannot_call,
    "one-way link: cannot be called": cannot_be_called,
}
FAULTS = {**INJECTED, "stopped for 90 of 100 ms": mostly_stopped, **FILTERED}


class Result(NamedTuple):
    """The latencies in seconds of the successful calls of both windows, and all errors."""

    healthy: list[float]
    degraded: list[float]
    errors: list[Exception]

    @property
    def throughput_ratio(self) -> float:
        return len(self.degraded) / len(self.healthy)

    @property
    def p99_ratio(self) -> float:
        return p99_ms(self.degraded or [TIMEOUT_S]) / p99_ms(self.healthy)

    def __str__(self) -> str:
        return (
            f"{len(self.errors):7}{len(self.healthy) / WINDOW_S:11,.0f}{self.throughput_ratio:10.0%}"
            f"{p99_ms(self.healthy):16.1f}{p99_ms(self.degraded or [TIMEOUT_S]):13.1f}"
        )


async def operations(system: System, stack: AsyncExitStack) -> list[Operation]:
    """Connect a client, and return its put, get and transaction."""
    if isinstance(system, Kvnode):
        kv = await stack.enter_async_context(kvclient.connect(system.playground.uri))
        return [
            lambda key: kv.put(key, VALUE),
            kv.get,
            lambda key: (
                kv.txn().then(kvclient.Put(key + b"a", VALUE), kvclient.Put(key + b"b", VALUE)).commit()
            ),
        ]
    assert isinstance(system, Etcd)
    channel = await stack.enter_async_context(balanced_channel(system.addresses))
    put, get, txn = (
        partial(channel.unary_unary(f"/etcdserverpb.KV/{name}"), timeout=TIMEOUT_S)
        for name in ("Put", "Range", "Txn")
    )

    def pair(key: bytes) -> bytes:
        return field(1, key) + field(2, VALUE)

    return [
        lambda key: put(pair(key)),
        lambda key: get(field(1, key)),
        lambda key: txn(b"".join(field(2, field(2, pair(key + end))) for end in (b"a", b"b"))),
    ]


async def measure(system: System, fault: Fault, callers: int) -> Result:
    """Run the load before and during a fault of the node that leads the first key."""
    node = system.addresses.index(system.leaders(KEYS[:1])[KEYS[0]])
    result = Result([], [], [])
    latencies: list[float] = []
    is_over = False

    async def call(mix: Sequence[Operation], keys: Sequence[bytes]) -> None:
        for operation in itertools.cycle(mix):
            if is_over:
                return
            began = time.monotonic()
            try:
                await operation(random.choice(keys))
            except (kvclient.KvError, grpc.RpcError) as error:
                result.errors.append(error)
            else:
                latencies.append(time.monotonic() - began)

    async def record(into: list[float], after_s: float) -> None:
        await asyncio.sleep(after_s)
        latencies.clear()
        await asyncio.sleep(WINDOW_S)
        into += latencies

    async with AsyncExitStack() as stack:
        mix = await operations(system, stack)
        gc.freeze()
        load = asyncio.gather(*(call(mix, KEYS[number::callers]) for number in range(callers)))
        await record(result.healthy, WARM_UP_S)
        with fault(system, node):
            await record(result.degraded, RECOVERY_S)
            is_over = True
            await load
    return result


def enter_namespace() -> bool:
    """Restart this program in a network namespace of its own. Return False if that is not possible."""
    if IN_NAMESPACE in os.environ:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return True
    programs = ("unshare", "ip", "iptables", "setpriv")
    if not all(map(shutil.which, programs)) or subprocess.run(["unshare", "--net", "true"]).returncode:
        return False
    os.execvpe("unshare", ["unshare", "--net", *sys.orig_argv], os.environ | {IN_NAMESPACE: "1"})


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", help="measure only the faults whose name contains this text")
    parser.add_argument("--no-etcd", action="store_true", help="measure only kvnode")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    etcd = None if options.no_etcd else etcd_program()
    is_isolated = enter_namespace()
    launcher = WITH_OWN_GROUP if is_isolated else ()
    print(machine())
    print(f"{'':39}{'failed':>7}{'healthy /s':>11}{'degraded':>10}{'healthy p99 ms':>16}{'degraded p99':>13}")
    claims = {}
    for name, fault in FAULTS.items():
        if options.only not in name:
            continue
        if name in FILTERED and not is_isolated:
            print(f"{name:32}not measured: it needs root, iptables and setpriv")
            continue
        with Kvnode([*launcher, *options.python], settings={"faults.enabled": name in INJECTED}) as kvnode:
            result = asyncio.run(measure(kvnode, fault, options.callers))
        print(f"{name:32}kvnode {result}", *result.errors[:1], flush=True)
        claims[f"{name}: no failed call, 80 % of the throughput, at most twice the p99"] = (
            not result.errors and result.throughput_ratio >= 0.8 and result.p99_ratio <= 2
        )
        if etcd and name not in INJECTED:
            with Etcd(etcd, launcher=launcher) as other:
                print(f"{'':32}etcd   {asyncio.run(measure(other, fault, options.callers))}", flush=True)
    return verdict(claims)
