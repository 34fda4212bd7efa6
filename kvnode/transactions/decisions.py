"""What the anchor's leader keeps in memory about the decisions of its transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvnode.codec.messages import Command, ForgetCommand, TransactionId
from kvnode.runtime.driver import Driver
from kvnode.runtime.waiters import resolve
from kvnode.types import Hlc, Seconds, Shard, Txn

FORGET_AFTER: Final[Seconds] = 0.1
"""The time for which finished transactions wait for another decision's entry before they get their own."""


class Decisions:
    """The decisions that are being committed, and those that may be forgotten."""

    def __init__(self, driver: Driver, clock: Callable[[], Hlc]) -> None:
        self._driver = driver
        self._clock = clock
        self._committing: dict[Txn, asyncio.Future[None] | None] = {}
        self._forgettable: dict[Shard, list[TransactionId]] = {}
        self._since: dict[Shard, Seconds] = {}
        """For each shard with a running timer, when its oldest forgettable decision was added."""
        self.is_stopped = False

    def begin(self, txn: Txn) -> None:
        """Record that this node has asked the anchor to log the decision of a transaction."""
        self._committing[txn] = None

    def end(self, txn: Txn) -> None:
        """Record that the attempt to commit the decision is over."""
        resolve(self._committing.pop(txn), None)

    def until_ended(self, txn: Txn) -> asyncio.Future[None] | None:
        """Return a shared future that `end` completes, or None if the decision is not being committed."""
        if txn in self._committing and self._committing[txn] is None:
            self._committing[txn] = self._driver.loop.create_future()
        return self._committing.get(txn)

    def forget(self, anchor: Shard, transactions: list[TransactionId]) -> None:
        """Schedule the removal of decisions that all participants have applied.

        The removal is best effort. If it is lost, `Pushes` on the anchor's leader resends the decision and
        retries.
        """
        if anchor not in self._since:
            self._driver.loop.call_later(FORGET_AFTER, self._on_timer, anchor)
        if anchor not in self._forgettable:
            self._since[anchor] = self._driver.time()
        self._forgettable.setdefault(anchor, []).extend(transactions)

    def take_forgettable(self, anchor: Shard) -> list[TransactionId]:
        """Remove and return the decisions that the anchor's next entry should forget."""
        return self._forgettable.pop(anchor, [])

    def _on_timer(self, anchor: Shard) -> None:
        driver = self._driver
        remaining = self._since[anchor] + FORGET_AFTER - driver.time()
        if anchor in self._forgettable and remaining > FORGET_AFTER / 10:
            driver.loop.call_later(remaining, self._on_timer, anchor)
            return
        del self._since[anchor]
        transactions = self.take_forgettable(anchor)
        replica = driver.replicas.get(anchor)
        if not transactions or self.is_stopped or driver.out_of_space:
            return
        if replica is not None and replica.takes_proposals:
            command = Command(hlc=self._clock(), forget=ForgetCommand(transactions=transactions))
            replica.propose([(None, command.encode())])
            driver.wake(anchor)
