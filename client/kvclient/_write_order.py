"""Orders the writes of one key in `put_many` and in batches, so that the last one wins.

Operations that are in flight together take effect in any order, because they travel in several RPCs and are
retried separately. So two writes of a key are never in flight together, except for increments.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvclient._requests import INCREMENT, Call


def rounds_of(calls: Sequence[Call]) -> list[list[int]]:
    """Split the indexes of `calls` into rounds, each of which must end before the next is sent.

    Reads are in the first round. A write is one round after the previous write of its key, unless both
    are increments.
    """
    rounds: list[list[int]] = [[]]
    previous: dict[bytes | None, tuple[int, Call]] = {}
    for index, call in enumerate(calls):
        number = 0
        if call.method.is_write:
            if call.key in previous:
                number, earlier = previous[call.key]
                if not (call.method is INCREMENT and earlier.method is INCREMENT):
                    number += 1
            previous[call.key] = number, call
        if number == len(rounds):
            rounds.append([])
        rounds[number].append(index)
    return rounds


def last_puts(calls: Sequence[Call]) -> dict[bytes | None, Call]:
    """Return the last put of each key. The puts are unconditional, have no lease, and agree on `keep_ttl`."""
    last: dict[bytes | None, Call] = {}
    for call in calls:
        earlier = last.get(call.key)
        if earlier is not None and earlier.request.ttl_ms and call.request.keep_ttl:
            call.request.ttl_ms = earlier.request.ttl_ms
        last[call.key] = call
    return last
