"""Dialogues of whole nodes with their callers, in virtual time: `nodes 3 shards=2`. Watches are shown as the wire has them."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Coroutine
from contextlib import ExitStack
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import Delete, Put
from tests.sim.stand import standing

SETTLE_S = 0.1
"""Passes behind each command."""


def _word(enum: Any, number: int) -> str:
    return str(enum.Name(number)).split("_", 2)[2].lower()


def _options(words: tuple[str, ...]) -> dict[str, Any]:
    """`a=1 b=x c` as numbers, texts and True."""
    pairs = (word.partition("=") for word in words)
    return {name: True if not equals else int(value) if value.isdigit() else value for name, equals, value in pairs}


class ScriptNodes(ExitStack):
    """The stage; commands are its methods `do_…`."""

    def __init__(self, nodes: str, *words: str) -> None:
        super().__init__()
        self.output: list[str] = []
        self._stand = self.enter_context(standing(int(nodes), **_options(words)))
        self._context = contextvars.copy_context()
        self._kv = self._run(self._stand.client())
        self._cost = 0
        self._calls: dict[str, Any] = {}
        self._tokens: dict[str, dict[int, bytes]] = {}

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        loop = self._stand.loop
        result = loop.run_until_complete(loop.create_task(work, context=self._context))
        loop.run_until_complete(asyncio.sleep(SETTLE_S))
        return result

    # ---- the cluster ------------------------------------------------------------------------------------------------

    def do_wait(self, seconds: str) -> None:
        """Time passes."""
        self._run(asyncio.sleep(float(seconds) - SETTLE_S))

    def do_kill(self, name: str) -> None:
        """kill -9."""
        self._stand.nodes[name].kill()

    def do_cut(self, name: str) -> None:
        """A node hears no other."""
        self._stand.cut_off(name)

    def do_heal(self) -> None:
        """All hear each other."""
        self._stand.network.heal()

    def do_flush(self, name: str) -> None:
        """A node flushes, and cuts its log."""
        self._run(self._stand.node(name).flusher.flush())

    def do_forget(self, name: str) -> None:
        """A node has no room for its history of events."""
        for replica in self._stand.node(name).replicas.values():
            replica.machine.events.forget(1 << 60, replica.applied)

    # ---- writes -----------------------------------------------------------------------------------------------------

    def do_put(self, key: str, value: str, *words: str) -> None:
        """With the SDK's options."""
        self._run(self._kv.put(key, value, **_options(words)))

    def do_delete(self, key: str) -> None:
        """Strongly."""
        self._run(self._kv.delete(key))

    def do_txn(self, *writes: str) -> None:
        """`key=value` is a put, `key` a deletion."""
        self._run(self._kv.txn().then(*(Put(*one.split("=")) if "=" in one else Delete(one) for one in writes)).run())

    def do_accept(self, name: str, key: str, value: str) -> None:
        """An eventual put, at that node."""

        async def put() -> None:
            request = kv_pb2.PutRequest(key_text=key, value_text=value, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
            await self._stand.stub(name).Put(request)

        self._run(put())

    # ---- watches ----------------------------------------------------------------------------------------------------

    def do_watch(self, watch: str, name: str, *words: str) -> None:
        """At a node, with fields of `WatchRequest`; behind the tokens of the last watch of that name."""
        request = kv_pb2.WatchRequest(**_options(words), text=True, resume=b"".join(self._tokens.get(watch, {}).values()))
        call = self._calls[watch] = self._stand.stub(name).Watch()
        self._stand.loop.create_task(self._listen(watch, call))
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
            served, self._cost = response.served, response.cost or self._cost
            if response.HasField("error"):
                self.output.append(f"{watch}: ended, {response.error.reason}: {response.error.message}")
                return
            self._tokens.setdefault(watch, {})[served.shard] = served.session
            state = _word(kv_pb2.WatchState, response.state) + " again" * response.again
            self.output.append(f"{watch}: {state} of shard {served.shard} up to {served.revision}, from {served.node}")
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
