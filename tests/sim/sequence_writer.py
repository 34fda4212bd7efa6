"""A client that produces the history for `program_order`, in the simulator and the nemesis."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any
from unittest.mock import patch

from kvclient import (
    AsyncClient,
    AsyncOptimisticTransaction,
    AsyncSession,
    Consistency,
    Delete,
    Increment,
    IncrementResult,
    KvError,
    Operation,
    Put,
    Value,
)

from .history import Outcome
from .key_owner import LONG_TTL_S, TIMEOUT_S
from .program_order import Mode, Step, Verb

BASIC_VERBS = (Verb.PUT, Verb.PUT, Verb.DELETE, Verb.INCREMENT, Verb.INCREMENT)
STRONG_VERBS = tuple(verb for verb in Verb if verb is not Verb.FINAL_READ)
ANY_NODE = "the SDK's choice"


class SequenceWriter:
    """Writes short sequences to new keys, each step through a random node.

    `addresses` maps the names of the nodes to their addresses, and `record` receives each completed step.
    No other task may use the `clients`, because the writer overrides their routing.
    """

    def __init__(
        self,
        name: str,
        clients: Sequence[AsyncClient],
        addresses: Mapping[str, str],
        rng: random.Random,
        record: Callable[[Step], None],
    ) -> None:
        self._name = name
        self._clients = clients
        self._addresses = addresses
        self._rng = rng
        self._record = record
        self._rounds = itertools.count(1)

    async def run_round(self) -> None:
        """Run one sequence with a client object, or with a session that moves between client objects."""
        rng = self._rng
        tag = f"{self._name}.{next(self._rounds)}"
        # The first two keys share a shard. The third is usually in another one.
        keys = [f"ordered/{{{tag}}}/a", f"ordered/{{{tag}}}/b", f"ordered/{tag}/c"]
        kv = rng.choice(self._clients)
        session = kv.session() if rng.random() < 0.5 else None
        for _ in range(rng.randint(2, 6)):
            if session is not None and rng.random() < 0.5:
                kv = rng.choice(self._clients)
                session = kv.session(session.token_text)
            node = rng.choice([*self._addresses, ANY_NODE])
            steps = self._choose_steps(keys)
            with nullcontext() if node == ANY_NODE else _through(kv, self._addresses[node]):
                outcome, error = await _attempt(session or kv, steps)
            route = f"{'session of ' if session else ''}client {self._clients.index(kv)} through {node}"
            if len(steps) > 1:
                route += ", keys " + "+".join(step.key[-1] for step in steps)
            for step in steps:
                step.route = route
                step.outcome = outcome
                step.error = error
                self._record(step)
            if outcome is Outcome.UNKNOWN:
                return
            if rng.random() < 0.15:
                await asyncio.sleep(rng.uniform(0.0, 1.0))

    def _choose_steps(self, keys: list[str]) -> list[Step]:
        """Choose the steps of one request. Most use the first key, so that they depend on each other."""
        rng = self._rng
        (mode,) = rng.choices((Mode.EVENTUAL, Mode.STRONG, Mode.TRANSACTION), (11, 6, 3))
        chosen = rng.choices(keys, (8, 1, 1))
        if mode is Mode.TRANSACTION:
            chosen = [keys[0], *rng.sample(keys[1:], rng.randint(0, 2))]
            rng.shuffle(chosen)
        verbs = STRONG_VERBS if mode is Mode.STRONG else BASIC_VERBS
        steps = [Step(key, mode, rng.choice(verbs)) for key in chosen]
        for step in steps:
            if step.verb in (Verb.PUT, Verb.INCREMENT, Verb.READ_MODIFY_WRITE):
                step.number = rng.randint(1, 999) * (10_000 if step.verb is Verb.PUT else 1)
                step.has_ttl = rng.random() < 0.35
                step.keep_ttl = rng.random() < 0.5
        return steps


async def read_final(kv: AsyncClient, key: str, timeout_s: float) -> Step:
    """Read a key from the converged cluster. Raise `KvError` if the read fails."""
    found = await kv.get(key, consistency=Consistency.STRONG, timeout=timeout_s)
    has_ttl = found is not None and found.ttl_remaining is not None
    return Step(key, Mode.STRONG, Verb.FINAL_READ, has_ttl=has_ttl, outcome=Outcome.OK, result=_number(found))


def _through(kv: AsyncClient, address: str) -> AbstractContextManager[object]:
    """Return a context in which the client sends all calls to one node."""
    pool = kv._context.executor.pool
    get = pool.get
    return patch.object(pool, "get", lambda _: get(address))


async def _attempt(view: AsyncClient | AsyncSession, steps: list[Step]) -> tuple[Outcome, str]:
    """Send one request, and return its outcome and the name of its error."""
    first = steps[0]
    try:
        await (_transact(view, steps) if first.mode is Mode.TRANSACTION else _write(view, first))
    except KvError as error:
        # A prefix deletion is not atomic, so it may have deleted the key before any error.
        is_definite = error.definite and first.verb is not Verb.DELETE_PREFIX
        return Outcome.FAILED if is_definite else Outcome.UNKNOWN, type(error).__name__
    return Outcome.OK, ""


async def _write(view: AsyncClient | AsyncSession, step: Step) -> None:
    key = step.key
    options: dict[str, Any] = {"consistency": step.mode.value, "timeout": TIMEOUT_S}
    match step.verb:
        case Verb.PUT:
            step.operation_id = (await view.put(key, str(step.number), **_ttl(step), **options)).operation_id
        case Verb.DELETE:
            step.operation_id = (await view.delete(key, **options)).operation_id
        case Verb.INCREMENT:
            result = await view.increment(key, step.number, **_ttl(step), **options)
            step.operation_id = result.operation_id
            step.result = result.value
        case Verb.POP:
            step.result = _number(await view.pop(key, timeout=TIMEOUT_S))
        case Verb.EXPIRE:
            step.result = int(await view.expire(key, LONG_TTL_S, timeout=TIMEOUT_S))
        case Verb.PERSIST:
            step.result = int(await view.persist(key, timeout=TIMEOUT_S))
        case Verb.DELETE_PREFIX:
            await view.delete_prefix(key, timeout=TIMEOUT_S)
        case Verb.READ_MODIFY_WRITE:
            step.result = await view.run_in_transaction(partial(_read_and_add, step), timeout=TIMEOUT_S)


async def _read_and_add(step: Step, transaction: AsyncOptimisticTransaction) -> int | None:
    before = _number(await transaction.get(step.key))
    transaction.put(step.key, str((before or 0) + step.number), **_ttl(step))
    return before


async def _transact(view: AsyncClient | AsyncSession, steps: list[Step]) -> None:
    response = await view.txn().then(*map(_operation, steps)).commit(timeout=TIMEOUT_S)
    for step, result in zip(steps, response.results, strict=True):
        if isinstance(result, IncrementResult):
            step.result = result.value


def _operation(step: Step) -> Operation:
    if step.verb is Verb.PUT:
        return Put(step.key, str(step.number), **_ttl(step))
    return Delete(step.key) if step.verb is Verb.DELETE else Increment(step.key, step.number, **_ttl(step))


def _ttl(step: Step) -> dict[str, Any]:
    return {"ttl": LONG_TTL_S if step.has_ttl else None, "keep_ttl": step.keep_ttl}


def _number(found: Value | None) -> int | None:
    return None if found is None else int(found.value)
