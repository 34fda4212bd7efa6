"""Tests the Celery result backend, alone and under a real prefork worker."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord, group
from kombu.exceptions import DecodeError, EncodeError

import kvclient
import kvtesting
from kvclient.contrib.celery import KvnodeBackend
from tests.frameworks.adapter_support import after_call, patient
from tests.frameworks.celery_tasks import create_app
from tests.support.doc_examples import Example, examples
from tests.support.source_files import ROOT

WAIT = {"timeout": 120, "interval": 0.05}
UNREACHABLE = "kv://127.0.0.1:1?timeout=0.1"


@pytest.fixture(scope="module")
def cluster() -> Iterator[kvtesting.Cluster]:
    with kvtesting.run_cluster(3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def app(cluster: kvtesting.Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    """Run a prefork worker whose backend has a URL with three hosts, and return a client application."""
    url = patient(f"{cluster.url}/celery")
    directory = tmp_path_factory.mktemp("broker")
    environment = {**os.environ, "RESULT_BACKEND": url, "BROKER_DIRECTORY": str(directory)}
    command = [sys.executable, "-m", "tests.frameworks.celery_tasks"]
    with subprocess.Popen(command, cwd=ROOT, env=environment, process_group=0) as worker:
        try:
            with create_app(url, directory) as app:
                yield app
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)


def backend_of(url: str, **settings: Any) -> KvnodeBackend:
    app = Celery(set_as_current=False)
    app.conf.update(result_backend=url, **settings)
    return app.backend


def wait_until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.02)


def test_entry_point_accepts_a_url_with_several_hosts() -> None:
    """In Celery 5.7, the inherited `as_uri` raises ValueError for this URL, and the worker does not start."""
    url = "kv://127.0.0.1:7401,[::1]:7402/app?timeout=9"
    backend = backend_of(url)
    assert isinstance(backend, KvnodeBackend)
    assert backend.as_uri() == url
    assert pickle.loads(pickle.dumps(backend)).url == url


def test_bare_scheme_uses_the_environment(kv: kvclient.Client) -> None:
    backend_of("kv://").store_result("id", 1, "SUCCESS")
    assert kv.exists("celery-task-meta-id")


def test_each_state_overwrites_the_previous_one(kvnode_url: str) -> None:
    """Celery 5.7 calls `set` again for each state."""
    backend = backend_of(patient(kvnode_url))
    for state in ("STARTED", "PROGRESS", "SUCCESS"):
        backend.store_result("id", state.lower(), state)
        assert (backend.get_state("id"), backend.get_result("id")) == (state, state.lower())
    backend.forget("id")
    assert backend.get_state("id") == "PENDING"


@pytest.mark.parametrize("reads", [1, 2])
def test_late_retry_does_not_replace_a_success(
    kvnode_url: str, monkeypatch: pytest.MonkeyPatch, reads: int
) -> None:
    """In Celery 5.7, the next attempt can succeed between the check for a success and the write of RETRY."""
    backend = backend_of(patient(kvnode_url))
    after_call(monkeypatch, kvclient.Client, "get", reads, lambda: backend.mark_as_done("id", "result"))
    backend.mark_as_retry("id", ValueError())
    assert (backend.get_state("id"), backend.get_result("id")) == ("SUCCESS", "result")


def test_failed_write_raises() -> None:
    """Celery 5.7 ignores the return value of `set`."""
    with pytest.raises((kvclient.Unavailable, kvclient.DeadlineExceeded)):
        backend_of(UNREACHABLE).set(b"key", "value")


def test_always_retry_applies_to_an_unreachable_cluster(caplog: pytest.LogCaptureFixture) -> None:
    backend = backend_of(UNREACHABLE, result_backend_always_retry=True, result_backend_max_retries=2)
    with pytest.raises(Exception, match="failed to store result"):
        backend.store_result("id", 1, "SUCCESS")
    assert caplog.text.count("Retrying") == 2


def test_always_retry_applies_to_a_full_store() -> None:
    assert backend_of(UNREACHABLE).exception_safe_to_retry(kvclient.NoSpace("the store is full"))


@pytest.mark.parametrize("value", ["text", "1", "{}"])
def test_undecodable_value_is_reported_with_its_key(kv: kvclient.Client, value: str) -> None:
    kv.put_many({"celery-task-meta-id": value, "celery-taskset-meta-id": value})
    backend = backend_of("kv://")
    for read in (backend.get_state, backend.restore_group):
        with pytest.raises(DecodeError, match=r"meta-id.*delete the key"):
            read("id")


def test_threads_share_a_backend(kvnode_url: str) -> None:
    """Celery 5.7 uses a backend object from several threads."""
    backend = backend_of(patient(kvnode_url))

    def finish(number: int) -> int:
        backend.store_result(f"id-{number}", number, "SUCCESS")
        assert backend.get_result(f"id-{number}") == number
        return backend.incr(b"chord")

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(finish, range(100))) == list(range(1, 101))


@pytest.mark.parametrize("never", [0, None])
def test_zero_and_none_mean_never(kvnode_url: str, kv: kvclient.Client, never: int | None) -> None:
    """In Celery 5.7, a chord passes both values to `expire`, and must not lose its results."""
    backend = backend_of(patient(kvnode_url), result_expires=never)
    backend.set(b"result", "value")
    backend.incr(b"counter")
    kv.put("expiring", "value", ttl=1000)
    backend.expire(b"expiring", never)
    assert [item.ttl_remaining for item in kv.range()] == [None] * 3


def test_results_failures_and_chords_expire_as_configured(
    kvnode_url: str, kv: kvclient.Client, advance_time: Callable[[float], None]
) -> None:
    backend = backend_of(
        patient(kvnode_url), result_expires=1000, result_chord_expires=2000, result_failure_expires=3000
    )
    backend.mark_as_done("done", 1)
    backend.incr(b"chord")
    backend.mark_as_failure("failed", ValueError())
    backend.mark_as_done("extended", 1)
    backend.expire(backend.get_key_for_task("extended"), 4000)
    for key in ("celery-task-meta-done", "chord", "celery-task-meta-failed", "celery-task-meta-extended"):
        assert kv.exists(key)
        advance_time(1001)
        assert not kv.exists(key)


def test_ttl_below_the_minimum_is_rounded_up(
    kvnode_url: str, kv: kvclient.Client, advance_time: Callable[[float], None]
) -> None:
    backend = backend_of(patient(kvnode_url), result_expires=0.001, result_chord_expires=0.001)
    backend.set(b"result", "value")
    backend.incr(b"counter")
    kv.put("permanent", "value")
    backend.expire(b"permanent", 0.001)
    advance_time(1)
    assert kv.count() == 0


def test_compression_lets_a_large_result_fit(kvnode_url: str) -> None:
    text = "é" * kvclient.VALUE_SIZE_BYTES_MAX
    backend_of(patient(kvnode_url), result_compression="gzip").mark_as_done("id", text)
    assert backend_of(patient(kvnode_url)).get_result("id") == text


def test_task_ids_may_contain_separators_but_must_fit_in_a_key(kvnode_url: str) -> None:
    backend = backend_of(patient(kvnode_url))
    ids = ["a", "a/b", "{a}", "é", "x" * 3_000, "x" * 3_001]
    for task_id in ids:
        backend.mark_as_done(task_id, task_id)
    assert {task_id: meta["result"] for task_id, meta in backend.get_many(ids)} == {
        name: name for name in ids
    }
    with pytest.raises(kvclient.InvalidArgument, match="key"):
        backend.mark_as_done("x" * kvclient.KEY_SIZE_BYTES_MAX, 1)


def test_worker_stores_results_and_failures(app: Celery) -> None:
    assert group(app.tasks["invert"].s(number) for number in (1, 2, 4))().get(**WAIT) == [1, 0.5, 0.25]
    with pytest.raises(ZeroDivisionError):
        app.tasks["invert"].delay(0).get(**WAIT)


def test_chord_of_retried_tasks_is_counted_and_not_polled(app: Celery) -> None:
    """Without `implements_incr`, Celery 5.7 polls the header with the task `celery.chord_unlock`."""
    assert app.backend.implements_incr
    result = chord(app.tasks["flaky"].s(number) for number in range(5))(app.tasks["identity"].s())
    assert result.get(**WAIT) == [[number, "RETRY"] for number in range(5)]


def test_result_that_is_too_large_fails_its_task_and_its_chord(app: Celery) -> None:
    header = [app.tasks["repeat"].s("x", count) for count in (1, kvclient.VALUE_SIZE_BYTES_MAX)]
    result = chord(header)(app.tasks["identity"].s())
    error = result.get(propagate=False, **WAIT)
    assert result.failed()
    assert "exceed kvnode's limit" in str(error)
    with pytest.raises(EncodeError, match="exceed kvnode's limit"):
        result.parent.results[1].get(**WAIT)


def test_no_result_or_chord_count_is_lost_when_the_leader_is_killed(
    app: Celery, cluster: kvtesting.Cluster, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    header = [app.tasks["identity"].s(number) for number in range(10)]
    header += [app.tasks["wait_for_file"].s(str(gate), number) for number in range(10, 30)]
    result = chord(header)(app.tasks["identity"].s())
    counter = app.backend.get_key_for_chord(result.parent.id)
    try:
        wait_until(lambda: app.backend.get(counter) == b"10")
        cluster.kill_leader(b"celery/" + counter)
        gate.touch()
        assert result.get(**WAIT) == list(range(30))
        assert result.parent.get(**WAIT) == list(range(30))
    finally:
        gate.touch()
        cluster.restart()


def test_counts_in_flight_are_exact_when_the_leader_is_killed(cluster: kvtesting.Cluster) -> None:
    backend = backend_of(patient(cluster.url))

    def count(number: int) -> int:
        if number == 50:
            cluster.kill_leader("counter")
        return backend.incr(b"counter")

    try:
        with ThreadPoolExecutor(8) as pool:
            assert sorted(pool.map(count, range(2_000))) == list(range(1, 2_001))
    finally:
        cluster.restart()


@pytest.mark.parametrize("example", examples("frameworks/celery.md"), ids=str)
def test_documented_example(example: Example, kvnode_url: str) -> None:
    example.run(patient(kvnode_url))
