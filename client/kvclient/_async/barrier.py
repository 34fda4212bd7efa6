"""A barrier: who finds enough tickets writes the last one's number into the gate, the one key that all watch.

Everybody up to that number has passed, and counts for nobody later: the same barrier serves round after round.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from kvclient._async.ticket import Ticket, this_process
from kvclient._lease_requests import LEASE_TTL_S
from kvclient._requests import RANGE_LIMIT_MAX
from kvclient.errors import LockTimeout
from kvclient.expressions import Key, Put

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient


async def pass_barrier(client: AsyncClient, ticket: Ticket, gate: bytes, parties: int, timeout: float | None) -> None:
    """See `kv.barrier`."""
    until = math.inf if timeout is None else time.monotonic() + timeout
    passed = 0

    async def step() -> None:
        nonlocal passed
        is_last, found = time.monotonic() >= until, await client.get(gate)
        passed = max(passed, int(found.value) if found else 0)
        waiting = sorted(number for number in (ticket.number, *(one.revision for one in ticket.ahead)) if number > passed)
        if len(waiting) >= parties:
            last = waiting[len(waiting) // parties * parties - 1]
            opening = Put(gate, str(last), ttl=2 * LEASE_TTL_S[1])  # (It outlives the tickets that it lets pass.)
            if await client.txn().if_(Key(gate).revision == (found.revision if found else 0)).then(opening).run():
                passed = last
        elif waiting and is_last:
            raise LockTimeout(f"{ticket.line}: fewer than {parties} have come within {timeout:g} s")
        elif waiting:
            ticket.seen = await ticket.wait(until, gate, gate + b"\0")

    async with ticket.lease:
        await ticket.draw(this_process(), RANGE_LIMIT_MAX - 1)
        while passed < ticket.number:
            await ticket.persist(step)
