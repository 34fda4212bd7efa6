"""The bank workload: transfers between accounts on several shards, and audits that read all accounts.

Each value holds a balance and the id of the transfer that wrote it, so every read identifies its writer.
Every audit must see the same total, and the transfers and audits must be strictly serializable
(tests/sim/serializability.py). These checks detect lost and partial transfers, stale audits, and rejected
transfers that took effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, ClassVar

import kvclient
from kvclient import Get, Key, Put
from tests.sim.history import Outcome
from tests.sim.serializability import Seen, Transaction, check_serializability
from tests.support.values import bytes_of

from .record import History, Op, Recorder
from .workload import FINAL_TIMEOUT_S, Client, Failure, Rotation, Workload

ACCOUNTS = 5
BALANCE = 100
TOTAL = ACCOUNTS * BALANCE


def accounts(bank: int) -> list[str]:
    """Return the keys of a bank's accounts."""
    return [f"bank/{bank}/{number}" for number in range(ACCOUNTS)]


def balance_of(value: str) -> int:
    """Return the balance that an account's value holds."""
    return int(value.split()[0])


class Bank(Workload):
    """Runs transfers and audits, and checks the totals and strict serializability."""

    name: ClassVar[str] = "bank"
    pause_s_mean: ClassVar[float] = 0.06

    def __init__(self, recorder: Recorder) -> None:
        super().__init__(recorder)
        self.rotation = Rotation(ops_max=400, age_s_max=20.0)
        self._open: set[int] = set()
        """The banks whose accounts are known to exist."""

    async def step(self, client: Client) -> None:
        """Run a transfer or an audit, or create the bank's accounts if they may not exist yet."""
        bank = self.rotation.next()
        timeout = client.timeout()
        if bank not in self._open:
            await self._open_bank(client, bank, timeout)
        elif (choice := client.rng.random()) < 0.25:
            await self._audit(client, bank, timeout)
        elif choice < 0.65:
            await self._transfer(client, bank, timeout)
        else:
            await self._transfer_in_body(client, bank, timeout)

    async def _open_bank(self, client: Client, bank: int, timeout: float) -> None:
        keys = accounts(bank)
        write_id = client.unique()
        writes = dict.fromkeys(keys, f"{BALANCE} {write_id}")
        op = self.invoke(client.name, "open", f"bank/{bank}", timeout=timeout, more={"writes": writes})
        txn = (
            client.kv.txn()
            .if_(*(Key(key).absent() for key in keys))
            .then(*(Put(k, v) for k, v in writes.items()))
        )
        txn.else_(*(Get(key) for key in keys))

        def to_fields(result: kvclient.TxnResult) -> dict[str, Any]:
            if result.succeeded:
                more = {
                    "writes": writes,
                    "revisions": _revisions(keys, result),
                    "reads": {key: [None, 0] for key in keys},
                }
            else:
                more = {"writes": {}, "refused": writes, "reads": _reads(keys, result)}
            return {"found": result.succeeded, "more": more}

        if await self.record_outcome(op, txn.commit(timeout=timeout), to_fields) is not None:
            self._open.add(bank)

    async def _transfer(self, client: Client, bank: int, timeout: float) -> None:
        """Read two accounts, then update them in a transaction that compares their revisions."""
        source, target = client.rng.sample(accounts(bank), 2)
        amount = client.rng.randint(1, 30)
        try:
            held = [await client.kv.get(key, timeout=timeout) for key in (source, target)]
        except kvclient.KvError:
            return
        if None in held:
            return  # The read missed the creation of the accounts. The audits detect that.
        before: dict[str, kvclient.Value] = {
            key: value for key, value in zip((source, target), held, strict=True) if value
        }
        write_id = client.unique()
        writes = _transfer_writes(
            source, target, {key: value.text for key, value in before.items()}, amount, write_id
        )
        if not writes:
            return
        expected = {key: value.revision for key, value in before.items()}
        reads = {key: [value.text, value.revision] for key, value in before.items()}
        more = {"writes": writes, "expected": expected}
        op = self.invoke(client.name, "transfer", f"bank/{bank}", amount, timeout=timeout, more=more)
        txn = client.kv.txn().if_(*(Key(key).revision == revision for key, revision in expected.items()))
        txn.then(*(Put(key, value) for key, value in writes.items())).else_(Get(source), Get(target))

        def to_fields(result: kvclient.TxnResult) -> dict[str, Any]:
            if result.succeeded:
                facts = {**more, "revisions": _revisions(writes, result), "reads": reads}
            else:
                facts = {"writes": {}, "refused": writes, "reads": _reads((source, target), result)}
            return {"found": result.succeeded, "more": facts}

        await self.record_outcome(op, txn.commit(timeout=timeout), to_fields)

    async def _transfer_in_body(self, client: Client, bank: int, timeout: float) -> None:
        """Transfer with `run_in_transaction`. Every attempt except the last has definitely failed."""
        source, target = client.rng.sample(accounts(bank), 2)
        amount = client.rng.randint(1, 30)
        attempts: list[dict[str, Any]] = []
        last: list[Any] = []
        op = self.invoke(
            client.name, "transfer", f"bank/{bank}", amount, timeout=timeout, more={"attempts": attempts}
        )

        async def body(t: Any) -> None:
            last[:] = [t]
            attempts.append({"writes": {}, "reads": {}})
            values = {key: bytes_of(await t.get(key)) for key in (source, target)}
            if None in values.values():
                return
            texts = {key: value.decode() for key, value in values.items()}
            writes = _transfer_writes(source, target, texts, amount, client.unique())
            attempts[-1] = {"writes": writes, "reads": {key: [text, None] for key, text in texts.items()}}
            for key, value in writes.items():
                t.put(key, value)

        def to_fields(_: None) -> dict[str, Any]:
            facts = {**attempts[-1], "refused_attempts": [item["writes"] for item in attempts[:-1]]}
            if facts["writes"]:
                facts["revisions"] = _revisions(facts["writes"], last[0].result)
            return {"found": True, "more": facts}

        await self.record_outcome(op, client.kv.run_in_transaction(body, timeout=timeout), to_fields)

    async def _audit(self, client: Client, bank: int, timeout: float, *, final: bool = False) -> Op:
        op = self.invoke(client.name, "audit", f"bank/{bank}", timeout=timeout, final=final)
        keys = accounts(bank)
        txn = client.kv.txn().then(*(Get(key) for key in keys))
        to_fields = lambda result: {"more": {"writes": {}, "reads": _reads(keys, result)}}  # noqa: E731
        await self.record_outcome(op, txn.commit(timeout=timeout), to_fields, reads=True)
        return op

    async def finish(self, client: Client) -> None:
        """Audit every bank once more."""
        slots = asyncio.Semaphore(4)

        async def audit(bank: int) -> None:
            async def once() -> bool:
                return (await self._audit(client, bank, FINAL_TIMEOUT_S, final=True)).outcome is Outcome.OK

            async with slots:
                await self.retry_final_read(once, f"an audit of bank {bank}")

        await asyncio.gather(*map(audit, range(self.rotation.generation + 1)))

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Check the total of every audit, and then the strict serializability of each bank."""
        banks: dict[str, list[Op]] = {}
        for op in history.of(cls.name):
            banks.setdefault(op.key, []).append(op)
        failures = []
        for bank, ops in banks.items():
            failures += _check_sums(bank, ops)
            found = check_serializability(_as_transactions(ops))
            failures += [Failure(cls.name, bank, item.rule, item.message) for item in found]
        return failures


def _transfer_writes(
    source: str, target: str, values: dict[str, str], amount: int, write_id: str
) -> dict[str, str]:
    """Return the writes of a transfer, or {} if the source has insufficient funds."""
    source_balance = balance_of(values[source])
    target_balance = balance_of(values[target])
    return (
        {source: f"{source_balance - amount} {write_id}", target: f"{target_balance + amount} {write_id}"}
        if source_balance >= amount
        else {}
    )


def _reads(keys: Iterable[str], result: kvclient.TxnResult) -> dict[str, list[Any]]:
    return {
        key: [item.text, item.revision] if isinstance(item, kvclient.Value) else [None, 0]
        for key, item in zip(keys, result.results, strict=True)
    }


def _revisions(keys: Iterable[str], result: kvclient.TxnResult) -> dict[str, int]:
    return {
        key: item.revision
        for key, item in zip(keys, result.results, strict=True)
        if isinstance(item, kvclient.PutResult)
    }


def _check_sums(bank: str, ops: list[Op]) -> list[Failure]:
    failures = []
    opened = min(
        (op.answered or 0 for op in ops if op.op == "open" and op.outcome is Outcome.OK), default=None
    )
    for op in ops:
        if op.op != "audit" or op.outcome is not Outcome.OK:
            continue
        values = [value for value, _ in op.more["reads"].values()]
        if all(value is None for value in values) and (opened is None or opened > op.invoked):
            continue
        balances = [balance_of(value) for value in values if value is not None]
        if sum(balances) != TOTAL or len(balances) != ACCOUNTS:
            message = f"{op}\n  saw {sum(balances)} in {len(balances)} accounts: {op.more['reads']}"
            failures.append(Failure("bank", bank, f"the sum is {TOTAL} in {ACCOUNTS} accounts", message))
        if any(balance < 0 for balance in balances):
            failures.append(
                Failure("bank", bank, "no account is overdrawn", f"{op}\n  saw {op.more['reads']}")
            )
    return failures


def _as_transactions(ops: list[Op]) -> list[Transaction]:
    """Convert operations for the simulator's checker. A rejected attempt becomes a failed transaction."""
    transactions: list[Transaction] = []
    times = {}
    for op in ops:
        more = op.more
        attempts = more.get("attempts", [])
        refused = [*more.get("refused_attempts", ()), *(item["writes"] for item in attempts[:-1])]
        last = attempts[-1] if attempts and op.outcome is not Outcome.OK else more
        transaction = Transaction(
            id=len(transactions),
            client=op.client,
            then=_encoded(last.get("writes", {})),
            otherwise={},
            expected={key.encode(): revision for key, revision in more.get("expected", {}).items()},
            invoked=op.invoked,
            invoked_at=op.invoked_at,
            answered=op.answered,
            answered_at=op.answered_at,
            outcome=op.outcome,
            note=f"operation {op.id}, {op.op} {op.note}",
        )
        times[transaction.id] = op
        if op.outcome is Outcome.OK:
            transaction.succeeded = op.found is not False
            transaction.reads = {
                key.encode(): _seen(value, revision) for key, (value, revision) in more["reads"].items()
            }
            transaction.revisions = {
                key.encode(): revision for key, revision in more.get("revisions", {}).items()
            }
            if not transaction.succeeded:
                refused.append(more.get("refused", {}))
        transactions.append(transaction)
        for writes in refused:
            if writes:
                failed = replace(
                    transaction,
                    id=len(transactions),
                    then=_encoded(writes),
                    reads={},
                    revisions={},
                    expected={},
                    outcome=Outcome.FAILED,
                    succeeded=None,
                    note=f"a rejected attempt of operation {op.id}",
                )
                transactions.append(failed)
    return _with_revisions(transactions)


def _seen(value: str | None, revision: int | None) -> Seen:
    return Seen(None if value is None else value.encode(), -1 if revision is None else revision)


def _encoded(writes: dict[str, str]) -> dict[bytes, bytes | None]:
    return {key.encode(): value.encode() for key, value in writes.items()}


def _with_revisions(transactions: list[Transaction]) -> list[Transaction]:
    """Fill in the revisions of reads in `run_in_transaction`, which returns only values.

    The revision comes from another operation that wrote or read the same value. If there is none, the read is
    dropped.
    """
    known: dict[tuple[bytes, bytes | None], int] = {}
    for t in transactions:
        for key, seen in t.reads.items():
            if seen.revision > 0:
                known[key, seen.value] = seen.revision
        for key, revision in t.revisions.items():
            known[key, t.then.get(key)] = revision
    for t in transactions:
        t.reads = {
            key: seen if seen.revision >= 0 else Seen(seen.value, known.get((key, seen.value), -1))
            for key, seen in t.reads.items()
        }
        t.reads = {key: seen for key, seen in t.reads.items() if seen.revision >= 0}
    return transactions
