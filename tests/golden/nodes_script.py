"""Dialogues of whole nodes with their callers, in virtual time: `nodes 3 shards=2`. Watches are shown as the wire has them."""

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
"""Passes behind each command."""


def _word(enum: Any, number: int) -> str:
    return str(enum.Name(number)).split("_", 2)[2].lower()


def _options(words: tuple[str, ...]) -> dict[str, Any]:
    """`a=1 b=x c` as numbers, texts and True."""
    pairs = (word.partition("=") for word in words)
    return {
        name: True if not equals else int(value) if value.isdigit() else value
        for name, equals, value in pairs
    }


class ScriptNodes(ExitStack):
    """The stage; commands are its methods `do_…`."""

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

    # ---- the cluster ------------------------------------------------------------------------------------------------

    def do_wait(self, seconds: str) -> None:
        """Time passes."""
        self._run(asyncio.sleep(float(seconds) - SETTLE_S))

    def do_kill(self, name: str) -> None:
        """kill -9, of a node or a holder."""
        (self._cluster.nodes.get(name) or self._holders[name][0]).kill()

    def do_pause(self, name: str) -> None:
        """SIGSTOP."""
        self._group(name).pause()

    def do_resume(self, name: str) -> None:
        """SIGCONT."""
        self._group(name).resume()

    def _group(self, name: str) -> Any:
        return self._holders[name][0] if name in self._holders else self._cluster.nodes[name].group

    def do_start(self, name: str) -> None:
        """A node comes back."""
        self._cluster.outside(0.0, self._cluster.nodes[name].start)

    def _say(self, text: str) -> None:
        self.output.append(f"{self._cluster.loop.now - self._began:4.1f} s  {text}")

    def do_cut(self, name: str) -> None:
        """A node hears no other."""
        self._cluster.cut_off(name)

    def do_heal(self) -> None:
        """All hear each other."""
        self._cluster.network.heal()

    def do_flush(self, name: str) -> None:
        """A node flushes, and cuts its log."""
        self._run(self._cluster.node(name).storage.flusher.flush())

    def do_forget(self, name: str) -> None:
        """A node has no room for its history of events."""
        for replica in self._cluster.node(name).replicas.values():
            replica.machine.events.forget(1 << 60, replica.applied)

    # ---- writes -----------------------------------------------------------------------------------------------------

    def do_put(self, key: str, value: str, *words: str) -> None:
        """With the SDK's options."""
        options = {
            name: self._leases[one] if name == "lease" else one for name, one in _options(words).items()
        }
        try:
            self._run(self._kv.put(key, value, **options))
        except KvError as error:
            self._say(f"put {key}: {error.reason}")

    def do_get(self, key: str) -> None:
        """With what is left of its time, and who leads."""
        found = self._run(self._kv.get_result(key))
        what = (
            "is gone"
            if found.value is None
            else "stays"
            if found.value.ttl_remaining is None
            else f"has {found.value.ttl_remaining:.1f} s left"
        )
        self._say(f"{key} {what}, says {found.served.node}")

    def do_delete(self, key: str) -> None:
        """Strongly."""
        self._run(self._kv.delete(key))

    def do_txn(self, *writes: str) -> None:
        """`key=value` is a put, `key` a deletion."""
        self._run(
            self._kv.txn()
            .then(*(Put(*one.split("=")) if "=" in one else Delete(one) for one in writes))
            .commit()
        )

    def do_accept(self, name: str, key: str, value: str) -> None:
        """An eventual put, at that node."""

        async def put() -> None:
            request = kv_pb2.PutRequest(
                key_text=key, value_text=value, consistency=kv_pb2.CONSISTENCY_EVENTUAL
            )
            await self._cluster.stub(name).Put(request)

        self._run(put())

    # ---- leases and locks -------------------------------------------------------------------------------------------

    def do_grant_lease(self, lease: str, seconds: str) -> None:
        """At n1; nobody renews it by itself."""
        request = kv_pb2.GrantRequest(key=b"any", ttl_ms=int(seconds) * 1000)
        self._leases[lease] = self._run(asyncio.wait_for(self._cluster.stub("n1").Grant(request), 5)).lease

    def do_renew(self, lease: str, name: str = "n1") -> None:
        """At that node; the answer is shown when it comes."""

        async def renew() -> None:
            response = await self._cluster.stub(name).Renew(kv_pb2.RenewRequest(leases=[self._leases[lease]]))
            self._say(f"{lease} {'has ended' if response.ended else 'is renewed'}")

        self._cluster.loop.create_task(renew())
        self._run(asyncio.sleep(0))

    def do_lock(self, who: str, *words: str) -> None:
        """A process of that name wants the lock, with the SDK's options, and keeps it until `release`."""
        group, release = self._holders[who] = self._cluster.loop.group(who), asyncio.Event()

        async def hold() -> None:
            try:
                async with (await self._cluster.client(who)).lock(
                    "job", ttl=5, value=who, **_options(words)
                ) as self._locks[who]:
                    self._say(f"{who} holds, token {self._locks[who].fencing_token}")
                    await release.wait()
            except KvError as error:
                self._say(f"{who}: {error.message}")

        group.create_task(hold())
        self._run(asyncio.sleep(0))

    def do_release(self, who: str) -> None:
        """It leaves its block."""
        self._holders[who][1].set()
        self._run(asyncio.sleep(0))

    def do_fenced(self, who: str) -> None:
        """A transaction arrives that this holder has sent, whenever."""
        result = self._run(self._kv.txn().if_(self._locks[who].is_owner()).then(Put("result", who)).commit())
        self._say(f"the write of {who} {'takes effect' if result else 'is refused'}")

    def do_line(self) -> None:
        """Who stands in it, and how many events all nodes have sent so far."""
        line = " ".join(ticket.text for ticket in self._run(self._kv.lock_queue("job", limit=99)))
        self._say(
            f"line: {line}; woken so far: {sum(self._cluster.node(name).serving.watches.events_sent for name in self._cluster.nodes)}"
        )

    # ---- watches ----------------------------------------------------------------------------------------------------

    def do_watch(self, watch: str, name: str, *words: str) -> None:
        """At a node, with fields of `WatchRequest`; behind the tokens of the last watch of that name."""
        request = kv_pb2.WatchRequest(
            **_options(words), text=True, resume=b"".join(self._tokens.get(watch, {}).values())
        )
        call = self._calls[watch] = self._cluster.stub(name).Watch()
        self._cluster.loop.create_task(self._listen(watch, call))
        self._run(call.write(request))

    def do_grant(self, watch: str, credit: str = "") -> None:
        """Credit for shard 0; without a number: what the last response has cost."""
        self._run(self._calls[watch].write(kv_pb2.WatchRequest(grant=int(credit or self._cost))))

    def do_stop(self, watch: str) -> None:
        """Its caller goes away."""
        self._calls[watch].cancel()

    async def _listen(self, watch: str, call: Any) -> None:
        while True:
            response = await call.read()
            served = response.served
            self._cost = response.cost or self._cost
            if response.HasField("error"):
                self.output.append(f"{watch}: ended, {response.error.reason}: {response.error.message}")
                return
            self._tokens.setdefault(watch, {})[served.shard] = served.session
            state = _word(kv_pb2.WatchState, response.state) + " again" * response.again
            self.output.append(
                f"{watch}: {state} of shard {served.shard} up to {served.revision}, from {served.node}"
            )
            self.output.extend(f"  {_shown(event)}" for event in response.events)


def _shown(event: kv_pb2.WatchEvent) -> str:
    item = event.item
    words = [
        "tentative" if item.tentative else f"{event.place}.{event.ordinal}" if event.ordinal else "",
        _word(kv_pb2.EventKind, event.kind),
        item.key_text + (f"={item.value_text}" if item.value else ""),
        f"revision {item.revision}" if item.revision not in (0, event.place) else "",
        f"was {event.previous.value_text}" if event.HasField("previous") else "",
        f"({_word(kv_pb2.EventCause, event.cause)})" if event.cause > kv_pb2.EVENT_CAUSE_WRITE else "",
        event.operation_id,
        "and more" * event.more,
    ]
    return " ".join(filter(None, words))
