"""Measure the cost of mutual TLS and permissions, and the effect of a handshake storm on other clients.

A plaintext cluster and a TLS cluster are loaded in alternating rounds. Callers send gRPC calls through kvwire
to each key's leader, as a user with write access to one prefix. They share the cores with the nodes, so the
nodes' CPU time per operation is reported too.

Example:
    python -m benchmarks security --rounds 21
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import resource
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, suppress
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any

import uvloop

import kvclient
from benchmarks.measure import machine, p99_ms, steady_puts, summary, tail_within, usage, verdict
from benchmarks.systems import KEYS, SETTLED_S, Kvnode
from kvapi.v1 import kv_pb2
from kvclient._backend.channels import OPTIONS
from kvcommon.credentials import NO_CREDENTIALS, Credentials
from kvcommon.transport import async_channel
from kvctl.playground.cluster import Playground

DEFAULTS = {"rounds": 21}
CALLERS = 32
BURST_S = 0.7
STORM = 2_000
STORM_S = 300.0
RATE = 300


async def burst(playground: Playground, credentials: Credentials, method: str) -> tuple[float, float]:
    """Run a short closed loop. Return the operations per second and the nodes' CPU microseconds for each."""
    async with AsyncExitStack() as stack:
        kv = await stack.enter_async_context(kvclient.connect(playground.uri, credentials=credentials))
        channels = {
            address: await stack.enter_async_context(async_channel("kvwire", address, (), credentials))
            for address in playground.endpoints
        }
        calls = [
            channels[(await kv.locate(key)).leader].unary_unary(f"/kvapi.v1.KV/{method}")
            for key in KEYS[:CALLERS]
        ]
        # Connect first, because handshakes are measured separately.
        await asyncio.gather(*(channel.channel_ready() for channel in channels.values()))
        count = 0
        before = usage(playground)
        until = time.monotonic() + BURST_S

        async def caller(number: int) -> None:
            nonlocal count
            request = kv_pb2.PutRequest(
                key=KEYS[number], value=bytes(64 * (method == "Put"))
            ).SerializeToString()
            while time.monotonic() < until:
                await calls[number](request)
                count += 1

        await asyncio.gather(*map(caller, range(CALLERS)))
        return count / BURST_S, sum(usage(playground).cores_since(before).values()) * BURST_S / count * 1e6


def lower_priority() -> None:
    """Give this process only idle CPU time, because it simulates clients on other hosts.

    Linux divides CPU time between sessions first (autogroup), so the process also needs its own session.
    """
    os.setsid()
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text("19")
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    gc.disable()


def compute(seconds: float) -> None:
    """Burn CPU like the storm's clients, without connecting to any node."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


def storm(
    address: str, credentials: Credentials, clients: int, options: Sequence[tuple[str, Any]]
) -> tuple[int, float]:
    """Connect `clients` clients at once, each making one call. Return how many succeeded and the seconds."""

    async def connect_all() -> tuple[int, float]:
        channels = [async_channel("kvwire", address, options, credentials) for _ in range(clients)]
        began = time.monotonic()
        calls = (
            channel.unary_unary("/kvapi.v1.Access/WhoAmI")(b"", wait_for_ready=True, timeout=STORM_S)
            for channel in channels
        )
        results = await asyncio.gather(*calls, return_exceptions=True)
        served = sum(isinstance(result, bytes) for result in results)
        seconds = time.monotonic() - began
        await asyncio.gather(*(channel.close() for channel in channels))
        return served, seconds

    return uvloop.run(connect_all())


async def measure(plain: Playground, secure: Playground, user: Credentials, rounds: int) -> dict[str, bool]:
    """Print the results, and return whether each bound holds."""
    claims = {}
    for method in ("Put", "Get"):
        pairs = [
            (await burst(plain, NO_CREDENTIALS, method), await burst(secure, user, method))
            for _ in range(rounds)
        ]
        for name, side in zip(("plaintext", "TLS"), zip(*pairs, strict=True), strict=True):
            rates, cpu_us = zip(*side, strict=True)
            print(f"strong {method}, {name}: {median(rates):,.0f}/s, {median(cpu_us):.0f} µs")
        ratios = [ours[0] / theirs[0] for theirs, ours in pairs]
        print(summary("  TLS / plaintext", ratios, ""), flush=True)
        claims[f"{method} with TLS has {median(ratios):.0%} of the throughput, at least 85 %"] = (
            median(ratios) >= 0.85
        )
    plain.down()
    return claims | await storms(secure, user)


async def storms(secure: Playground, user: Credentials) -> dict[str, bool]:
    """Measure put latency during handshake storms.

    The storm's clients use a core of this machine, so the baseline runs a process that burns as much CPU.
    """
    claims = {}
    async with kvclient.connect(secure.uri, credentials=user) as kv:
        with ProcessPoolExecutor(1, get_context("spawn"), lower_priority) as pool:
            in_background = partial(asyncio.get_running_loop().run_in_executor, pool)
            await in_background(storm, secure.endpoints[0], user, 1, ())
            for name, options in (("gRPC's", ()), ("the SDK's", OPTIONS)):
                await asyncio.sleep(SETTLED_S)
                alone = await steady_puts(kv, asyncio.ensure_future(asyncio.sleep(15)), RATE)
                print(f"without other load, the p99 of puts is {p99_ms(alone):.1f} ms")
                quiet = await steady_puts(kv, in_background(compute, 20), RATE)
                during_storm = await steady_puts(
                    kv, storm_result := in_background(storm, secure.endpoints[0], user, STORM, options), RATE
                )
                await asyncio.sleep(SETTLED_S)
                # Measure the baseline before and after, because the machine's speed drifts.
                quiet += await steady_puts(kv, in_background(compute, 20), RATE)
                served, seconds = storm_result.result()
                claims[
                    f"{served:,} of {STORM:,} clients with {name} timeouts connected within {seconds:.0f} s"
                ] = served == STORM
                claims |= tail_within(
                    f"during the storm with {name} timeouts", during_storm[: int(seconds * RATE)], 2, quiet
                )
    return claims


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print(machine())
    with Kvnode(options.python) as plain, Kvnode(options.python, tls_prefix="bench/") as secure:
        time.sleep(SETTLED_S)
        user = Credentials.read(secure.credentials)
        return verdict(uvloop.run(measure(plain.playground, secure.playground, user, options.rounds)))
