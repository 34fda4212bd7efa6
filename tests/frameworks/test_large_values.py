"""Tests the chunked values that the adapters for Django, Celery and LangGraph share."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

import kvclient
from kvclient.contrib._large_values import WRITER_TTL_S, LargeValues, Steps, run
from tests.frameworks.adapter_support import after_call

LARGE = random.Random(0).randbytes(kvclient.VALUE_SIZE_BYTES_MAX + 1)
OTHER = LARGE[::-1]
KEY = b"app/key"
KEYS_PER_LARGE_VALUE = 4
"""The manifest, two chunks and the record."""


@pytest.fixture
def values(kv: kvclient.Client) -> LargeValues:
    return LargeValues(kv, b"app/")


def requests_of(steps: Steps[Any]) -> int:
    """Run steps, and return the number of their calls of the client."""
    results = [next(steps)]
    with pytest.raises(StopIteration):  # noqa: PT012
        while True:
            results.append(steps.send(results[-1]))
    return len(results)


def test_small_value_is_stored_unchanged_in_one_request(values: LargeValues, kv: kvclient.Client) -> None:
    value = LARGE[:-1]
    assert requests_of(values.replace(KEY, None, b"first")) == 1
    assert requests_of(values.put(KEY, b"second")) == 1
    assert requests_of(values.put_existing(KEY, value)) == 1
    assert requests_of(values.expire(KEY, 1_000)) == 1
    assert requests_of(values.get(KEY)) == 1
    assert [(item.key, item.value) for item in kv.range()] == [(KEY, value)]
    assert requests_of(values.delete(KEY)) == 1


def test_value_that_resembles_a_manifest_is_returned_unchanged(
    values: LargeValues, kv: kvclient.Client
) -> None:
    run(values.put(KEY, LARGE))
    for value in (kv.get(KEY).value, b"\xff\xff\xff", b"", b"\xff\xff\xff"):
        run(values.put(b"app/other", value))
        assert run(values.expire(b"app/other", 1_000))
        assert run(values.get(b"app/other")) == value


def test_all_keys_are_under_the_prefix(values: LargeValues, kv: kvclient.Client) -> None:
    run(values.put(KEY, LARGE))
    assert kv.count() == kv.count(prefix="app/") == KEYS_PER_LARGE_VALUE


@pytest.mark.parametrize("new", [b"small", OTHER], ids=["small", "large"])
@pytest.mark.parametrize(
    "write",
    [
        lambda values, new: values.put(KEY, new),
        lambda values, new: values.put_existing(KEY, new),
        lambda values, new: values.put_many({KEY: new}),
        lambda values, new: values.replace(KEY, values.kv.get(KEY), new),
    ],
    ids=["put", "put_existing", "put_many", "replace"],
)
def test_write_deletes_the_chunks_of_the_old_value(
    values: LargeValues, kv: kvclient.Client, write: Callable[..., Steps[Any]], new: bytes
) -> None:
    run(values.put(KEY, LARGE))
    run(write(values, new))
    assert run(values.get(KEY)) == new
    assert kv.count() == (KEYS_PER_LARGE_VALUE if new is OTHER else 1)


def test_deletes_leave_no_keys(values: LargeValues, kv: kvclient.Client) -> None:
    run(values.put_many({KEY: LARGE, b"app/a": LARGE, b"app/b": b"small"}))
    assert [run(values.delete(KEY)), run(values.delete(KEY))] == [True, False]
    assert run(values.get(b"app/a")) == LARGE
    run(values.delete_many([b"app/a", b"app/b"]))
    assert kv.count() == 0


@pytest.mark.parametrize("new", [b"small", OTHER], ids=["small", "large"])
def test_write_whose_condition_fails_leaves_no_keys(
    values: LargeValues, kv: kvclient.Client, new: bytes
) -> None:
    assert not run(values.put_existing(KEY, new))
    assert not run(values.expire(KEY, None))
    assert kv.count() == 0
    assert run(values.replace(KEY, None, LARGE))
    assert not run(values.replace(KEY, None, new))
    assert run(values.get(KEY)) == LARGE
    assert kv.count() == KEYS_PER_LARGE_VALUE


@pytest.mark.parametrize(("first", "second"), [(1_000, 1_000), (None, 1_000), (100, 1_000), (9_000, 1_000)])
def test_chunks_expire_shortly_after_their_value(
    values: LargeValues,
    kv: kvclient.Client,
    advance_time: Callable[[float], None],
    first: float | None,
    second: float,
) -> None:
    run(values.put(KEY, LARGE, first))
    if second != first:
        assert run(values.expire(KEY, second))
    ttls = {item.key: item.ttl_remaining for item in kv.range(keys_only=True)}
    assert second - 100 < ttls.pop(KEY) <= min(ttls.values())
    advance_time(second + 2 * WRITER_TTL_S + 1)
    assert kv.count() == 0


def test_chunks_of_a_persisted_value_do_not_expire(values: LargeValues, kv: kvclient.Client) -> None:
    run(values.put(KEY, LARGE, 1_000))
    assert run(values.expire(KEY, None))
    assert [item.ttl_remaining for item in kv.range(keys_only=True)] == [None] * KEYS_PER_LARGE_VALUE


def test_change_of_the_ttl_does_not_undo_a_concurrent_write(
    values: LargeValues, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(values.put(KEY, LARGE))
    after_call(monkeypatch, kvclient.Client, "get", 3, lambda: run(values.put(KEY, b"new")))
    assert run(values.expire(KEY, 1_000))
    assert run(values.get(KEY)) == b"new"


def test_large_write_collects_the_chunks_that_another_client_left(
    values: LargeValues, kv: kvclient.Client
) -> None:
    run(values.put(KEY, LARGE))
    kv.delete(KEY)
    run(values.put(b"app/other", LARGE))
    assert kv.count() == KEYS_PER_LARGE_VALUE


@pytest.mark.parametrize("commits", [1, 3, 4])
def test_collector_keeps_an_upload_in_progress(
    values: LargeValues, monkeypatch: pytest.MonkeyPatch, commits: int
) -> None:
    after_call(monkeypatch, kvclient.Txn, "commit", commits, lambda: run(values.release([KEY])))
    run(values.put(KEY, LARGE))
    assert run(values.get(KEY)) == LARGE


@pytest.mark.parametrize("junk", [b"junk", b"", b" " + b"k" * 5_000], ids=["no key", "empty", "long key"])
def test_large_write_deletes_a_malformed_record(
    values: LargeValues, kv: kvclient.Client, junk: bytes
) -> None:
    kv.put(b"app/{uploads}/00", junk)
    run(values.put(KEY, LARGE))
    assert kv.count() == KEYS_PER_LARGE_VALUE


@pytest.mark.parametrize(("error", "attempts"), [(kvclient.PermissionDenied, 2), (kvclient.Unavailable, 1)])
def test_large_write_succeeds_if_other_uploads_cannot_be_collected(
    values: LargeValues,
    kv: kvclient.Client,
    monkeypatch: pytest.MonkeyPatch,
    error: type[kvclient.KvError],
    attempts: int,
) -> None:
    """An outage ends the collection, because each further attempt could take a whole timeout."""
    failed = []

    def fail(_: object, prefix: bytes) -> None:
        failed.append(prefix)
        raise error("the upload cannot be deleted")

    kv.put_many({b"app/{uploads}/00": b" app/a", b"app/{uploads}/01": b" app/b"})
    with monkeypatch.context() as patch:
        patch.setattr(kvclient.Client, "delete_prefix", fail)
        run(values.put(KEY, LARGE))
    assert (run(values.get(KEY)), len(failed)) == (LARGE, attempts)


def test_deleting_a_group_keeps_a_value_that_was_written_after_its_key_was_deleted(
    kv: kvclient.Client,
) -> None:
    values = LargeValues(kv, b"app/", b"{group}/")
    run(values.put_many({KEY: LARGE, b"app/old": LARGE}))
    kv.delete(b"app/old")
    run(values.delete_group())
    assert run(values.get(KEY)) == LARGE
    assert kv.count() == KEYS_PER_LARGE_VALUE


def test_deleting_a_group_deletes_an_upload_that_has_just_stopped(kv: kvclient.Client) -> None:
    values = LargeValues(kv, b"app/", b"{group}/")
    steps = values.put(KEY, LARGE)
    result = None
    while kv.count() < 3:
        result = steps.send(result)
    run(values.delete_group())
    assert kv.count() == 0
