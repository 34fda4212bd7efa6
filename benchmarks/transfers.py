"""Compare transfers between accounts through `run_in_transaction` with the same loop on etcd.

A transfer reads two random accounts one after the other, and writes both if neither has changed. Otherwise it
starts again. For etcd, the loop compares `mod_revision` and retries at once, as etcd's own STM package does.
It calls etcd's leader with generated protobuf messages over the SDK's transport.

The systems alternate in each round. With a delay, the nodes of both call each other through the same proxy,
whose CPU time competes with theirs. The client never uses the proxy. The table shows the median over the
rounds, and their minimum and maximum. The ratio is taken within each round. Latencies include the retries.
The exit code is 1 if a transfer has failed or the total balance has changed.

Example:
    python -m benchmarks transfers --rounds 3 --seconds 10
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import statistics
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple

import grpc

from benchmarks.measure import machine, p99_ms, verdict
from benchmarks.systems import Etcd, Kvnode, etcd_program
from kvapi.v1 import etcd_pb2
from kvclient import AsyncClient, AsyncOptimisticTransaction, KvError
from kvcommon.transport import TRANSPORT_DEFAULT, async_channel
from tools.etcd import etcd_version

DEFAULTS = {"rounds": 3, "seconds": 10.0, "callers": 32}
ACCOUNTS = (10, 10_000)
ROUND_TRIPS_MS = (0, 2)
BALANCE = 1_000
FILL_KEYS_MAX = 100
"""The number of accounts that are created together. An etcd transaction has at most 128 operations."""
WARM_UP_S = 0.5
TIMEOUT_S = 60.0


class KvnodeBank:
    """Accounts in kvnode."""

    name = "kvnode"

    def __init__(self, kv: AsyncClient) -> None:
        self._kv = kv

    async def create(self, keys: Sequence[bytes]) -> None:
        await asyncio.gather(*(self._kv.put(key, b"%d" % BALANCE, timeout=TIMEOUT_S) for key in keys))

    async def transfer(self, source: bytes, target: bytes) -> int:
        """Move one unit, and return the number of retries."""
        attempts = 0

        async def move(transaction: AsyncOptimisticTransaction) -> None:
            nonlocal attempts
            attempts += 1
            for key, change in ((source, -1), (target, 1)):
                account = await transaction.get(key)
                assert account is not None
                transaction.put(key, b"%d" % (int(account.value) + change))

        await self._kv.run_in_transaction(move, timeout=TIMEOUT_S)
        return attempts - 1

    async def total(self, prefix: bytes) -> int:
        """Return the sum of the balances under `prefix`."""
        return sum([int(item.value) async for item in self._kv.range(prefix=prefix, timeout=TIMEOUT_S)])


class EtcdBank:
    """Accounts in etcd."""

    name = "etcd"

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._range = channel.unary_unary(
            "/etcdserverpb.KV/Range",
            etcd_pb2.EtcdRangeRequest.SerializeToString,
            etcd_pb2.EtcdRangeResponse.FromString,
        )
        self._txn = channel.unary_unary(
            "/etcdserverpb.KV/Txn",
            etcd_pb2.EtcdTxnRequest.SerializeToString,
            etcd_pb2.EtcdTxnResponse.FromString,
        )

    async def create(self, keys: Sequence[bytes]) -> None:
        request = etcd_pb2.EtcdTxnRequest()
        for key in keys:
            request.success.add(request_put=etcd_pb2.EtcdPutRequest(key=key, value=b"%d" % BALANCE))
        await self._txn(request, timeout=TIMEOUT_S)

    async def transfer(self, source: bytes, target: bytes) -> int:
        """Move one unit, and return the number of retries."""
        retries = 0
        while True:
            request = etcd_pb2.EtcdTxnRequest()
            for key, change in ((source, -1), (target, 1)):
                [account] = (await self._range(etcd_pb2.EtcdRangeRequest(key=key), timeout=TIMEOUT_S)).kvs
                request.compare.add(key=key, target="MOD", result="EQUAL", mod_revision=account.mod_revision)
                value = b"%d" % (int(account.value) + change)
                request.success.add(request_put=etcd_pb2.EtcdPutRequest(key=key, value=value))
            if (await self._txn(request, timeout=TIMEOUT_S)).succeeded:
                return retries
            retries += 1

    async def total(self, prefix: bytes) -> int:
        """Return the sum of the balances under `prefix`."""
        request = etcd_pb2.EtcdRangeRequest(key=prefix, range_end=prefix + b"\xff")
        return sum(int(account.value) for account in (await self._range(request, timeout=TIMEOUT_S)).kvs)


Bank = KvnodeBank | EtcdBank


class Round(NamedTuple):
    """The results of one system in one round."""

    per_second: float
    p99_ms: float
    retries_per_transfer: float
    failed: int


async def _measure_round(bank: Bank, keys: Sequence[bytes], callers: int, seconds: float, seed: int) -> Round:
    """Run a closed loop of transfers.

    The rate counts the transfers that end within the measured time. The latencies and retries also include
    those that are still running at its end, which tend to be the slowest.
    """
    rng = random.Random(seed)
    latencies: list[float] = []
    completed = 0
    retries = 0
    failed = 0
    begins = time.monotonic() + WARM_UP_S
    ends = begins + seconds

    async def call() -> None:
        nonlocal completed, retries, failed
        while (sent := time.monotonic()) < ends:
            try:
                retried = await bank.transfer(*rng.sample(keys, 2))
            except KvError, grpc.RpcError:
                failed += 1
                continue
            if (done := time.monotonic()) >= begins:
                latencies.append(done - sent)
                retries += retried
                completed += done < ends

    await asyncio.gather(*(call() for _ in range(callers)))
    if not latencies:
        sys.exit(f"{bank.name} completed no transfer, and {failed} failed.")
    return Round(completed / seconds, p99_ms(latencies), retries / len(latencies), failed)


def _spread(values: Sequence[float], style: str) -> str:
    return f"{statistics.median(values):{style}} ({min(values):{style}}–{max(values):{style}})"


def _print_row(*cells: object) -> None:
    print("{:>8}{:>10}  {:6} {:>22} {:>27} {:>21}".format(*cells).rstrip(), flush=True)


async def _compare(
    banks: Sequence[Bank], accounts: int, round_trip_ms: int, options: argparse.Namespace
) -> dict[str, bool]:
    """Print a row for each system and one for their ratio, and return the results of the checks."""
    prefix = b"bank-%d/" % accounts
    keys = [b"%s%05d" % (prefix, number) for number in range(accounts)]
    for bank, at in itertools.product(banks, range(0, accounts, FILL_KEYS_MAX)):
        await bank.create(keys[at : at + FILL_KEYS_MAX])
    results: dict[Bank, list[Round]] = {bank: [] for bank in banks}
    for seed, bank in itertools.product(range(options.rounds), banks):
        results[bank].append(await _measure_round(bank, keys, options.callers, options.seconds, seed))
    checks = {}
    case = (f"{accounts:,}", f"{round_trip_ms} ms")
    for bank, rounds in results.items():
        rates, tails, retries, failed = zip(*rounds, strict=True)
        _print_row(*case, bank.name, _spread(rates, ",.0f"), _spread(tails, ",.1f"), _spread(retries, ".2f"))
        change = await bank.total(prefix) - accounts * BALANCE
        claim = f"{bank.name}, {case[0]} accounts, {case[1]}: {sum(failed)} failed, total changed by {change}"
        checks[claim] = not any(failed) and change == 0
    ratios = [ours.per_second / theirs.per_second for ours, theirs in zip(*results.values(), strict=True)]
    _print_row(*case, "ratio", "×" + _spread(ratios, ".2f"), "", "")
    return checks


async def _measure(
    kvnode: Kvnode, etcd: Etcd, round_trip_ms: int, options: argparse.Namespace
) -> dict[str, bool]:
    checks: dict[str, bool] = {}
    [leader] = etcd.leaders([b""]).values()
    async with kvnode.client() as kv, async_channel(TRANSPORT_DEFAULT, leader) as channel:
        for accounts in ACCOUNTS:
            checks |= await _compare((KvnodeBank(kv), EtcdBank(channel)), accounts, round_trip_ms, options)
    return checks


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    program = etcd_program() or sys.exit("This benchmark needs etcd.")
    print(f"{machine()}; etcd {etcd_version(program)}; {options.callers} callers")
    _print_row("accounts", "delay", "system", "transfers/s", "p99 ms", "retries per transfer")
    checks: dict[str, bool] = {}
    for round_trip_ms in ROUND_TRIPS_MS:
        with (
            Etcd(program, round_trip_ms=round_trip_ms) as etcd,
            Kvnode(options.python, round_trip_ms=round_trip_ms) as kvnode,
        ):
            checks |= asyncio.run(_measure(kvnode, etcd, round_trip_ms, options))
    return verdict(checks)
