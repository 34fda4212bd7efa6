"""Tests the revision at which a keyspace continues after a restore or a recovery (invariant 25)."""

from __future__ import annotations

import random
from datetime import UTC, datetime

import pytest

from kvnode.codec.messages import KeyspaceInfo
from kvnode.membership.generation import first_index, first_revision
from kvnode.rules import REVISIONS_PER_MS_MAX

DAY_MS = 86_400_000
CREATED_MS, LAST_MS = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) * 1000 for year in (2027, 2057))


def info_at(revision: int, promoted_revision: int = 0) -> KeyspaceInfo:
    return KeyspaceInfo(created=CREATED_MS << 16, revision=revision, promoted_revision=promoted_revision)


@pytest.mark.parametrize("promoted", [0, 10**9, 10**13, 10**15])
def test_restores_of_any_backups_in_any_order_repeat_no_revision_and_add_no_digits(promoted: int) -> None:
    rng = random.Random(promoted)
    now_ms = CREATED_MS
    revision = max(1, promoted)
    backups = []
    while now_ms < LAST_MS - 200 * DAY_MS:
        for is_backed_up in (True, False):
            elapsed_ms = rng.choice((1, 1_000, 100 * DAY_MS))
            now_ms += elapsed_ms
            revision += elapsed_ms * rng.choice((0, 1, REVISIONS_PER_MS_MAX - 1))
            if is_backed_up:
                backups.append((info_at(revision, promoted), now_ms))
        info, taken_ms = rng.choice((backups[-1], rng.choice(backups)))
        restored = first_revision(info, taken_ms, now_ms)
        assert restored > revision
        revision = restored
    assert revision < 10**14 + (promoted if promoted > 10**9 else 0)


@pytest.mark.parametrize("clock_error_ms", [0, -50 * 365 * DAY_MS, 200 * DAY_MS])
def test_revision_rises_despite_a_wrong_clock(clock_error_ms: int) -> None:
    """The lost cluster was itself restored on a host with a fast clock, then issued a million revisions."""
    saved = first_revision(info_at(5), CREATED_MS, CREATED_MS + 400 * DAY_MS)
    restored = first_revision(info_at(saved), CREATED_MS, CREATED_MS + 60_000 + clock_error_ms)
    assert saved + 1_000_000 < restored < 10**14


@pytest.mark.parametrize("behind_ms", [DAY_MS, 50 * 365 * DAY_MS])
def test_second_restore_of_a_backup_on_a_slow_clock_skips_the_revisions_of_the_first(behind_ms: int) -> None:
    info = info_at(10**13, promoted_revision=10**13)
    first, second = (first_revision(info, CREATED_MS, CREATED_MS - behind_ms + ms) for ms in (0, 60_000))
    assert second >= first + 60_000 * REVISIONS_PER_MS_MAX


@pytest.mark.parametrize("restores_by_0_1", [0, 5])
def test_backups_of_a_keyspace_that_release_0_1_has_restored_repeat_no_revision(restores_by_0_1: int) -> None:
    """Release 0.1 continued keyspaces at `first_index`."""
    rng = random.Random(0)
    now_ms = CREATED_MS + DAY_MS
    revision = first_index(5, CREATED_MS, now_ms)
    backups = []
    for number in range(100):
        now_ms += rng.choice((1_000, DAY_MS))
        backups.append((revision, now_ms))
        now_ms += 1_000
        revision += 1_000
        saved, taken_ms = rng.choice(backups)
        if number < restores_by_0_1:
            restored = first_index(saved, taken_ms, now_ms)
        else:
            restored = first_revision(info_at(saved), taken_ms, now_ms)
        assert restored > revision
        revision = restored
