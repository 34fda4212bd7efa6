"""A reusable distributed barrier, built on a queue of lock keys.

The party that finds enough keys in the queue writes the revision of the last one into the gate, a key that
all parties watch. All keys up to that revision have passed and are not counted again.
"""

from __future__ import annotations

from functools import partial

from kvclient._async.context import ClientContext
from kvclient._async.keyspace import AsyncKeyspace
from kvclient._async.lock_key import LockKey, this_process, wait_in_queue
from kvclient._lease_requests import LEASE_TTL_S
from kvclient._lock_options import queue_name
from kvclient._requests import RANGE_LIMIT_MAX
from kvclient.expressions import Key, Put

GATE_TTL_S = 2 * LEASE_TTL_S[1]
"""The gate must outlive the lock keys that have passed it."""


class Party:
    """One caller of `kv.barrier`."""

    def __init__(self, context: ClientContext, prefix: bytes, parties: int) -> None:
        self._context = context
        self._keyspace = AsyncKeyspace(context)
        self._prefix = prefix
        self._gate = prefix[:-1]
        self._parties = parties
        self._revision = 0
        """The revision of this party's latest lock key, even if that key has been lost since."""
        self._passed = 0
        """The greatest value seen in the gate. It stays true even if another client deletes the gate."""
        self._must_wait = False

    async def wait(self, ttl: float, timeout: float | None) -> None:
        """Wait until all parties have arrived. Raises `LockTimeout` after `timeout` seconds."""
        name = queue_name(self._prefix)
        timeout_message = f"{name}: fewer than {self._parties} parties arrived within {timeout or 0:g} s"
        entry = await wait_in_queue(partial(self._new_entry, ttl), self._step, timeout, timeout_message)
        await entry.lease.revoke()

    def _new_entry(self, ttl: float, until: float) -> LockKey:
        entry = LockKey(self._context, self._prefix, ttl, 0.0, until)
        entry.state.keepalive.bind(entry.state, self, queue_name(self._prefix))
        return entry

    async def _step(self, entry: LockKey) -> bool:
        if not entry.key:
            # The other parties may have counted the lost key and passed. They would not wait for a new one.
            if self._revision and (await self._read_gate(entry))[0] >= self._revision:
                return True
            await entry.join(this_process(), RANGE_LIMIT_MAX - 1)
            self._revision = entry.revision
        elif self._must_wait:
            entry.read_token = await entry.wait(self._gate, self._gate + b"\0")
        self._must_wait = False
        while True:
            passed, gate_revision = await self._read_gate(entry)
            if passed >= entry.revision:
                return True
            waiting = sorted(
                revision
                for revision in (entry.revision, *(other.revision for other in entry.predecessors))
                if revision > passed
            )
            if len(waiting) < self._parties:
                self._must_wait = True
                return False
            last = waiting[len(waiting) // self._parties * self._parties - 1]
            opening = self._keyspace.txn().if_(Key(self._gate).revision == gate_revision)
            if await opening.then(Put(self._gate, str(last), ttl=GATE_TTL_S)).commit(
                timeout=entry.call_timeout
            ):
                if last == entry.revision:
                    return True

    async def _read_gate(self, entry: LockKey) -> tuple[int, int]:
        """Return the revision of the last lock key that has passed, and the gate's own revision."""
        found = await self._keyspace.get(self._gate, timeout=entry.call_timeout)
        if found is None:
            return self._passed, 0
        self._passed = max(self._passed, int(found.value))
        return self._passed, found.revision
