"""Orders the writes of one key in `put_many` and in batches, so that the last one wins.

Operations that are in flight together take effect in any order, because they travel in several RPCs and are
retried separately. So two writes of a key are never in flight together, except for increments.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

from kvclient._requests import INCREMENT, Call
from kvclient.errors import KvError

TOKENS_KEPT_S = 2.0
"""After this time every node's clock has passed a write's timestamp, given a clock skew of at most 0.5 s."""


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


class RecentWrites:
    """The session tokens of the latest eventual writes, by key.

    Eventual writes are ordered by the clocks of the nodes that accept them. A write that carries the token of
    the previous write of its key gets a higher timestamp, even from a node with a slower clock.
    """

    def __init__(self) -> None:
        self._tokens: OrderedDict[bytes | None, tuple[float, bytes]] = OrderedDict()

    def attach(self, calls: Sequence[Call]) -> None:
        """Give each call the token of its key's previous write.

        A session substitutes its own, which covers it.
        """
        oldest_kept = time.monotonic() - TOKENS_KEPT_S
        while self._tokens and next(iter(self._tokens.values()))[0] < oldest_kept:
            self._tokens.popitem(last=False)
        for call in calls:
            if call.key in self._tokens:
                call.request.session = self._tokens[call.key][1]

    def on_results(self, calls: Sequence[Call], results: Sequence[Any | KvError]) -> None:
        """Remember the tokens of the eventual writes that were accepted."""
        now = time.monotonic()
        for call, result in zip(calls, results, strict=True):
            if not call.strong and call.method.is_write and not isinstance(result, KvError):
                self._tokens[call.key] = now, result.served.session
                self._tokens.move_to_end(call.key)
