"""Tests of `IncarnationTracker`, which distinguishes restarts from stale or cloned data directories."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import Corrupt, StaleDataDir, Unavailable
from kvnode.runtime.incarnations import (
    BOOT_IDS_MAX,
    Incarnation,
    IncarnationTracker,
    Standing,
    decode_incarnations,
    decode_standing,
)

UID = "n3-disk1"
BOOT_IDS = itertools.count(1)


class Directory:
    """A model of the incarnation number and boot ids that a data directory stores."""

    def __init__(self, incarnation: int = 0, boot_ids: tuple[int, ...] = (), accepted: int = 0) -> None:
        self.accepted = accepted
        self.incarnation = incarnation
        self.boot_ids = boot_ids

    def copied(self) -> Directory:
        """Return a copy, as `cp -a` would make."""
        return Directory(self.incarnation, self.boot_ids, self.accepted)

    def started(self) -> Directory:
        """Start a new incarnation and return this directory."""
        self.incarnation += 1
        self.boot_ids = (*self.boot_ids, next(BOOT_IDS))[-BOOT_IDS_MAX:]
        return self

    def send_heartbeat(self, peer: IncarnationTracker) -> None:
        """Send a heartbeat, which carries the boot ids."""
        peer.check("n3", UID, self.incarnation, self.boot_ids, self.accepted)

    def send_message(self, peer: IncarnationTracker) -> None:
        """Send a message without boot ids."""
        peer.check("n3", UID, self.incarnation, (), 0)


def peer() -> IncarnationTracker:
    """Return a tracker that knows no incarnations."""
    return IncarnationTracker({}, lambda: None)


def test_unknown_incarnation_must_send_its_boot_ids_first() -> None:
    """The tracker accepts the incarnation immediately and persists it once."""
    saved: list[bytes] = []
    tracker = IncarnationTracker({}, lambda: saved.append(tracker.encode()))
    directory = Directory().started()
    with pytest.raises(Unavailable, match="n3 has just started"):
        directory.send_message(tracker)
    for _ in range(2):
        directory.send_heartbeat(tracker)
        directory.send_message(tracker)
    assert [decode_incarnations(data) for data in saved] == [{UID: Incarnation(1, directory.boot_ids[-1])}]


@given(st.integers(1, 3 * BOOT_IDS_MAX))
def test_restart_is_accepted_even_if_the_peer_missed_some_incarnations(starts: int) -> None:
    """Delayed messages from the earlier incarnation are rejected afterwards."""
    tracker = peer()
    directory = Directory().started()
    directory.send_heartbeat(tracker)
    before = directory.copied()
    for _ in range(starts):
        directory.started()
    with pytest.raises(Unavailable):
        directory.send_message(tracker)
    directory.send_heartbeat(tracker)
    directory.send_message(tracker)
    with pytest.raises(StaleDataDir):
        before.send_message(tracker)


@pytest.mark.parametrize("starts", range(BOOT_IDS_MAX - 1, BOOT_IDS_MAX + 3))
def test_failed_starts_neither_hide_a_copy_nor_ban_the_original(starts: int) -> None:
    tracker = peer()
    directory = Directory().started()
    copy = directory.copied()
    delayed = directory.started().copied()
    directory.send_heartbeat(tracker)
    directory.accepted = directory.incarnation
    directory.send_heartbeat(tracker)
    delayed.send_heartbeat(tracker)
    for _ in range(starts):
        directory.started()
        copy.started()
    with pytest.raises(StaleDataDir):
        copy.send_heartbeat(tracker)
    directory.send_heartbeat(tracker)


def test_stale_directory_is_usable_in_a_forced_new_cluster() -> None:
    standing = decode_standing(Standing(3, "n3 is stale", stale_generation=7).encode())
    with pytest.raises(StaleDataDir, match="n3 is stale"):
        standing.check(7)
    standing.check(8)


@given(st.integers(1, 5), st.integers(1, 10))
def test_stale_directory_is_rejected_however_often_it_is_started(
    starts_since: int, starts_of_the_copy: int
) -> None:
    """Its incarnation number may even exceed that of the real directory."""
    tracker = peer()
    directory = Directory().started()
    copy = directory.copied()
    for _ in range(starts_since):
        directory.started()
    directory.send_heartbeat(tracker)
    for _ in range(starts_of_the_copy):
        copy.started()
        with pytest.raises(
            StaleDataDir, match=r"Never start this copy again.*kvctl node replace n3"
        ) as refused:
            copy.send_heartbeat(tracker)
        assert refused.value.metadata["node"] == "n3"  # This field tells the stale node to stop.
    directory.send_message(tracker)


@given(st.integers(1, 3), st.integers(1, 3))
def test_only_the_first_of_two_clones_is_accepted(starts: int, starts_of_the_other: int) -> None:
    tracker = peer()
    directory = Directory().started()
    directory.send_heartbeat(tracker)
    other = directory.copied()
    for _ in range(starts):
        directory.started()
    directory.send_heartbeat(tracker)
    for _ in range(starts_of_the_other):
        other.started()
    with pytest.raises(StaleDataDir):
        other.send_heartbeat(tracker)
    directory.send_heartbeat(tracker)


def test_directories_of_former_members_are_forgotten() -> None:
    """Otherwise the record would grow with every replacement."""
    tracker = IncarnationTracker({"a": Incarnation(1, 2), "b": Incarnation(3, 4)}, lambda: None)
    tracker.forget_others(["b", "c"])
    assert decode_incarnations(tracker.encode()) == {"b": Incarnation(3, 4)}


@given(st.dictionaries(st.text(), st.builds(Incarnation, st.integers(0, 2**64), st.integers(0, 2**64))))
def test_incarnations_round_trip_through_their_encoding(tracker: dict[str, Incarnation]) -> None:
    assert decode_incarnations(IncarnationTracker(tracker, lambda: None).encode()) == tracker


@given(st.binary() | st.text().map(str.encode))
def test_decoding_arbitrary_bytes_raises_only_corrupt(data: bytes) -> None:
    try:
        assert all(type(incarnation) is Incarnation for incarnation in decode_incarnations(data).values())
    except Corrupt:
        pass


@pytest.mark.parametrize(
    "data", [b"{", b"[]", b'{"u": 5}', b'{"u": [1]}', b'{"u": [1, "x"]}', b'{"u": [1e999, 1]}']
)
def test_json_of_the_wrong_shape_is_corrupt(data: bytes) -> None:
    with pytest.raises(Corrupt):
        decode_incarnations(data)
