"""The demo's bank workload: cross-shard transfers between accounts, and an auditor that checks the total.

Each teller task is the only writer of one pair of accounts, and each transfer is a compare-and-set of both. A
comparison can therefore fail only if a transfer was applied twice or an acknowledged transfer was lost. A
wrong total means that a transfer was not atomic.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from typing import NamedTuple

from kvclient import AsyncClient, Get, Key, KvError, OutcomeUnknown, Put, TxnResult
from kvcommon.hashing import shard_of
from kvctl.demo.load import BUSY_TAG

TELLERS = 4
OPENING_BALANCE = 1_000
"""The opening balance of each account."""
TOTAL = 2 * TELLERS * OPENING_BALANCE
TELLER_PAUSE_S = 1.0
AUDITOR_PAUSE_S = 0.5
"""The pauses keep this workload small compared with the main load."""
RETRY_PAUSE_S = 0.1
BURST_WAIT_S_MAX = 5.0
"""The time that a burst waits for earlier transfers to complete."""
BURSTS_MAX = 20
"""The number of bursts to try at most in order to catch a transfer in flight."""
SUCCESS = "success"


class Transfer(NamedTuple):
    """A completed transfer, with its start and end on the monotonic clock."""

    began: float
    ended: float
    outcome: str
    """SUCCESS, or the reason of the failure that the client saw."""

    @property
    def seconds(self) -> float:
        """The duration of the transfer."""
        return self.ended - self.began


class Pair:
    """Two accounts on different shards, with their last acknowledged balances and revisions."""

    def __init__(self, client: AsyncClient, keys: tuple[str, str]) -> None:
        self.keys = keys
        self.balances = [OPENING_BALANCE, OPENING_BALANCE]
        self.revisions = [0, 0]
        self._client = client

    async def transfer(self, amount: int) -> str:
        """Move `amount` from the first account to the second. Return SUCCESS or the reason of the failure.

        Raises:
            KvError: The transaction was rejected and had no effect.
        """
        balances = [self.balances[0] - amount, self.balances[1] + amount]
        compares = [
            Key(key).revision == revision for key, revision in zip(self.keys, self.revisions, strict=True)
        ]
        puts = [Put(key, str(balance)) for key, balance in zip(self.keys, balances, strict=True)]
        try:
            result = await self._client.txn().if_(*compares).then(*puts).commit()
        except OutcomeUnknown as error:
            return error.reason
        if not result.succeeded:
            return "COMPARE_FAILED"
        self.balances = balances
        self.revisions = revisions_of(result)
        return SUCCESS


class Transfers:
    """Runs the tellers and the auditor, and records their results."""

    def __init__(self, client: AsyncClient) -> None:
        self.completed: list[Transfer] = []
        self.rejections: Counter[str] = Counter()
        """The number of rejected attempts, by reason. Rejected transfers are retried."""
        self.audits = 0
        self.wrong_sums = list[int]()
        self.pairs: list[Pair] = []
        self._client = client
        self._stop = asyncio.Event()
        self._may_begin = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        self._may_begin.set()
        self._in_flight = 0

    async def open(self, shards: int) -> None:
        """Create the accounts in one transaction.

        Once the cluster has `shards` shards, exactly one account of each pair is on the busy shard.
        """
        busy = shard_of(BUSY_TAG.encode(), shards)
        number = 0
        while len(self.pairs) < TELLERS:
            number += 1
            if shard_of(f"account/{number}".encode(), shards) != busy:
                self.pairs.append(Pair(self._client, (f"account/{BUSY_TAG}/{number}", f"account/{number}")))
        puts = [Put(key, str(OPENING_BALANCE)) for pair in self.pairs for key in pair.keys]
        revisions = revisions_of(await self._client.txn().then(*puts).commit())
        for position, pair in enumerate(self.pairs):
            pair.revisions = revisions[2 * position : 2 * position + 2]

    async def run(self) -> None:
        """Run the tellers and the auditor until `stop` is called."""
        await asyncio.gather(self._audit(), *map(self._run_teller, self.pairs))

    def stop(self) -> None:
        """Make the tellers and the auditor exit after their current transaction."""
        self._stop.set()
        self._may_begin.set()

    async def burst(self) -> None:
        """Start a transfer on all tellers at once, and return while at least one is in flight.

        On a busy machine, all transfers may complete before this task wakes up. It then starts another burst.
        """
        for _ in range(BURSTS_MAX):
            self._may_begin.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._idle.wait(), BURST_WAIT_S_MAX)
            usual_s = min((transfer.seconds for transfer in self.completed[-TELLERS:]), default=0.0)
            await asyncio.sleep(TELLER_PAUSE_S)
            self._may_begin.set()
            await asyncio.sleep(usual_s / 3)
            if self._in_flight:
                return

    async def balanced(self) -> bool:
        """Return True if the stored balances match the acknowledged transfers."""
        return await self._read() == [balance for pair in self.pairs for balance in pair.balances]

    async def _run_teller(self, pair: Pair) -> None:
        while not self._stop.is_set():
            await self._may_begin.wait()
            began = time.monotonic()
            self._in_flight += 1
            self._idle.clear()
            reported = await self._transfer_with_retries(pair)
            self._in_flight -= 1
            if not self._in_flight:
                self._idle.set()
            if reported:
                self.completed.append(Transfer(began, time.monotonic(), reported))
            await asyncio.sleep(TELLER_PAUSE_S)

    async def _transfer_with_retries(self, pair: Pair) -> str:
        """Retry a transfer while it is rejected. Return its outcome, or "" if the workload stopped first."""
        while True:
            try:
                return await pair.transfer(1 + len(self.completed) % 9)
            except KvError as error:
                self.rejections[error.reason] += 1
                if self._stop.is_set():
                    return ""
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _audit(self) -> None:
        while not self._stop.is_set():
            with contextlib.suppress(KvError):  # A failed read says nothing about the total.
                total = sum(await self._read())
                self.audits += 1
                if total != TOTAL:
                    self.wrong_sums.append(total)
            await asyncio.sleep(AUDITOR_PAUSE_S)

    async def _read(self) -> list[int]:
        """Read all balances in one read-only transaction."""
        gets = [Get(key) for pair in self.pairs for key in pair.keys]
        result = await self._client.txn().then(*gets).commit()
        return [int(value.text) for value in result.results]


def revisions_of(result: TxnResult) -> list[int]:
    """Return the revisions written by a transaction that consists only of puts."""
    return [put.revision for put in result.results]
