"""Golden script environment for complete nodes and their clients, in virtual time.

A script selects it with a command such as `nodes 3 shards=2`. Watch responses are printed as they appear on
the wire.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Coroutine
from contextlib import ExitStack
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import AsyncLock, Delete, KvError, Put
from tests.sim.cluster import simulated_cluster
from tests.sim.loop import Group

SETTLE_S = 0.1
"""The virtual time that passes after each command."""


def _enum_name(enum: Any, number: int) -> str:
    return str(enum.Name(number)).split("_", 2)[2].lower()


def _options(words: tuple[str, ...]) -> dict[str, Any]:
    """Parse words such as `a=1 b=x c` into ints, strings and True."""
    pairs = (word.partition("=") for word in words)
    return {
        name: True if not equals else int(value) if value.isdigit() else value
        for name, equals, value in pairs
    }


class ScriptNodes(ExitStack):
    """A simulated cluster whose `do_*` methods are the script commands."""

    def __init__(self, nodes: str, *words: str) -> None:
        super().__init__()
        self.output: list[str] = []
        self._cluster = self.enter_context(simulated_cluster(int(nodes), **_options(words)))
        self._context = contextvars.copy_context()
        self._kv = self._run(self._cluster.client())
        self._cost = 0
        self._leases: dict[str, int] = {}
        self._holders: dict[str, tuple[Group, asyncio.Event]] = {}
        self._locks: dict[str, AsyncLock] = {}
        self._began = self._cluster.loop.now
        self._calls: dict[str, Any] = {}
        self._tokens: dict[str, dict[int, bytes]] = {}

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        loop = self._cluster.loop
        result = loop.run_until_complete(loop.create_task(work, context=self._context))
        loop.run_until_complete(asyncio.sleep(SETTLE_S))
        return result

    # ---- cluster -----------------------------------------------------------------------------------------

    def do_wait(self, seconds: str) -> None:
        """Advance virtual time."""
        self._run(asyncio.sleep(float(seconds) - SETTLE_S))

    def do_kill(self, name: str) -> None:
        """Kill a node or a lock client, as SIGKILL would."""
        (self._cluster.nodes.get(name) or self._holders[name][0]).kill()

    def do_pause(self, name: str) -> None:
        """Pause a node or a lock client, as SIGSTOP would."""
        self._group(name).pause()

    def do_resume(self, name: str) -> None:
        """Resume a node or a lock client, as SIGCONT would."""
        self._group(name).resume()

    def _group(self, name: str) -> Any:
        return self._holders[name][0] if name in self._holders else self._cluster.nodes[name].group

    def do_start(self, name: str) -> None:
        """Restart a node."""
        self._cluster.outside(0.0, self._cluster.nodes[name].start)

    def _emit(self, text: str) -> None:
        self.output.append(f"{self._cluster.loop.now - self._began:4.1f} s  {text}")

    def do_isolate(self, name: str) -> None:
        """Partition a node from all other nodes."""
        self._cluster.cut_off(name)

    def do_heal(self) -> None:
        """Heal all partitions."""
        self._cluster.network.heal()

    def do_flush(self, name: str) -> None:
        """Flush a node's memtables and compact its log."""
        self._run(self._cluster.node(name).storage.flusher.flush())

    def do_evict_events(self, name: str) -> None:
        """Evict all events from a node's event buffers."""
        for replica in self._cluster.node(name).replicas.values():
            replica.machine.events.evict(1 << 60, replica.applied)

    # ---- writes ------------------------------------------------------------------------------------------

    def do_put(self, key: str, value: str, *words: str) -> None:
        """Put a key through the SDK. The remaining words are keyword arguments of `put`."""
        options = {
            name: self._leases[item] if name == "lease" else item for name, item in _options(words).items()
        }
        try:
            self._run(self._kv.put(key, value, **options))
        except KvError as error:
            self._emit(f"put {key}: {error.reason}")

    def do_get(self, key: str) -> None:
        """Read a key, and print its remaining TTL and the node that served the read."""
        found = self._run(self._kv.get_result(key))
        what = (
            "is not found"
            if found.value is None
            else "has no TTL"
            if found.value.ttl_remaining is None
            else f"expires in {found.value.ttl_remaining:.1f} s"
        )
        self._emit(f"{key} {what}, served by {found.served.node}")

    def do_delete(self, key: str) -> None:
        """Delete a key with strong consistency."""
        self._run(self._kv.delete(key))

    def do_txn(self, *writes: str) -> None:
        """Run a transaction in which `key=value` is a put and `key` is a delete."""
        self._run(
            self._kv.txn()
            .then(*(Put(*item.split("=")) if "=" in item else Delete(item) for item in writes))
            .commit()
        )

    def do_put_eventual(self, name: str, key: str, value: str) -> None:
        """Send an eventual put to the given node."""

        async def put() -> None:
            request = kv_pb2.PutRequest(
                key_text=key, value_text=value, consistency=kv_pb2.CONSISTENCY_EVENTUAL
            )
            await self._cluster.stub(name).Put(request)

        self._run(put())

    # ---- leases and locks --------------------------------------------------------------------------------

    def do_grant_lease(self, lease: str, seconds: str) -> None:
        """Grant a lease through n1. The lease is not renewed automatically."""
        request = kv_pb2.GrantRequest(key=b"any", ttl_ms=int(seconds) * 1000)
        self._leases[lease] = self._run(asyncio.wait_for(self._cluster.stub("n1").Grant(request), 5)).lease

    def do_renew(self, lease: str, name: str = "n1") -> None:
        """Send a lease renewal to the given node, and print the response when it arrives."""

        async def renew() -> None:
            response = await self._cluster.stub(name).Renew(kv_pb2.RenewRequest(leases=[self._leases[lease]]))
            self._emit(f"{lease} {'has expired' if response.ended else 'is renewed'}")

        self._cluster.loop.create_task(renew())
        self._run(asyncio.sleep(0))

    def do_lock(self, client: str, *words: str) -> None:
        """Start a client process that acquires the lock with the given SDK options, until `release`."""
        group, release = self._holders[client] = self._cluster.loop.group(client), asyncio.Event()

        async def hold() -> None:
            try:
                async with (await self._cluster.client(client)).lock(
                    "job", ttl=5, value=client, **_options(words)
                ) as self._locks[client]:
                    self._emit(
                        f"{client} acquires the lock, fencing token {self._locks[client].fencing_token}"
                    )
                    await release.wait()
            except KvError as error:
                self._emit(f"{client}: {error.message}")

        group.create_task(hold())
        self._run(asyncio.sleep(0))

    def do_release(self, client: str) -> None:
        """Make the client release the lock."""
        self._holders[client][1].set()
        self._run(asyncio.sleep(0))

    def do_fenced_write(self, client: str) -> None:
        """Run a transaction that is guarded by this client's lock, as if its request had been delayed."""
        result = self._run(
            self._kv.txn().if_(self._locks[client].is_owner()).then(Put("result", client)).commit()
        )
        self._emit(f"the write of {client} {'takes effect' if result else 'is rejected'}")

    def do_lock_queue(self) -> None:
        """Print the lock's queue and the number of watch events that all nodes have sent."""
        queue = " ".join(key.text for key in self._run(self._kv.lock_queue("job", limit=99)))
        wakeups = sum(self._cluster.node(name).serving.watches.events_sent for name in self._cluster.nodes)
        self._emit(f"queue: {queue}; wake-ups so far: {wakeups}")

    # ---- watches -----------------------------------------------------------------------------------------

    def do_watch(self, watch: str, name: str, *words: str) -> None:
        """Open a watch on a node with the given `WatchRequest` fields. A reused name resumes that watch."""
        request = kv_pb2.WatchRequest(
            **_options(words), text=True, resume=b"".join(self._tokens.get(watch, {}).values())
        )
        call = self._calls[watch] = self._cluster.stub(name).Watch()
        self._cluster.loop.create_task(self._listen(watch, call))
        self._run(call.write(request))

    def do_grant_credit(self, watch: str, credit: str = "") -> None:
        """Grant flow control credit for shard 0. The default is the cost of the last response."""
        self._run(self._calls[watch].write(kv_pb2.WatchRequest(grant=int(credit or self._cost))))

    def do_stop(self, watch: str) -> None:
        """Cancel the watch."""
        self._calls[watch].cancel()

    async def _listen(self, watch: str, call: Any) -> None:
        while True:
            response = await call.read()
            served = response.served
            self._cost = response.cost or self._cost
            if response.HasField("error"):
                self.output.append(f"{watch}: closed, {response.error.reason}: {response.error.message}")
                return
            self._tokens.setdefault(watch, {})[served.shard] = served.session
            state = _enum_name(kv_pb2.WatchState, response.state) + " again" * response.again
            self.output.append(
                f"{watch}: {state} of shard {served.shard} up to {served.revision}, from {served.node}"
            )
            self.output.extend(f"  {_format_event(event)}" for event in response.events)


def _format_event(event: kv_pb2.WatchEvent) -> str:
    item = event.item
    words = [
        "tentative" if item.tentative else f"{event.place}.{event.ordinal}" if event.ordinal else "",
        _enum_name(kv_pb2.EventKind, event.kind),
        item.key_text + (f"={item.value_text}" if item.value else ""),
        f"revision {item.revision}" if item.revision not in (0, event.place) else "",
        f"was {event.previous.value_text}" if event.HasField("previous") else "",
        f"({_enum_name(kv_pb2.EventCause, event.cause)})" if event.cause > kv_pb2.EVENT_CAUSE_WRITE else "",
        event.operation_id,
        "(txn continues)" * event.more,
    ]
    return " ".join(filter(None, words))
