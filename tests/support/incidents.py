"""Causes incidents in a running cluster. Each context manager ends its incident when the block ends."""

from __future__ import annotations

import itertools
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import kvclient
from kvapi.v1.fault_pb2 import InjectedFault
from kvcommon.credentials import DIRECTORY_VARIABLE
from kvctl.playground.cluster import Playground
from kvctl.remote.faults import FaultClient
from tests.support import harness

HOT_KEY = "stock/bestseller"
FAULT_S_MAX = 600
_FLOOD = """
import asyncio, itertools, sys, kvclient

async def write(kv, caller):
    for number in itertools.count():
        try:
            await kv.put_many({f"import/{caller}/{number % 10}/{at}": "x" * 100 for at in range(50)})
        except kvclient.KvError:
            pass

async def main():
    async with kvclient.connect(sys.argv[1]) as kv, asyncio.timeout(600):
        await asyncio.gather(*(write(kv, caller) for caller in range(20)))

asyncio.run(main())
"""


@contextmanager
def repeating(step: Callable[[threading.Event], object], threads: int = 1) -> Iterator[None]:
    """Call `step` again and again in threads. Its argument is set when the block ends."""
    is_over = threading.Event()

    def work() -> None:
        while not is_over.is_set():
            with suppress(kvclient.KvError):
                step(is_over)

    workers = [threading.Thread(target=work) for _ in range(threads)]
    for worker in workers:
        worker.start()
    try:
        yield
    finally:
        is_over.set()
        for worker in workers:
            worker.join()


@contextmanager
def ordinary_load(cluster: Playground) -> Iterator[None]:
    """Make about a hundred puts and gets a second."""
    numbers = itertools.count()
    with harness.connect_sync(cluster) as client:

        def step(is_over: threading.Event) -> None:
            key = f"order/{next(numbers) % 100}"
            client.put(key, "paid")
            client.get(key)
            is_over.wait(0.07)

        with repeating(step, 4):
            yield


@contextmanager
def injected(cluster: Playground, fault: InjectedFault, *names: str) -> Iterator[None]:
    """Inject a fault into some nodes."""
    with FaultClient() as faults:
        try:
            for name in names:
                faults.inject(cluster.node(name).address, fault, FAULT_S_MAX)
            yield
        finally:
            for name in names:
                faults.heal(cluster.node(name).address)


@contextmanager
def short_of_cpu(cluster: Playground, *names: str) -> Iterator[None]:
    """Stop some nodes for three quarters of the time, as a CPU quota would. A real one needs privileges."""
    pids = [cluster.node(name).pid for name in names]

    def step(is_over: threading.Event) -> None:
        for number, seconds in ((signal.SIGSTOP, 0.15), (signal.SIGCONT, 0.05)):
            for pid in filter(None, pids):
                os.kill(pid, number)
            is_over.wait(seconds)

    with repeating(step):
        yield


@contextmanager
def contended_key(cluster: Playground) -> Iterator[None]:
    """Let several transactions read and write `HOT_KEY` at once."""

    def sell(txn: kvclient.OptimisticTransaction) -> None:
        item = txn.get(HOT_KEY)
        txn.put(HOT_KEY, str(int(item.text if item else 0) + 1))

    with harness.connect_sync(cluster) as client, repeating(lambda _: client.run_in_transaction(sell), 12):
        yield


@contextmanager
def flood(cluster: Playground, credentials: Path) -> Iterator[None]:
    """Let the user with these credentials write as fast as one process can."""
    variable = f"{DIRECTORY_VARIABLE}={credentials}"
    with harness.running("env", variable, sys.executable, "-c", _FLOOD, harness.uri(cluster)):
        yield
