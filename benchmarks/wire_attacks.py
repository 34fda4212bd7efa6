"""Measure the latency of a well-behaved client while another connection floods the kvwire server.

The server, the client and the attacker are processes on uvloop. The floods are those of
`tests/wire/test_attacks_*.py`, which bound the work per event loop iteration without measuring time. Run this
on an idle machine. The exit code is 1 if a flood raises the median or the 99th percentile to more than twice
its baseline and by more than 12 ms.

Example:
    python -m benchmarks.wire_attacks [--seconds 1] [--only TEXT]
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import uvloop

import kvwire
from tests.wire.abuse import HOST, SETTLED, ConnectionClosed, Methods, connect_attacker
from tests.wire.pairs import path
from tests.wire.test_attacks_floods import ABUSIVE_FLOODS, LEGAL_FLOODS
from tests.wire.test_attacks_headers import COSTLY, preface_of

FLOODS = ABUSIVE_FLOODS | LEGAL_FLOODS | COSTLY
FACTOR_MAX = 2.0
INCREASE_MS_MAX = 12.0
"""Three time slices of the kernel's scheduler, because three processes may share two cores."""
CALLERS = 4
PAUSE_S = 0.001
RECONNECT_S = 0.02

Report = Callable[[Any], None]


async def serve(report: Report) -> None:
    """Report the port of a new server, and serve until the process is killed."""
    logging.disable(logging.WARNING)
    server = Methods().server()
    port = server.add_insecure_port(f"{HOST}:0")
    await server.start()
    report(port)
    await server.wait_for_termination()


async def attack(report: Report, port: int, name: str) -> None:
    """Send a flood until the process is killed, and reconnect whenever the server closes the connection."""
    report(None)
    while True:
        with contextlib.suppress(OSError, ConnectionClosed):
            async with connect_attacker(port, preface_of(name) if name in COSTLY else SETTLED) as attacker:
                for part in FLOODS[name]():
                    await attacker.send(part)
                await attacker.end()
        await asyncio.sleep(RECONNECT_S)


@contextlib.contextmanager
def started(role: Callable[..., Coroutine[Any, Any, None]], *arguments: Any) -> Iterator[Any]:
    """Run `role` in a child process for the duration of a block, and yield what it reports."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=lambda: uvloop.run(role(sender.send, *arguments)))
    process.start()
    sender.close()
    try:
        yield receiver.recv()
    finally:
        process.kill()
        process.join()


async def measure(port: int, seconds: float) -> tuple[float, float]:
    """Return the median and the 99th percentile of the client's latency in milliseconds."""
    latencies_ms = []

    async def call_repeatedly() -> None:
        while (began := time.perf_counter()) < until:
            await echo(b"sixteen bytes of", timeout=10.0)
            latencies_ms.append(1e3 * (time.perf_counter() - began))
            await asyncio.sleep(PAUSE_S)

    async with kvwire.insecure_channel(f"{HOST}:{port}") as channel:
        echo = channel.unary_unary(path("Echo"))
        await echo(b"connect")
        until = time.perf_counter() + seconds
        await asyncio.gather(*(call_repeatedly() for _ in range(CALLERS)))
    percentiles = statistics.quantiles(latencies_ms, n=100, method="inclusive")
    return percentiles[49], percentiles[98]


def main() -> int:
    """Print one line for each flood, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of each measurement")
    parser.add_argument("--only", default="", help="run only the floods whose name contains this text")
    options = parser.parse_args()
    exit_code = 0
    with started(serve) as port:
        quiet = uvloop.run(measure(port, options.seconds))
        print(f"{'flood':44}  p50 ms  p99 ms\n{'none':44}{quiet[0]:8.1f}{quiet[1]:8.1f}")
        for name in (name for name in FLOODS if options.only in name):
            with started(attack, port, name):
                attacked = uvloop.run(measure(port, options.seconds))
            holds = all(
                new <= max(FACTOR_MAX * old, old + INCREASE_MS_MAX)
                for old, new in zip(quiet, attacked, strict=True)
            )
            print(
                f"{name:44}{attacked[0]:8.1f}{attacked[1]:8.1f}{'' if holds else '  above the bound'}",
                flush=True,
            )
            exit_code |= not holds
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
