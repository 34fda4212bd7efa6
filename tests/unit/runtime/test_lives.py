"""Which start of a data directory is the latest: old copies and twins are told from honest restarts."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import Corrupt, OldCopy, Unavailable
from kvnode.runtime.incarnations import KEPT, Incarnation, IncarnationTracker, decode_lives

UID = "n3-disk1"
MARKS = itertools.count(1)


class Directory:
    """What a node keeps of its own starts, and does with it (`kvnode.node`)."""

    def __init__(self, incarnation: int = 0, marks: tuple[int, ...] = ()) -> None:
        self.incarnation = incarnation
        self.marks = marks

    def copied(self) -> Directory:
        """As `cp -a` does."""
        return Directory(self.incarnation, self.marks)

    def started(self) -> Directory:
        """One more time."""
        self.incarnation += 1
        self.marks = (*self.marks, next(MARKS))[-KEPT:]
        return self

    def introduces_itself_to(self, peer: IncarnationTracker) -> None:
        """By a heartbeat."""
        peer.check("n3", UID, self.incarnation, self.marks)

    def speaks_to(self, peer: IncarnationTracker) -> None:
        """By anything else."""
        peer.check("n3", UID, self.incarnation, ())


def peer() -> IncarnationTracker:
    """One that has met nobody yet."""
    return IncarnationTracker({}, lambda: None)


def test_start_that_nobody_has_met_must_introduce_itself() -> None:
    """By the marks in a heartbeat; it is remembered at once, and written down once."""
    saved: list[bytes] = []
    known = IncarnationTracker({}, lambda: saved.append(known.encode()))
    directory = Directory().started()
    with pytest.raises(Unavailable, match="n3 has just started"):
        directory.speaks_to(known)
    for _ in range(2):
        directory.introduces_itself_to(known)
        directory.speaks_to(known)
    assert [decode_lives(data) for data in saved] == [{UID: Incarnation(1, directory.marks[-1])}]


@given(st.integers(1, KEPT - 1))
def test_honest_restart_is_taken_however_many_were_missed(starts: int) -> None:
    """The peer was away meanwhile. What is still on its way from the start before is refused from then on."""
    known = peer()
    directory = Directory().started()
    directory.introduces_itself_to(known)
    before = directory.copied()
    for _ in range(starts):
        directory.started()
    with pytest.raises(Unavailable):
        directory.speaks_to(known)
    directory.introduces_itself_to(known)
    directory.speaks_to(known)
    with pytest.raises(OldCopy):
        before.speaks_to(known)


def test_node_whose_list_has_lost_the_start_that_was_met_is_taken_for_a_copy() -> None:
    """The list is bounded: a peer that missed so many starts cannot tell."""
    known = peer()
    directory = Directory().started()
    directory.introduces_itself_to(known)
    for _ in range(KEPT):
        directory.started()
    with pytest.raises(OldCopy):
        directory.introduces_itself_to(known)


@given(st.integers(1, 5), st.integers(1, 10))
def test_old_copy_is_refused_however_often_it_is_started(starts_since: int, starts_of_the_copy: int) -> None:
    """Also when it has been started more often than the directory itself."""
    known = peer()
    directory = Directory().started()
    copy = directory.copied()
    for _ in range(starts_since):
        directory.started()
    directory.introduces_itself_to(known)
    for _ in range(starts_of_the_copy):
        copy.started()
        with pytest.raises(OldCopy, match=r"Never start this copy again.*kvctl node replace n3") as refused:
            copy.introduces_itself_to(known)
        assert refused.value.metadata["node"] == "n3"  # (By this the node itself learns that it must end.)
    directory.speaks_to(known)


@given(st.integers(1, 3), st.integers(1, 3))
def test_twins_from_the_same_state_are_told_apart(starts: int, starts_of_the_other: int) -> None:
    """Both go on from the same start: whoever comes first is the one."""
    known = peer()
    directory = Directory().started()
    directory.introduces_itself_to(known)
    other = directory.copied()
    for _ in range(starts):
        directory.started()
    directory.introduces_itself_to(known)
    for _ in range(starts_of_the_other):
        other.started()
    with pytest.raises(OldCopy):
        other.introduces_itself_to(known)
    directory.introduces_itself_to(known)


def test_directories_that_are_no_members_any_more_are_forgotten() -> None:
    """Else the record would grow with each that was ever replaced."""
    known = IncarnationTracker({"a": Incarnation(1, 2), "b": Incarnation(3, 4)}, lambda: None)
    known.forget_others(["b", "c"])
    assert decode_lives(known.encode()) == {"b": Incarnation(3, 4)}


@given(st.dictionaries(st.text(), st.builds(Incarnation, st.integers(0, 2**64), st.integers(0, 2**64))))
def test_lives_written_down_are_read_as_they_were(known: dict[str, Incarnation]) -> None:
    """Whatever a directory's id is."""
    assert decode_lives(IncarnationTracker(known, lambda: None).encode()) == known


@given(st.binary() | st.text().map(str.encode))
def test_lives_that_cannot_be_read_are_corrupt(data: bytes) -> None:
    """Never another error: a node that does not start says why."""
    try:
        assert all(type(life) is Incarnation for life in decode_lives(data).values())
    except Corrupt:
        pass


@pytest.mark.parametrize(
    "data", [b"{", b"[]", b'{"u": 5}', b'{"u": [1]}', b'{"u": [1, "x"]}', b'{"u": [1e999, 1]}']
)
def test_lives_of_another_shape_are_corrupt(data: bytes) -> None:
    """JSON, and not what was written."""
    with pytest.raises(Corrupt):
        decode_lives(data)
