"""Tests of request timelines and of the WAL timings from which a proposal's stages are derived."""

from __future__ import annotations

import pytest

from kvnode.codec.messages import AppendTiming
from kvnode.observability.spans import method_of
from kvnode.observability.stages import (
    APPLY,
    QUORUM,
    REPLY,
    UNTIMED,
    WAL_QUEUE,
    WAL_WRITE,
    Timeline,
    server_timing,
)
from kvnode.observability.wal_timings import EVENTS_KEPT, WalTimings

SHARD = 3
INDEX = 7


class ManualClock:
    """A manual clock and the `WalTimings` that reads it."""

    def __init__(self) -> None:
        self.now = 0.0
        self.times = WalTimings(lambda: self.now, "n1/2")

    def at(self, now: float) -> WalTimings:
        self.now = now
        return self.times

    def timeline(self) -> Timeline:
        return Timeline(lambda: self.now, "put", 2, None, None)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


def durations(timeline: Timeline) -> dict[str, float]:
    """Return the seconds spent in each stage, after asserting that the stages have no gaps."""
    at = timeline.began
    for stage in timeline.stages:
        assert stage.start == at
        assert stage.end >= at
        at = stage.end
    assert at == timeline.ended
    return {stage: pytest.approx(seconds) for stage, seconds in timeline.sums().items()}


def proposal(
    clock: ManualClock, *, submitted: float, done: float, committed: float, applied: float, by: str = "n2"
) -> Timeline:
    """Return the timeline of a request that proposes at time 1 and gets its result at time 12."""
    timeline = clock.timeline()
    clock.at(1)
    timeline.enter(WAL_QUEUE)
    write = clock.at(submitted).on_submit(1, [(SHARD, INDEX, 0)])
    for moment in sorted({done, committed, applied}):
        if moment == done:
            clock.at(moment).on_written(write)
        if moment == committed:
            clock.at(moment).on_commit(SHARD, INDEX, by)
        if moment == applied:
            clock.at(moment).on_apply(SHARD, INDEX)
    clock.at(12)
    timeline.record_proposal(clock.times, SHARD, INDEX)
    clock.at(13)
    timeline.finish()
    return timeline


def test_proposal_that_waits_for_followers_has_every_stage(clock: ManualClock) -> None:
    """The quorum stage names the follower that completed the quorum."""
    timeline = proposal(clock, submitted=3, done=5, committed=9, applied=10)
    assert durations(timeline) == {"admission": 1, WAL_QUEUE: 2, WAL_WRITE: 2, QUORUM: 4, APPLY: 1, REPLY: 3}
    stages = {stage.name: stage for stage in timeline.stages}
    assert stages[WAL_WRITE].attributes is clock.times.write_of(SHARD, INDEX)
    assert stages[QUORUM].attributes == "n2"


def test_proposal_committed_by_followers_waits_for_the_leaders_disk(clock: ManualClock) -> None:
    """The entry commits before the leader's write starts, but is applied only when it is durable locally."""
    timeline = proposal(clock, submitted=4, done=10, committed=3, applied=11)
    assert durations(timeline) == {"admission": 1, WAL_QUEUE: 3, WAL_WRITE: 6, APPLY: 1, REPLY: 2}


def test_proposal_committed_by_the_leaders_write_has_no_quorum_stage(clock: ManualClock) -> None:
    timeline = proposal(clock, submitted=2, done=6, committed=6, applied=7, by="n1")
    assert durations(timeline) == {"admission": 1, WAL_QUEUE: 1, WAL_WRITE: 4, APPLY: 1, REPLY: 6}


def test_timed_out_proposal_ends_in_the_stage_it_had_reached(clock: ManualClock) -> None:
    """The deadline expires in the WAL queue, during the write, and while waiting for a quorum."""
    timeline = clock.timeline()
    timeline.enter(WAL_QUEUE)
    clock.at(5)
    timeline.record_proposal(clock.times, SHARD, INDEX)
    timeline.finish()
    assert durations(timeline) == {"admission": 0, WAL_QUEUE: 5, REPLY: 0}

    clock.at(0)
    timeline = clock.timeline()
    timeline.enter(WAL_QUEUE)
    write = clock.at(1).on_submit(1, [(SHARD, INDEX, 0)])
    clock.at(5)
    timeline.record_proposal(clock.times, SHARD, INDEX)
    timeline.finish()
    assert durations(timeline) == {"admission": 0, WAL_QUEUE: 1, WAL_WRITE: 4, REPLY: 0}

    clock.at(0)
    timeline = clock.timeline()
    timeline.enter(WAL_QUEUE)
    clock.at(2).on_written(write)
    clock.at(9)
    timeline.record_proposal(clock.times, SHARD, INDEX)
    timeline.finish()
    assert durations(timeline) == {"admission": 0, WAL_QUEUE: 1, WAL_WRITE: 1, QUORUM: 7, REPLY: 0}


def test_eventual_write_is_accepted_once_its_batch_is_durable(clock: ManualClock) -> None:
    """The batch is found by the write's sequence number, because the write has no log index yet."""
    timeline = clock.timeline()
    timeline.enter(WAL_QUEUE)
    write = clock.at(1).on_submit(4, [(SHARD, 0, 11)])
    clock.at(3).on_written(write)
    clock.at(4)
    timeline.record_eventual_write(clock.times, SHARD, 10)
    timeline.finish()
    assert durations(timeline) == {"admission": 0, WAL_QUEUE: 1, WAL_WRITE: 2, REPLY: 1}


def test_repeated_stage_is_reported_as_a_sum(clock: ManualClock) -> None:
    """Histograms count a request once for each stage."""
    timeline = clock.timeline()
    clock.at(1)
    timeline.enter("leader_wait")
    clock.at(3)
    timeline.enter("admission")
    clock.at(7)
    timeline.finish()
    assert durations(timeline) == {"admission": 5, "leader_wait": 2}
    assert server_timing(timeline) == "total;dur=7000.000, admission;dur=5000.000, leader_wait;dur=2000.000"


def test_untimed_timeline_records_nothing(clock: ManualClock) -> None:
    """All work outside a request shares this timeline."""
    UNTIMED.enter("leader_wait")
    UNTIMED.record_proposal(clock.times, SHARD, INDEX)
    UNTIMED.record_eventual_write(clock.times, SHARD, 1)
    UNTIMED.set_attribute("a", 1)
    assert not UNTIMED.is_recorded
    assert (UNTIMED.stages, UNTIMED.attributes) == ([], None)


# ---- WAL timings ----


def test_write_of_returns_the_batch_that_contains_the_index(clock: ManualClock) -> None:
    first = clock.times.on_submit(2, [(SHARD, 5, 0)])
    second = clock.times.on_submit(3, [(SHARD, 9, 0), (0, 1, 0)])
    assert [clock.times.write_of(SHARD, index) for index in (4, 5, 6, 9, 10)] == [
        first,
        first,
        second,
        second,
        None,
    ]
    assert clock.times.write_of(1, 1) is None


def test_resubmitted_write_replaces_the_first_attempt(clock: ManualClock) -> None:
    """After a full disk, the same entries are written again in another batch."""
    clock.times.on_submit(1, [(SHARD, 5, 0)])
    again = clock.times.on_submit(1, [(SHARD, 5, 0)])
    assert clock.times.write_of(SHARD, 5) is again


def test_log_truncation_discards_the_timings_of_later_indexes(clock: ManualClock) -> None:
    clock.times.on_submit(1, [(SHARD, 50, 0)])
    write = clock.times.on_submit(1, [(SHARD, 20, 0)])
    assert clock.times.write_of(SHARD, 20) is write
    assert clock.times.write_of(SHARD, 30) is None


def test_evicted_index_has_no_timing(clock: ManualClock) -> None:
    """The lookup must not return the timing of a later index instead."""
    for index in range(1, EVENTS_KEPT + 10):
        clock.at(index).on_apply(SHARD, index)
    assert clock.times.applied_at(SHARD, 3) is None
    assert clock.times.applied_at(SHARD, EVENTS_KEPT) == EVENTS_KEPT


def test_first_commit_of_an_index_is_kept(clock: ManualClock) -> None:
    """The follower that completed the quorum is recorded, and later acknowledgements are ignored."""
    clock.at(1).on_commit(SHARD, 5, "n2")
    clock.at(2).on_commit(SHARD, 5, "n3")
    commit = clock.times.commit_of(SHARD, 4)
    assert commit is not None
    assert (commit.at, commit.by) == (1, "n2")


def test_appends_of_returns_the_followers_that_acknowledged_the_index(clock: ManualClock) -> None:
    timing = AppendTiming(total_us=900, fsync_us=700)
    clock.at(2).on_append(SHARD, "n2", 8, 1.0, timing)
    clock.at(3).on_append(SHARD, "n3", 6, 1.0, timing)
    (found,) = clock.times.appends_of(SHARD, INDEX).items()
    assert found[0] == "n2"
    assert (found[1].sent, found[1].answered, found[1].fsync_us) == (1.0, 2, 700)


def test_span_names_a_method_of_several_words_as_grpc_does() -> None:
    assert method_of(Timeline(lambda: 0.0, "deleteprefix", 2, None, None)) == "kvapi.v1.KV/DeletePrefix"
