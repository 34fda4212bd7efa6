"""Tests the log of prefix deletes."""

from __future__ import annotations

from structlog.testing import capture_logs

from kvnode.api.deletion_log import DELETIONS_MAX, LINES_PER_SECOND, DeletionLog
from kvnode.codec.messages import DeletePrefixRequest, DeletePrefixResponse
from kvnode.observability.stages import Timeline


def call() -> Timeline:
    timeline = Timeline(lambda: 0.0, "delete_prefix", 0, None, None)
    timeline.user = "alice"
    timeline.ended = 2.0
    return timeline


def page(log: DeletionLog, prefix: bytes, deleted: int, has_more: bool = False) -> None:
    response = DeletePrefixResponse(deleted=deleted, next_page_token=b"next" * has_more)
    log.on_page(DeletePrefixRequest(prefix=prefix), response.encode(), call())


def test_pages_are_added_up_even_if_their_client_stops_early() -> None:
    log = DeletionLog(lambda: 5_000)
    with capture_logs() as lines:
        for _ in range(3):
            page(log, b"order/", 1_000, has_more=True)
            page(log, b"empty/", 0)
            log.every_second()
        assert not lines
        log.every_second()
    assert [(line["prefix"], line["keys"], line["user"]) for line in lines] == [("'order/'", 3_000, "alice")]


def test_flood_of_small_deletes_is_summarized_and_does_not_displace_a_large_one() -> None:
    log = DeletionLog(lambda: 5_000)
    with capture_logs() as lines:
        for number in range(5 * DELETIONS_MAX):
            page(log, b"cart/%d/" % number, 500 if number == 2_500 else 1)
        log.every_second()
    assert (len(lines), lines[0]["prefix"]) == (LINES_PER_SECOND + 1, "'cart/2500/'")
    assert sum(line["keys"] for line in lines) == 5 * DELETIONS_MAX + 499


def test_delete_with_an_unknown_outcome_is_logged_with_the_time_of_its_arrival() -> None:
    log = DeletionLog(lambda: 5_000)
    with capture_logs() as lines:
        log.on_page(DeletePrefixRequest(prefix=b"order/"), None, call())
        log.every_second()
    assert [(line["began"], "note" in line) for line in lines] == [("1970-01-01T00:00:03.000Z", True)]
