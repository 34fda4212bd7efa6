"""The position of an optimistic transaction in the nodes' queues for contended keys (`Turn` in kv.proto)."""

from __future__ import annotations

import time

from kvapi.v1 import kv_pb2


class Reservation:
    """Identifies one transaction across all of its attempts. `transaction` is 16 random bytes.

    The first attempt waits only for a key that already has a queue, and for at most one key. Each later
    attempt first reserves, in key order, the keys that the previous one has read. Before that, it releases
    all reservations but that of the first key. No transaction therefore holds a key while it waits for a
    lower one, and there is no deadlock.
    """

    def __init__(self, transaction: bytes) -> None:
        self.transaction = transaction
        self.began = time.monotonic()
        self.keys: list[bytes] = []
        """The keys that the latest attempt has read."""
        self.held: list[bytes] = []
        """The keys that the latest attempt has reserved. A failed commit may have released some of them."""

    def encode(self, left: float | None, **flags: bool) -> kv_pb2.Turn:
        """Return the message for the next read, given the seconds that the transaction has left."""
        waited_ms = int(1000 * (time.monotonic() - self.began))
        within_ms = 0 if left is None else int(1000 * left) + 1
        return kv_pb2.Turn(transaction=self.transaction, waited_ms=waited_ms, within_ms=within_ms, **flags)
