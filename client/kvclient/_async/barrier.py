"""A reusable barrier. The party that finds enough tickets writes the last one's number into the gate, a key that all watch.

All tickets up to that number have passed and are not counted again, so the same barrier serves round after round.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from kvclient._async.lock_key import LockKey, queue_name, this_process, wait_in_queue
from kvclient._lease_requests import LEASE_TTL_S
from kvclient._requests import RANGE_LIMIT_MAX
from kvclient.expressions import Key, Put

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

GATE_TTL_S = 2 * LEASE_TTL_S[1]
"""The gate must outlive the tickets that it has let pass."""


class Party:
    """One caller of `kv.barrier`."""

    def __init__(self, client: AsyncClient, prefix: bytes, parties: int) -> None:
        self._client = client
        self._prefix = prefix
        self._gate = prefix[:-1]
        self._parties = parties
        self._number = 0
        """The number of this party's latest ticket, also if that ticket has been lost since."""
        self._must_wait = False

    async def wait(self, ttl: float, timeout: float | None) -> None:
        """Wait until all parties have arrived. Raises `LockTimeout` after `timeout` seconds."""
        late = f"{queue_name(self._prefix)}: fewer than {self._parties} have come within {timeout or 0:g} s"
        ticket = await wait_in_queue(partial(self._new_ticket, ttl), self._step, timeout, late)
        await ticket.lease.revoke()

    def _new_ticket(self, ttl: float, until: float) -> LockKey:
        ticket = LockKey(self._client, self._prefix, ttl, 0.0, until)
        ticket.state.keepalive.bind(ticket.state, self, queue_name(self._prefix))
        return ticket

    async def _step(self, ticket: LockKey) -> bool:
        if not ticket.key:
            # The others may have counted the lost ticket and passed. They would not come again for a new one.
            if self._number and (await self._read_gate(ticket))[0] >= self._number:
                return True
            await ticket.join(this_process(), RANGE_LIMIT_MAX - 1)
            self._number = ticket.revision
        elif self._must_wait:
            ticket.read_token = await ticket.wait(self._gate, self._gate + b"\0")
        self._must_wait = False
        while True:
            passed, gate_revision = await self._read_gate(ticket)
            if passed >= ticket.revision:
                return True
            waiting = sorted(
                number
                for number in (ticket.revision, *(one.revision for one in ticket.predecessors))
                if number > passed
            )
            if len(waiting) < self._parties:
                self._must_wait = True
                return False
            last = waiting[len(waiting) // self._parties * self._parties - 1]
            opening = self._client.txn().if_(Key(self._gate).revision == gate_revision)
            if await opening.then(Put(self._gate, str(last), ttl=GATE_TTL_S)).commit(
                timeout=ticket.call_timeout
            ):
                if last == ticket.revision:
                    return True

    async def _read_gate(self, ticket: LockKey) -> tuple[int, int]:
        """Return the number of the last ticket that has passed, and the gate's revision."""
        found = await self._client.get(self._gate, timeout=ticket.call_timeout)
        return (0, 0) if found is None else (int(found.value), found.revision)
