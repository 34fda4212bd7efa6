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
from celery.app.task import Context
from celery.exceptions import ChordError
from kombu.exceptions import DecodeError

import kvclient
import kvtesting
from kvclient.contrib.celery import KvnodeBackend
from tests.frameworks.adapter_support import after_call, patient
from tests.frameworks.celery_tasks import create_app
from tests.support.doc_examples import Example, examples
from tests.support.source_files import ROOT

WAIT = {"timeout": 120, "interval": 0.05}
LARGE = "é" * kvclient.VALUE_SIZE_BYTES_MAX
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


@pytest.mark.parametrize("state", ["STARTED", "RETRY", "FAILURE", "REVOKED", "SUCCESS"])
def test_late_state_does_not_replace_a_success(
    kvnode_url: str, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    """In Celery 5.7, another attempt can succeed between the check for a success and the write."""
    backend = backend_of(patient(kvnode_url))
    backend.mark_as_started("id")
    after_call(monkeypatch, kvclient.Client, "get", 1, lambda: backend.mark_as_done("id", "result"))
    backend.store_result("id", None, state)
    assert (backend.get_state("id"), backend.get_result("id")) == ("SUCCESS", "result")


@pytest.mark.parametrize(("retries", "state"), [(0, "FAILURE"), (1, "RETRY")])
def test_retry_replaces_a_failure_unless_a_later_attempt_has_failed(
    kvnode_url: str, retries: int, state: str
) -> None:
    """A worker sends a retry before it stores RETRY. An attempt that is redelivered may still be retried."""
    backend = backend_of(patient(kvnode_url))
    backend.mark_as_failure("id", ValueError(), request=Context(retries=1))
    backend.mark_as_retry("id", ValueError(), request=Context(retries=retries))
    assert backend.get_state("id") == state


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
        return backend.get_result(f"id-{number}")

    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(finish, range(100))) == list(range(100))


@pytest.mark.parametrize("never", [0, None])
def test_zero_and_none_mean_never(kvnode_url: str, kv: kvclient.Client, never: int | None) -> None:
    backend = backend_of(patient(kvnode_url), result_expires=never)
    backend.set(b"group", "value")
    backend.mark_as_done("done", 1)
    backend.mark_as_failure("failed", ValueError())
    assert [item.ttl_remaining for item in kv.range()] == [None] * 3


def test_results_and_failures_expire_as_configured(
    kvnode_url: str, kv: kvclient.Client, advance_time: Callable[[float], None]
) -> None:
    backend = backend_of(patient(kvnode_url), result_expires=1000, result_failure_expires=2000)
    backend.mark_as_done("done", 1)
    backend.mark_as_failure("failed", ValueError())
    for key in ("celery-task-meta-done", "celery-task-meta-failed"):
        assert kv.exists(key)
        advance_time(1001)
        assert not kv.exists(key)


def test_ttl_below_the_minimum_is_rounded_up(
    kvnode_url: str, kv: kvclient.Client, advance_time: Callable[[float], None]
) -> None:
    backend = backend_of(patient(kvnode_url), result_expires=0.001)
    backend.mark_as_done("id", 1)
    backend.apply_chord(("chord", []), None)
    advance_time(1)
    assert kv.count() == 0


def test_compression_keeps_a_large_result_in_one_key(kvnode_url: str, kv: kvclient.Client) -> None:
    backend_of(patient(kvnode_url), result_compression="gzip").mark_as_done("id", LARGE)
    assert backend_of(patient(kvnode_url)).get_result("id") == LARGE
    assert kv.count() == 1


def test_large_states_replace_each_other_and_leave_no_chunks(kvnode_url: str, kv: kvclient.Client) -> None:
    backend = backend_of(patient(kvnode_url))
    for state, result in [("STARTED", LARGE), ("PROGRESS", "small"), ("SUCCESS", LARGE + "!")]:
        backend.store_result("id", result, state)
        assert backend.get_task_meta("id", cache=False)["result"] == result
    assert [meta["result"] for _, meta in backend.get_many(["id"])] == [LARGE + "!"]
    backend.forget("id")
    assert kv.count() == 0


def test_large_results_and_groups_expire_with_their_chunks(
    kvnode_url: str, kv: kvclient.Client, advance_time: Callable[[float], None]
) -> None:
    backend = backend_of(patient(kvnode_url), result_expires=1000)
    backend.mark_as_done("id", LARGE)
    backend.save_group("group", backend.app.GroupResult("group", [backend.app.AsyncResult(LARGE)]))
    assert backend.restore_group("group")[0].id == LARGE
    advance_time(2000)
    assert kv.count() == 0


def test_global_key_prefix_applies_to_chunks_and_chords(kvnode_url: str, kv: kvclient.Client) -> None:
    backend = backend_of(patient(kvnode_url), result_backend_transport_options={"global_keyprefix": "shop:"})
    backend.mark_as_done("id", LARGE)
    backend.apply_chord(("chord", []), None)
    assert kv.count() == kv.count(prefix="shop:")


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


def test_chord_counts_retried_tasks_when_they_succeed(app: Celery) -> None:
    result = chord(app.tasks["flaky"].s(number) for number in range(5))(app.tasks["identity"].s())
    assert result.get(**WAIT) == [[number, "RETRY"] for number in range(5)]


def test_worker_stores_a_large_result_of_a_chord(app: Celery) -> None:
    counts = (1, kvclient.VALUE_SIZE_BYTES_MAX)
    result = chord([app.tasks["repeat"].s("x", count) for count in counts])(app.tasks["identity"].s())
    assert result.get(**WAIT) == result.parent.get(**WAIT) == ["x" * count for count in counts]


def canvas(app: Celery, source: str) -> Any:
    """Build signatures from an expression, in which `value(x)` returns x and `fail()` raises an error."""
    names = {name: app.tasks[name].si for name in ("replace", "extend")}
    names |= {"value": app.tasks["identity"].si, "collect": app.tasks["identity"].s}
    return eval(source, {"chord": chord, "group": group, "fail": lambda: app.tasks["invert"].si(0), **names})


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("value(0) | group(value(1), value(2)), value(0) | value(3)", [[1, 2], 3]),
        ("value(0) | group(value(1), value(0) | group(value(2), value(3))), value(4)", [[1, [2, 3]], 4]),
        ("group(value(1), value(1)), value(2)", [1, 1, 2]),
        ("chord([value(1), value(2)], collect()), value(3)", [[1, 2], 3]),
        ("chord([value(1)], group(collect(), value(2))), value(3)", [[[1], 2], 3]),
        ("value(1).set(ignore_result=True), value(0) | group(value(2), value(3))", [1, [2, 3]]),
        (
            "replace(value(1)), replace(value(0) | value(2)), replace(group(value(3), value(4)))",
            [1, 2, [3, 4]],
        ),
        ("value(0) | group(replace(group(value(1), value(2))), value(3)), value(4)", [[[1, 2], 3], 4]),
        ("extend(extend(value(1), 1), 1), value(2)", [1, 1, 1, 2]),
        ("extend(value(4), 1), value(0) | group(value(2), value(3))", [1, [2, 3], 4]),
    ],
)
def test_body_receives_the_results_in_the_structure_of_the_header(
    app: Celery, header: str, expected: list[Any]
) -> None:
    assert canvas(app, f"chord([{header}], collect())").delay().get(**WAIT) == expected


@pytest.mark.parametrize(
    "entry",
    [
        "fail()",
        "fail() | value(1)",
        "value(1) | group(value(2), fail())",
        "fail() | group(value(1), value(2))",
        "fail() | group(value(1), value(2) | value(3))",
        "fail() | chord([value(1), value(2)], collect())",
        "chord([value(1), fail()], collect()) | group(value(1), value(2)) | value(3)",
        "replace(value(1) | fail())",
        "extend(fail(), 1)",
    ],
)
def test_failure_in_the_header_fails_the_body(app: Celery, entry: str) -> None:
    result = canvas(app, f"chord([{entry}, value(0)], collect())").delay()
    with pytest.raises(ChordError, match="ZeroDivisionError"):
        result.get(follow_parents=False, **WAIT)


def test_body_runs_if_the_pool_process_dies_before_sending_it(
    app: Celery, cluster: kvtesting.Cluster, tmp_path: Path
) -> None:
    death = tmp_path / "death"
    result = chord([app.tasks["die_once"].s(str(death), 1)])(app.tasks["identity"].s())
    wait_until(death.exists)
    cluster.advance_time(10)  # This shortens the wait for the lock of the dead process.
    assert result.get(**WAIT) == [1]


def test_no_result_or_chord_count_is_lost_when_the_leader_is_killed(
    app: Celery, cluster: kvtesting.Cluster, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    header = [app.tasks["identity"].s(number) for number in range(10)]
    header += [app.tasks["wait_for_file"].s(str(gate), number) for number in range(10, 30)]
    result = chord(header)(app.tasks["identity"].s())
    try:
        wait_until(lambda: result.parent.completed_count() == 10)
        cluster.kill_leader(f"{{{result.parent.id}}}")
        gate.touch()
        assert result.get(**WAIT) == list(range(30))
        assert result.parent.get(**WAIT) == list(range(30))
    finally:
        gate.touch()
        cluster.restart()


@pytest.mark.parametrize("example", examples("frameworks/celery.md"), ids=str)
def test_documented_example(example: Example, kvnode_url: str) -> None:
    example.run(patient(kvnode_url))
