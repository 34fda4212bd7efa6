"""Detects a node that runs on a stale copy of its data directory.

Such a node may have lost votes or entries that it acknowledged, so it must never participate again.

Invariant 52: a directory is rejected only if it contradicts something that it had made durable and then
announced. Missing evidence is no proof. Peers remember two facts about each directory:

- The random boot id of its latest start. A copy has another id for that incarnation, or has not reached it.
- Its latest incarnation that any peer has accepted. Failed starts push old boot ids out of the directory, but
  they do not raise this number, so they cannot hide that a copy is stale.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.errors import Corrupt, StaleDataDir, Unavailable
from kvnode.types import NodeName

BOOT_IDS_MAX = 64
"""The number of boot ids that a directory keeps. They belong to consecutive incarnations."""


class Incarnation(NamedTuple):
    """One start of a node: its number and its random boot id."""

    incarnation: int
    boot_id: int
    accepted: int = 0
    """The highest `Standing.accepted` that the node has announced."""


class Standing(NamedTuple):
    """What a data directory has learned about itself from its peers."""

    accepted: int = 0
    """The latest incarnation that a peer has accepted."""
    stale_reason: str = ""
    """The error message of the proof that the directory is stale, or empty if there is none."""
    stale_generation: int = 0
    """The generation of the cluster in which the directory is stale."""

    def check(self, generation: int) -> None:
        """Raise `StaleDataDir` if the directory is stale. Forcing a new cluster makes it usable again."""
        if self.stale_reason and self.stale_generation == generation:
            raise StaleDataDir(self.stale_reason)

    def encode(self) -> bytes:
        """Serialize the standing for the WAL."""
        return json.dumps(self).encode()


def decode_standing(data: bytes) -> Standing:
    """Parse the result of `Standing.encode`. Raise `Corrupt` if it is invalid."""
    try:
        accepted, reason, generation = json.loads(data)
        return Standing(int(accepted), str(reason), int(generation))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Corrupt(f"the record of the directory's standing cannot be read: {data[:40]!r}") from error


def stale_copy_error(name: NodeName, loss: str) -> StaleDataDir:
    """Return the error that stops node `name`. `loss` says what its directory lacks."""
    return StaleDataDir(
        f"{name} is using a stale copy of its data directory, which {loss}. Never start this copy again. "
        f"If the current directory is lost or is rejected too, start {name} with an empty one, then run: "
        f"kvctl node replace {name}",
        node=name,
    )


class IncarnationTracker:
    """Remembers the latest incarnation of each peer, by the id of its data directory."""

    def __init__(self, known: dict[str, Incarnation], on_change: Callable[[], None]) -> None:
        """Create the tracker. `on_change` must write the result of `encode` to disk."""
        self._known = known
        self._on_change = on_change

    def check(
        self, name: NodeName, uid: str, incarnation: int, boot_ids: Sequence[int], accepted: int
    ) -> None:
        """Check the incarnation of a message's sender, and record it if it is new.

        Args:
            name: The sender.
            uid: The id of the sender's data directory.
            incarnation: The sender's incarnation number.
            boot_ids: The ids of the sender's latest starts, oldest first. Empty if the message has none.
            accepted: The sender's `Standing.accepted`. It may be 0 in a message without boot ids.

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
            if accepted > known.accepted:
                self._known[uid] = Incarnation(incarnation, known.boot_id, accepted)
                self._on_change()
            return
        if not self.is_new(uid, incarnation, boot_ids, accepted):
            raise stale_copy_error(name, "may lack votes and writes that it has acknowledged since")
        if not boot_ids:
            raise Unavailable(f"{name} has just started and has not introduced its new incarnation yet")
        self._known[uid] = Incarnation(incarnation, boot_ids[-1], accepted)
        self._on_change()

    def is_new(self, uid: str, incarnation: int, boot_ids: Sequence[int], accepted: int) -> bool:
        """Return True if the incarnation is later than the known one, and does not contradict it."""
        known = self._known.get(uid)
        if known is None:
            return True
        starts_since = incarnation - known.incarnation
        if starts_since <= 0:
            return False
        if starts_since < len(boot_ids):
            return boot_ids[-1 - starts_since] == known.boot_id
        return not boot_ids or accepted >= known.accepted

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
            str(uid): Incarnation(*[int(number) for number in numbers])
            for uid, numbers in json.loads(data).items()
        }
    except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Corrupt(f"the record of the peers' incarnations cannot be read: {data[:40]!r}") from error
