"""Resolves host names, and falls back to the last answer while the name servers fail (RFC 8767).

Without this, an outage of DNS would break every connection that has to be replaced, for example for a renewed
certificate. All channels of the process share the answers. A stale address may belong to another host by now,
so this suits only protocols that verify the server's identity.
"""

from __future__ import annotations

import asyncio
import socket
from functools import partial

from kvwire.core.addresses import Address, resolve

LOOKUP_WAIT_SECONDS = 0.25
"""The time that a lookup gets before the last answer is used. The lookup continues in the background."""

_answers: dict[Address, list[Address]] = {}
_lookups: dict[tuple[asyncio.AbstractEventLoop, Address], asyncio.Task[list[Address]]] = {}
"""The running lookups. A name has only one, because each occupies a thread until the resolver times out."""


async def resolve_or_stale(address: Address, loop: asyncio.AbstractEventLoop) -> list[Address]:
    """Work like `resolve`, but return the last answer if the lookup is slow or fails temporarily."""
    lookup = _lookups.get((loop, address))
    if lookup is None:
        lookup = _lookups[loop, address] = loop.create_task(resolve(address, loop))
        lookup.add_done_callback(partial(_record, address))
    await asyncio.wait([lookup], timeout=LOOKUP_WAIT_SECONDS if address in _answers else None)
    return _answers.get(address) or lookup.result()


def _record(address: Address, lookup: asyncio.Task[list[Address]]) -> None:
    del _lookups[lookup.get_loop(), address]
    if lookup.cancelled():
        return
    error = lookup.exception()
    if error is None:
        _answers[address] = lookup.result()
    elif isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME:
        _answers.pop(address, None)
