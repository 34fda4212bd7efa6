"""Workload that exercises the SDK with concurrent operations, batches, sessions, ranges and transactions.

It also cancels operations and closes clients while requests are in flight. Results are recorded in the
histories of `workload` and `transactions`, whose checkers verify them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import AsyncOptimisticTransaction, errors
from kvnode.errors import KvnodeError
from tests.sim.faults import Faults
from tests.sim.history import Kind, Operation, Outcome
from tests.sim.recorded import RecordedClient
from tests.sim.sdk_client import SdkClient, delete_response, get_response, put_response
from tests.sim.serializability import Seen, Transaction
from tests.sim.transactions import TransactionWorkload
from tests.sim.workload import SESSION_KEYS, TIMEOUTS_S, Session, Workload
from tests.sim.world import World
from tests.support.values import bytes_of

from .txn import Bank, Counters, Invariant, Transfer


class SdkWorkload:
    """A workload that replaces about half of the clients with SDK clients, in half of the runs."""

    def __init__(
        self,
        world: World,
        workload: Workload,
        transactions: TransactionWorkload,
        faults: Faults,
        *,
        always: bool = False,
        leave_out: bool = False,
    ) -> None:
        rng = world.loop.random("sdk")
        self.world = world
        self._workload = workload
        self._faults = faults
        self._clients: list[SdkClient] = []
        self._recorded: list[SdkRecordedClient] = []
        self._running = True
        self._tasks = 0
        if (rng.random() < 0.5 and not always) or leave_out:
            return
        count = max(1, workload.clients // 2)
        workload.clients -= count
        self._clients = [
            SdkClient(world, name := f"k{n + 1}", world.loop.random(f"client {name}")) for n in range(count)
        ]

        def make(*arguments: Any) -> RecordedClient:
            self._recorded.append(SdkRecordedClient(world, *arguments))
            return self._recorded[-1]

        transactions.replace_clients(make)

    def start(self) -> None:
        """Start the clients and their network nemesis."""
        for client in self._clients:
            self._tasks += 1
            task = self.world.loop.create_task(self._run(client), name=client.name)
            task.add_done_callback(self._on_done)
        if self._clients and self._faults.kinds:
            self.world.loop.create_task(self._break_links(), name="links of SDK clients")

    async def _break_links(self) -> None:
        """Reset connections and partition clients from nodes for as long as faults are injected."""
        world = self.world
        rng = self.world.loop.random("links of SDK clients")
        names = [client.name for client in [*self._clients, *self._recorded]]
        while self._faults.running:
            await world.sleep(rng.expovariate(1 / 0.5))
            name = rng.choice(names)
            node = rng.choice(list(world.nodes.values()))
            if rng.random() < 0.5 and self._faults.running:
                connections = node.server.connections if node.server is not None else ()
                for connection in [each for each in connections if each.source == name]:
                    world.network.faults["connection reset"] += 1
                    connection.reset()
            elif self._faults.running:
                directions = rng.choice(
                    (((node.name, name),), ((name, node.name),), ((node.name, name), (name, node.name)))
                )
                for source, target in directions:
                    world.network.cut(source, target)
                    world.outside(rng.uniform(0.05, 3.0), world.network.heal, source, target)

    def _on_done(self, _: object) -> None:
        self._tasks -= 1

    async def stop(self, progress_bound: float) -> None:
        """Stop the clients, wait for the requests in flight, and check that each client can still write."""
        self._running = False
        while self._tasks and not self.world.violations:
            await self.world.sleep(0.1)
        if not self.world.violations:
            await asyncio.gather(*(self._demand_progress(client, progress_bound) for client in self._clients))

    async def _demand_progress(self, client: SdkClient, bound: float) -> None:
        """Check that the client can write to the healed cluster within `bound` seconds, then close it."""
        started = self.world.loop.time()
        last = ""
        router = client.kv._context.router
        nodes = self.world.config.cluster.members.items()
        alive = [
            address
            for name, address in nodes
            if self.world.nodes[name].belongs and not self.world.nodes[name].lost
        ]
        has_moved = self.world.faults["addresses change"]
        if (router.map is None or has_moved) and not any(address in alive for address in router.nodes):
            await client.kv.close()  # The client knows no address of a live node.
            return
        while self.world.loop.time() - started < bound:
            try:
                await client.write(
                    kv_pb2.PutRequest(key=b"progress " + client.name.encode(), value=b"x"), 5.0
                )
                break
            except KvnodeError as error:
                last = str(error)
        else:
            self.world.violate(
                "progress", f"the SDK client {client.name} cannot write to the cluster: {last}"
            )
        await client.kv.close()

    # ---- client operations -------------------------------------------------------------------------------

    async def _run(self, client: SdkClient) -> None:
        rng = client.rng
        workload = self._workload
        session = Session()
        while self._running:
            await workload.pause(rng)
            what = rng.random()
            timeout = rng.choice(TIMEOUTS_S)
            if what < 0.6:
                await workload.step(client, session)
            elif what < 0.75:
                await self._burst(client, timeout)
            elif what < 0.85:
                await self._batch(client, timeout)
            elif what < 0.9:
                await self._pages(client, timeout)
            elif workload.eventual_share:
                places = (
                    workload.in_session(client, timeout, session, place) for place in range(SESSION_KEYS)
                )
                await asyncio.gather(*places)

    async def _burst(self, client: SdkClient, timeout: float) -> None:
        """Start concurrent operations. Sometimes cancel a few, or close the client while they run."""
        rng = client.rng
        loop = self.world.loop
        operations = [self._workload.strong(client, timeout) for _ in range(rng.choice((2, 4, 12)))]
        tasks = [
            loop.create_task(operation, name=f"{client.name}: {n}") for n, operation in enumerate(operations)
        ]
        what = rng.random()
        if what < 0.2:
            await self.world.sleep(rng.expovariate(1 / 0.005))
            if what < 0.05:
                self.world.counts["SDK clients closed"] += 1
                await client.reconnect()
            else:
                for task in tasks:
                    if rng.random() < 0.5 and task.cancel():
                        self.world.counts["SDK operations cancelled"] += 1
        await asyncio.gather(*tasks, return_exceptions=True)
        for task in tasks:
            if not task.cancelled():
                task.result()

    async def _batch(self, client: SdkClient, timeout: float) -> None:
        """Send independent operations as one batch."""
        rng = client.rng
        workload = self._workload
        batch = client.kv.batch()
        begun: list[tuple[Operation, Callable[[Any], Any]]] = []
        for _ in range(rng.choice((1, 3, 10))):
            key = rng.choice(workload.strong_keys)
            what = rng.random()
            if what < 0.4:
                batch.get(key)
                begun.append((workload.history.invoke(client.name, Kind.GET, key), _to_get_response))
            elif what < 0.9:
                value = workload.value(rng)
                batch.put(key, value)
                begun.append((workload.history.invoke(client.name, Kind.PUT, key, value), put_response))
            else:
                batch.delete(key)
                begun.append((workload.history.invoke(client.name, Kind.DELETE, key), delete_response))
        try:
            answers = await client.checked_call(batch.run(timeout=timeout), timeout, "a batch")
        except KvnodeError as error:
            answers = [error] * len(begun)
        for (operation, decoded), answer in zip(begun, answers, strict=True):
            if isinstance(answer, errors.KvError):
                answer = client.translated(answer, operation)
            workload.conclude(operation, answer if isinstance(answer, KvnodeError) else decoded(answer))

    async def _pages(self, client: SdkClient, timeout: float) -> None:
        """Read a range page by page, record a strong read of each key, and check the order of the keys."""
        rng = client.rng
        workload = self._workload
        prefix, keys = rng.choice(((b"s", workload.strong_keys), (b"m", workload.mixed_keys)))
        prefix = self.world.namespace + prefix
        open_reads = {key: workload.history.invoke(client.name, Kind.GET, key) for key in sorted(keys)}
        token = b""
        last = b""
        while open_reads:
            request = client.kv.range_page(
                prefix=prefix, limit=rng.choice((1, 2, 500)), page_token=token, timeout=timeout
            )
            try:
                page = await client.checked_call(request, timeout, "a page")
            except KvnodeError as error:
                for operation in open_reads.values():
                    workload.conclude(operation, error)
                return
            token = page.next_page_token
            for item in page.items:
                # Other workloads may have keys with the same prefix.
                if item.key <= last or not item.key.startswith(prefix):
                    self.world.violate(
                        "a range is in order, each key once", f"{client.name}: {item.key!r} after {last!r}"
                    )
                    return
                last = item.key
            found = {item.key: item for item in page.items}
            for key in [key for key in open_reads if not token or key <= last]:
                item = found.get(key)
                response = kv_pb2.GetResponse(found=item is not None)
                if item is not None:
                    response.value = item.value
                    response.revision = item.revision
                    response.tentative = item.tentative
                workload.conclude(open_reads.pop(key), response)


def _to_get_response(value: Any) -> kv_pb2.GetResponse:
    return kv_pb2.GetResponse() if value is None else get_response(value, value.served)


# ---- transactions ----------------------------------------------------------------------------------------

Writes = Callable[[AsyncOptimisticTransaction], Coroutine[Any, Any, dict[bytes, bytes] | None]]


class SdkRecordedClient(SdkClient, RecordedClient):
    """A `RecordedClient` that runs its transactions through `kv.txn()` or `kv.run_in_transaction`."""

    async def step(self, invariant: Invariant) -> None:
        """Run one step of a transaction workload, sometimes as an optimistic transaction."""
        if isinstance(invariant, Counters) and self.rng.random() < 0.5:
            await self._count(invariant)
        elif isinstance(invariant, Bank) and self.rng.random() < 0.5:
            await self._transfer(invariant)
        else:
            await invariant.step(self)

    async def _read_back(self, record: Transaction, token: bytes) -> None:
        """Read back a key of the transaction. Half of the reads are strong."""
        if self.rng.random() < 0.5:
            await self.get(self.rng.choice(list(record.writes)))
        else:
            await super()._read_back(record, token)

    def _check_token(self, record: Transaction) -> None:
        """Skip this check, because the SDK concatenates the session tokens of overlapping operations."""

    async def _count(self, counters: Counters) -> None:
        """Increment both counters in one optimistic transaction."""

        async def body(t: AsyncOptimisticTransaction) -> dict[bytes, bytes]:
            first, *others = [_number(bytes_of(await t.get(key))) for key in counters.keys]
            del others  # The commit validates these reads.
            return {key: self.value(first + 1) for key in counters.keys}

        await self._in_transaction(body, lambda record, _: counters.increments.append(record))

    async def _transfer(self, bank: Bank) -> None:
        """Transfer a random amount between two accounts, with a new marker key for each attempt."""
        giver, taker = self.rng.sample(bank.keys, 2)
        amounts: list[int] = []

        async def body(t: AsyncOptimisticTransaction) -> dict[bytes, bytes] | None:
            giver_balance = _number(bytes_of(await t.get(giver)))
            taker_balance = _number(bytes_of(await t.get(taker)))
            if giver_balance <= 0:
                return None
            amounts.append(self.rng.randint(1, giver_balance))
            balances = {
                giver: self.value(giver_balance - amounts[-1]),
                taker: self.value(taker_balance + amounts[-1]),
            }
            return {**balances, bank.new_marker(): self.value(amounts[-1])}

        def note(record: Transaction, marker: bytes) -> None:
            bank.transfers.append(Transfer(marker, giver, taker, amounts[-1], record))

        await self._in_transaction(body, note)

    async def _in_transaction(self, writes: Writes, note: Callable[[Transaction, bytes], None]) -> None:
        """Run `writes` in an optimistic transaction, and call `note` for each attempt that has writes."""
        timeout = self.rng.choice((0.5, 2.0, 5.0))
        attempts: list[tuple[Transaction, AsyncOptimisticTransaction]] = []

        async def body(t: AsyncOptimisticTransaction) -> None:
            self._fail_previous_attempt(attempts)
            wanted = await writes(t)
            if wanted is None:
                return
            for key, value in wanted.items():
                t.put(key, value)
            expected = {key: found.revision if found else 0 for key, found in t._read.items()}
            record = self.transactions.invoke(self.name, dict(wanted), {}, expected)
            attempts.append((record, t))
            note(record, list(wanted)[-1])

        try:
            await self.checked_call(
                self.kv.run_in_transaction(body, timeout=timeout), timeout, "run_in_transaction"
            )
        except KvnodeError as error:
            if attempts and attempts[-1][0].outcome is Outcome.PENDING:
                self._record_error(attempts[-1][0], error, True)
            return
        if not attempts or attempts[-1][0].outcome is not Outcome.PENDING:
            return  # The last attempt had nothing to write.
        record, transaction = attempts[-1]
        assert transaction.result is not None
        puts = transaction.result.results
        revisions = {key: result.revision for key, result in zip(record.then, puts, strict=True)}  # type: ignore[union-attr]
        reads = {
            key: Seen(bytes_of(found), found.revision if found else 0)
            for key, found in transaction._read.items()
        }
        self.transactions.ok(record, reads, revisions)
        self._note(record)

    def _fail_previous_attempt(self, attempts: list[tuple[Transaction, AsyncOptimisticTransaction]]) -> None:
        """Record the previous attempt as failed. The body is rerun only after a conflict."""
        if attempts and attempts[-1][0].outcome is Outcome.PENDING:
            self.world.counts["SDK transactions run again"] += 1
            self.transactions.fail(attempts[-1][0], "conflict")


def _number(value: bytes | None) -> int:
    return -1 if value is None else int(value.split(b"#")[0])
