"""Tests that a feed polls only while it is read, never blocks a page, and marks stale data."""

from __future__ import annotations

import threading
from contextlib import closing

import pytest

from kvctl.cli.errors import error_for_reason
from kvctl.console.feed import Feed
from tests.support.harness import until


@pytest.mark.parametrize(
    ("error", "kept"),
    [
        (error_for_reason("UNAVAILABLE", "down"), "first"),
        (ZeroDivisionError(), "first"),
        (error_for_reason("PERMISSION_DENIED", "revoked"), None),
    ],
)
def test_failure_keeps_the_last_value_as_stale_unless_access_was_denied(
    error: Exception, kept: str | None
) -> None:
    values = ["first"]

    def fetch() -> str:
        if not values:
            raise error
        return values.pop()

    with closing(Feed(fetch, 0.001)) as feed:
        until(lambda: feed.read().error)
        assert (feed.read().value, feed.read().is_stale) == (kept, kept is not None)


def test_page_does_not_wait_for_a_node_that_hangs() -> None:
    release = threading.Event()
    with closing(Feed(release.wait, 0.001)) as feed:
        assert feed.read(0.001).value is None
        release.set()
        until(lambda: feed.read().value)


def test_feed_stops_polling_when_no_page_reads_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvctl.console.feed.IDLE_AFTER_S", 0)
    with closing(Feed(threading.current_thread, 0.001)) as feed:
        first = feed.read(60).value
        assert first is not None
        first.join()
        assert feed.read(60).value is not first
