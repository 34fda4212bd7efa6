"""Detects a node that runs on a stale copy of its data directory.

On every start, a node appends a random boot id to a list in its data directory. Peers remember the latest
boot id that they have seen for each directory. If a node's list lacks that id, the node runs on an older
copy. It may have lost votes or entries that it acknowledged, so it must never participate again. If a
directory is copied and both copies are then started, they show different boot ids for the same incarnation.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.errors import Corrupt, StaleDataDir, Unavailable
from kvnode.types import NodeName

BOOT_IDS_MAX = 64
"""The number of boot ids that a directory keeps. A peer that misses more starts considers it stale."""


class Incarnation(NamedTuple):
    """One start of a node: its number and its random boot id."""

    incarnation: int
    boot_id: int


class IncarnationTracker:
    """Remembers the latest incarnation of each peer, by the id of its data directory."""

    def __init__(self, known: dict[str, Incarnation], on_change: Callable[[], None]) -> None:
        """Create the tracker. `on_change` must write the result of `encode` to disk."""
        self._known = known
        self._on_change = on_change

    def check(self, name: NodeName, uid: str, incarnation: int, boot_ids: Sequence[int]) -> None:
        """Check the incarnation of a message's sender, and record it if it is new.

        Args:
            name: The sender.
            uid: The id of the sender's data directory.
            incarnation: The sender's incarnation number.
            boot_ids: The ids of the sender's latest starts, oldest first. Empty if the message has none.

        Raises:
            StaleDataDir: The sender runs on an outdated copy of its data directory.
            Unavailable: The incarnation is new, and the message has no boot ids to verify it with.
        """
        known = self._known.get(uid)
        if (
            known is not None
            and incarnation == known.incarnation
            and (not boot_ids or boot_ids[-1] == known.boot_id)
        ):
            return
        if known is not None and (
            incarnation <= known.incarnation or (boot_ids and known.boot_id not in boot_ids)
        ):
            raise StaleDataDir(
                f"{name} is using a stale copy of its data directory, which may lack votes and writes that "
                "it has acknowledged since. Never start this copy again. If the current directory is lost, "
                f"start {name} with an empty one, then run: kvctl node replace {name}",
                node=name,
            )
        if not boot_ids:
            raise Unavailable(f"{name} has just started and has not introduced its new incarnation yet")
        self._known[uid] = Incarnation(incarnation, boot_ids[-1])
        self._on_change()

    def is_new(self, uid: str, incarnation: int, boot_ids: Sequence[int]) -> bool:
        """Return True if `check` would record this as the directory's latest incarnation."""
        known = self._known.get(uid)
        return known is None or (incarnation > known.incarnation and known.boot_id in boot_ids)

    def forget_others(self, uids: Sequence[str]) -> None:
        """Forget all data directories except `uids`."""
        for uid in [uid for uid in self._known if uid not in uids]:
            del self._known[uid]

    def encode(self) -> bytes:
        """Serialize the known incarnations for the WAL."""
        return json.dumps(self._known).encode()


def decode_incarnations(data: bytes) -> dict[str, Incarnation]:
    """Parse the result of `IncarnationTracker.encode`. Raise `Corrupt` if it is invalid."""
    try:
        return {
            str(uid): Incarnation(int(incarnation), int(mark))
            for uid, (incarnation, mark) in json.loads(data).items()
        }
    except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Corrupt(f"the record of the peers' incarnations cannot be read: {data[:40]!r}") from error
