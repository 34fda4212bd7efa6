"""Tests of the leader's view of a follower's replication progress."""

from __future__ import annotations

from kvnode.protocol.raft.progress import Mode, Progress


def test_successful_probe_switches_to_replicate() -> None:
    progress = Progress(next=5, waiting=True)
    assert progress.on_success(7)
    assert (progress.mode, progress.match, progress.next, progress.waiting) == (Mode.REPLICATE, 7, 8, False)


def test_stale_success_during_a_probe_is_ignored() -> None:
    progress = Progress(next=11, match=10, waiting=True)
    assert not progress.on_success(5)
    assert (progress.mode, progress.match, progress.next, progress.waiting) == (Mode.PROBE, 10, 11, True)


def test_success_at_the_match_index_completes_an_empty_probe() -> None:
    """A probe without entries can only confirm the match index that is already known."""
    progress = Progress(next=11, match=10, waiting=True)
    assert not progress.on_success(10)
    assert (progress.mode, progress.next) == (Mode.REPLICATE, 11)


def test_success_in_replicate_mode_never_lowers_next() -> None:
    """Pipelined appends are ahead of their responses."""
    progress = Progress(next=20, match=10, mode=Mode.REPLICATE)
    assert progress.on_success(12)
    assert (progress.match, progress.next) == (12, 20)


def test_late_success_does_not_end_snapshot_mode() -> None:
    """The snapshot is still in flight, and a second one must not start."""
    progress = Progress(next=11, match=10, mode=Mode.SNAPSHOT)
    assert not progress.on_success(10)
    assert progress.mode is Mode.SNAPSHOT
    assert progress.on_success(15)
    assert (progress.mode, progress.match) == (Mode.SNAPSHOT, 15)


def test_probe_never_sets_next_at_or_below_match() -> None:
    progress = Progress(next=20, match=10, mode=Mode.REPLICATE)
    progress.probe(3)
    assert (progress.mode, progress.next) == (Mode.PROBE, 11)
