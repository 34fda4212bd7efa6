"""Tests the counting of chords. The tests act as workers, and decide when and how often a task ends."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord, group, signals
from celery.app.task import Context
from celery.exceptions import ChordError
from celery.result import AsyncResult
from kombu.exceptions import OperationalError

import kvclient
import kvtesting
from kvclient.contrib import _chords
from tests.frameworks.adapter_support import AWKWARD_IDENTIFIERS, after_call, patient
from tests.support.cluster import create_cluster
from tests.support.harness import SMALL_STORAGE, uri_of
from tests.support.secured import SETTINGS, as_admin, certify, kvctl

LARGE = "x" * 2 * kvclient.VALUE_SIZE_BYTES_MAX
DAY_S = 86_400
AdvanceTime = Callable[[float], None]


def do_nothing(*arguments: Any) -> None:
    pass


class Workflow:
    """An application without workers, which records the messages that it publishes."""

    def __init__(self, url: str) -> None:
        self.app = Celery(set_as_current=False, broker="memory://")
        self.app.conf.update(result_backend=patient(url), result_expires=1_000)
        self.part = self.app.task(name="part", shared=False)(do_nothing)
        self.body = self.app.task(name="body", shared=False)(do_nothing)
        self.requests: list[Context] = []
        self.bodies: list[Any] = []
        """The argument of each body that was sent."""
        self.before_body: Callable[[], object] = lambda: None

    def on_publish(self, headers: dict[str, Any], body: Any, **_: Any) -> None:
        arguments, _options, canvas = body
        if headers["task"] == "body":
            self.before_body()
            self.bodies.append(arguments[0])
        else:
            self.requests.append(Context(headers, **canvas))

    def start(self, size: int) -> AsyncResult:
        return chord([self.part.s() for _ in range(size)])(self.body.s())

    def finish(self, *numbers: int, result: Any = None) -> None:
        """Let the tasks with these numbers succeed. By default, each returns its number."""
        for number in numbers:
            request = self.requests[number]
            self.app.backend.mark_as_done(request.id, number if result is None else result, request)


@pytest.fixture
def flow(kvnode_url: str) -> Iterator[Workflow]:
    workflow = Workflow(kvnode_url)
    signals.before_task_publish.connect(workflow.on_publish)
    yield workflow
    signals.before_task_publish.disconnect(workflow.on_publish)
    workflow.app.control.purge()


def chord_keys(kv: kvclient.Client) -> list[bytes]:
    return [item.key for item in kv.range(keys_only=True) if not item.key.startswith(b"celery-task-meta-")]


def fail_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, count: int) -> None:
    """Let the next `count` calls of a method fail as in an outage."""
    method = getattr(owner, name)
    calls = itertools.count()

    def failing(*arguments: Any, **options: Any) -> Any:
        if next(calls) < count:
            raise kvclient.Unavailable("no node responds")
        return method(*arguments, **options)

    monkeypatch.setattr(owner, name, failing)


def test_body_receives_the_results_in_the_order_of_the_header(flow: Workflow) -> None:
    flow.start(12)
    flow.finish(*reversed(range(12)))
    assert flow.bodies == [list(range(12))]


def test_redelivered_task_counts_once_with_its_first_result(flow: Workflow) -> None:
    flow.start(2)
    flow.finish(0)
    flow.finish(0, result="again")
    flow.app.backend.mark_as_failure(flow.requests[0].id, ValueError(), request=flow.requests[0])
    assert flow.bodies == []
    flow.finish(1)
    assert flow.bodies == [[0, 1]]


@pytest.mark.parametrize("size", [1, 2, 20])
def test_body_is_sent_once_under_concurrent_and_repeated_completions(flow: Workflow, size: int) -> None:
    flow.start(size)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(flow.finish, sorted([*range(size)] * 6)))
    flow.finish(*range(size))
    assert flow.bodies == [list(range(size))]


def test_repeated_completion_during_the_sending_does_not_send_again(
    flow: Workflow, kv: kvclient.Client
) -> None:
    flow.start(1)
    with ThreadPoolExecutor(1) as pool:

        def repeat() -> None:
            flow.before_body = lambda: None
            repeated = pool.submit(flow.finish, 0)
            while sum(b"lock/" in key for key in chord_keys(kv)) < 2 and not repeated.done():
                pass

        flow.before_body = repeat
        flow.finish(0)
    assert flow.bodies == [[0]]


def test_redelivered_task_sends_the_body_if_the_worker_died_before_sending_it(
    flow: Workflow, advance_time: AdvanceTime
) -> None:
    def finish_and_die() -> None:
        flow.before_body = lambda: os.kill(os.getpid(), signal.SIGKILL)
        flow.finish(1)

    flow.start(2)
    flow.finish(0)
    worker = multiprocessing.get_context("fork").Process(target=finish_and_die)
    worker.start()
    worker.join()
    assert worker.exitcode == -signal.SIGKILL
    advance_time(14)  # The task arrives while the dead worker still holds the lock.
    flow.finish(1, 1)
    assert flow.bodies == [[0, 1]]


def test_outage_after_the_sending_does_not_fail_the_task(
    flow: Workflow, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Celery would report the failure to the chord, which would then send the body again."""
    flow.start(1)
    flow.before_body = lambda: fail_calls(monkeypatch, kvclient.Client, "_execute", 1_000)
    flow.finish(0)
    assert flow.bodies == [[0]]


def test_always_retry_repeats_the_recording_of_the_end(
    flow: Workflow, monkeypatch: pytest.MonkeyPatch
) -> None:
    flow.app.conf.result_backend_always_retry = True
    flow.start(1)
    flow.before_body = lambda: fail_calls(monkeypatch, kvclient.Client, "_execute", 1)
    flow.finish(0, 0)
    assert flow.bodies == [[0]]


def test_end_is_recorded_if_the_store_fills_during_the_sending(flow: Workflow) -> None:
    settings = {**SMALL_STORAGE, "storage.store_size_bytes_max": 16 * 1024 * 1024}
    with kvtesting.run_node(settings=settings) as node, kvclient.connect_sync(patient(node.url)) as kv:

        def fill() -> None:
            flow.before_body = lambda: None
            for size in (500_000, 20_000, 1_000):
                with contextlib.suppress(kvclient.NoSpace):
                    for number in itertools.count():
                        kv.put(f"fill/{size}/{number}", os.urandom(size))

        flow.app.conf.result_backend = patient(node.url)
        flow.app.conf.result_backend_always_retry = True
        flow.start(1)
        flow.before_body = fill
        flow.finish(0)
        kv.delete_prefix("fill/")
        flow.finish(0)
    assert flow.bodies == [[0]]


@pytest.mark.parametrize("step", ["status", "contents", "prepare_end"])
def test_outage_after_the_last_count_does_not_lose_the_body(
    flow: Workflow, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """Without `result_backend_always_retry`, no task would come back to this chord."""
    flow.start(1)
    fail_calls(monkeypatch, _chords.Chord, step, 2)
    flow.finish(0)
    assert flow.bodies == [[0]]


def test_body_is_sent_when_the_cluster_returns_after_the_wait_for_the_lock_has_failed(
    flow: Workflow, monkeypatch: pytest.MonkeyPatch
) -> None:
    def end_outage() -> None:
        monkeypatch.setattr(_chords, "_LOCK_WAIT_S", 5.0)
        node.restart()

    monkeypatch.setattr(_chords, "_LOCK_WAIT_S", 0.3)
    with kvtesting.run_node() as node:
        flow.app.conf.result_backend = f"{node.url}?timeout=2"
        flow.start(1)
        after_call(monkeypatch, kvclient.Client, "lock", 1, node.kill_leader)
        after_call(monkeypatch, type(flow.app.backend), "_sleep", 1, end_outage)
        flow.finish(0)
    assert flow.bodies == [[0]]


def test_wait_for_the_lock_ends_in_an_outage_after_max_retries(
    flow: Workflow, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_chords, "_LOCK_WAIT_S", 0.3)
    flow.app.conf.result_backend_max_retries = 1
    with kvtesting.run_node() as node:
        flow.app.conf.result_backend = f"{node.url}?timeout=2"
        flow.start(1)
        after_call(monkeypatch, kvclient.Client, "lock", 1, node.kill_leader)
        with pytest.raises(kvclient.KvError) as raised:
            flow.finish(0)
        assert node.killed
    assert not isinstance(raised.value, kvclient.LockTimeout)
    assert flow.app.backend.exception_safe_to_retry(raised.value)


def test_body_is_sent_after_a_time_in_which_only_reads_succeed(
    flow: Workflow, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lock swallows the errors of its writes, so it times out although it has no holder."""
    acquire = kvclient.Lock.acquire
    refusals = [False] * _chords._LOCK_ATTEMPTS
    flow.start(1)
    monkeypatch.setattr(
        kvclient.Lock,
        "acquire",
        lambda *args, **options: refusals.pop() if refusals else acquire(*args, **options),
    )
    flow.finish(0)
    assert flow.bodies == [[0]]


def test_wait_for_the_lock_ends_if_its_holder_hangs(flow: Workflow, monkeypatch: pytest.MonkeyPatch) -> None:
    def repeat() -> None:
        monkeypatch.setattr(_chords, "_LOCK_WAIT_S", 0.01)
        with pytest.raises(kvclient.LockTimeout, match=flow.requests[0].group) as raised:
            flow.finish(0)
        assert flow.app.backend.exception_safe_to_retry(raised.value)

    flow.start(1)
    flow.before_body = repeat
    flow.finish(0)
    assert flow.bodies == [[0]]


def test_chord_needs_no_permission_outside_the_global_key_prefix(flow: Workflow, tmp_path: Path) -> None:
    cluster = create_cluster(tmp_path / "cluster", 1, 1, SETTINGS, "kvwire")
    with as_admin(authority := certify(cluster)), cluster:
        kvctl(cluster, "role", "set", "shop", "--write", "shop_")
        kvctl(cluster, "user", "set", "worker", "shop")
        url = uri_of(",".join(cluster.endpoints))
        flow.app.conf.result_backend = f"{url}&credentials={authority.issue('user', 'worker')}"
        flow.app.conf.result_backend_transport_options = {"global_keyprefix": "shop_"}
        flow.start(2)
        flow.finish(0, 1, 1)
    assert flow.bodies == [[0, 1]]


def test_chord_ignores_its_tasks_for_a_day_after_its_results_have_expired(
    flow: Workflow, advance_time: AdvanceTime
) -> None:
    result = flow.start(1)
    flow.finish(0)
    advance_time(DAY_S - 1_000)
    flow.finish(0)
    assert (result.state, flow.bodies) == ("PENDING", [[0]])


@pytest.mark.parametrize("shape", ["task", "group", "chain"])
def test_late_task_does_not_fail_a_body_that_has_succeeded(
    flow: Workflow, advance_time: AdvanceTime, shape: str
) -> None:
    errors = []

    @flow.app.task(name="errback", shared=False)
    def errback(request: Context, error: Exception, traceback: str) -> None:
        errors.append(error)

    flow.app.conf.update(result_expires=None, result_chord_expires=100)
    first = flow.body.s().set(task_id="first")
    body = {"task": first, "group": group(first, flow.body.s()), "chain": first | flow.body.s()}[shape]
    body.link_error(errback.s())
    chord([flow.part.s()], body).apply_async(task_id="first" if shape == "task" else None)
    flow.finish(0)
    flow.app.backend.mark_as_done("first", None)
    advance_time(DAY_S + 1)
    flow.finish(0)
    assert errors == []


def test_always_retry_repeats_a_count_whose_outcome_is_unknown(
    flow: Workflow, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_response() -> None:
        raise kvclient.OutcomeUnknown("the response was lost")

    flow.app.conf.result_backend_always_retry = True
    flow.start(2)
    flow.finish(0)
    after_call(monkeypatch, kvclient.Txn, "commit", 1, lose_response)
    flow.app.backend.on_chord_part_return(flow.requests[1], "SUCCESS", 1)
    assert flow.bodies == [[0, 1]]


def test_tasks_may_finish_before_the_size_is_known(flow: Workflow) -> None:
    def header() -> Iterator[Any]:
        for number in range(6):
            flow.finish(*range(len(flow.requests)))
            assert flow.bodies == [], number
            yield flow.part.s()

    chord(header())(flow.body.s())
    flow.finish(*range(6))
    assert flow.bodies == [list(range(6))]


def test_setting_the_size_renews_the_whole_chord(flow: Workflow, advance_time: AdvanceTime) -> None:
    backend = flow.app.backend
    flow.start(2)
    flow.finish(0)
    for _ in range(3):
        advance_time(900)
        backend.set_chord_size(flow.requests[0].group, 2)
    flow.finish(1)
    assert flow.bodies == [[0, 1]]


def test_setting_the_size_does_not_revive_an_expired_chord(flow: Workflow, advance_time: AdvanceTime) -> None:
    result = flow.start(2)
    flow.finish(0)
    advance_time(1_001)
    flow.app.backend.set_chord_size(flow.requests[0].group, 2)
    flow.finish(1)
    assert result.state == "FAILURE"


def test_group_at_the_end_of_a_chain_leaves_no_key(flow: Workflow, kv: kvclient.Client) -> None:
    """Celery sets a size for the id of that group too, although it is not the header of a chord."""
    chord([flow.part.s() | group(flow.part.s(), flow.part.s()), flow.part.s()])(flow.body.s())
    flow.app.signature(flow.requests[0].chain[0]).delay()
    flow.finish(1, 2, 3)
    assert flow.bodies == [[[2, 3], 1]]
    assert len(chord_keys(kv)) == 1


def test_task_that_is_added_twice_counts_once(flow: Workflow) -> None:
    """A redelivered task calls `add_to_chord` again."""
    flow.start(1)
    flow.part.push_request(**vars(flow.requests[0]))
    for _ in range(2):
        flow.part.add_to_chord(flow.part.s().set(task_id="added"))
    flow.finish(0)
    assert flow.bodies == []
    flow.finish(1, 2)
    assert [sorted(results) for results in flow.bodies] == [[0, 1]]


def test_frozen_chord_runs_again_when_it_is_applied_again(flow: Workflow) -> None:
    frozen = chord([flow.part.s(), flow.part.s()], flow.body.s())
    frozen.freeze()
    for first in (0, 2):
        frozen.delay()
        flow.finish(first, first + 1)
    assert flow.requests[0].group == flow.requests[2].group
    assert flow.bodies == [[0, 1], [2, 3]]


def test_late_retry_of_the_end_does_not_end_the_next_run(kv: kvclient.Client) -> None:
    """The first worker has lost its lock, and the second one dies before it sends the body."""
    first, second, third = (_chords.Chord(kv, b"chord-", "frozen", 1_000) for _ in range(3))

    def run_until_sending(worker: _chords.Chord) -> None:
        worker.start(None)
        worker.set_size(1)
        worker.count(0, "task", b"result")
        assert worker.prepare_end()

    run_until_sending(first)
    first.end()
    run_until_sending(second)
    first.end()
    assert third.count(0, "task", b"result") is _chords.Status.COMPLETE
    assert third.contents() == _chords.Contents([b"result"], None)
    assert third.prepare_end()
    third.end()
    assert third.status() is _chords.Status.ENDED


def test_chord_that_is_applied_again_while_it_runs_keeps_its_count(flow: Workflow) -> None:
    """A redelivered task sends the next step of its chain again."""
    frozen = chord([flow.part.s(), flow.part.s()], flow.body.s())
    frozen.freeze()
    frozen.delay()
    flow.finish(0)
    frozen.delay()
    flow.finish(1, 2, 3)
    assert flow.bodies == [[0, 1]]


def test_chords_with_awkward_ids_are_independent(flow: Workflow) -> None:
    names = [name for name in AWKWARD_IDENTIFIERS if 0 < len(name) < 100 and name != "\ud800"]
    for name in names:
        chord([flow.part.s().set(task_id=name)], flow.body.s(), task_id=name).apply_async(
            task_id=f"body {name}"
        )
    assert [request.group for request in flow.requests] == names
    flow.finish(*range(len(names)))
    assert flow.bodies == [[number] for number in range(len(names))]


@pytest.mark.parametrize("mark", ["mark_as_failure", "mark_as_revoked"])
def test_failed_task_fails_the_body_once_all_tasks_have_finished(flow: Workflow, mark: str) -> None:
    errors = []

    @flow.app.task(name="errback", shared=False)
    def errback(request: Context, error: Exception, traceback: str) -> None:
        errors.append(error)

    result = chord([flow.part.s(), flow.part.s()])(flow.body.s().on_error(errback.s()))
    failed = flow.requests[0]
    getattr(flow.app.backend, mark)(failed.id, ValueError("broken"), request=failed)
    assert result.state == "PENDING"
    flow.finish(1, 1)
    with pytest.raises(ChordError, match=f"Dependency {failed.id} raised .*broken"):
        result.get(timeout=0, follow_parents=False)
    assert (len(errors), flow.bodies) == (1, [])


def test_get_raises_the_error_of_the_task_if_the_chord_fails_between_two_polls(flow: Workflow) -> None:
    """Celery 5.7 raises the `ChordError` of the body in this case, but the task's own error with Redis."""
    result = flow.start(1)
    request = flow.requests[0]
    with pytest.raises(ZeroDivisionError):
        result.get(
            interval=0.01,
            on_interval=lambda _: flow.app.backend.mark_as_failure(
                request.id, ZeroDivisionError(), request=request
            ),
        )


def test_failure_counts_the_rest_of_its_chain_even_if_that_was_revoked(flow: Workflow) -> None:
    """Celery 5.7 assumes that a task with a stored failure or revocation has been counted."""
    result = chord([flow.part.s() | flow.part.s().set(task_id="last")])(flow.body.s())
    flow.app.backend.mark_as_revoked("last")
    flow.app.backend.mark_as_failure(flow.requests[0].id, ValueError(), request=flow.requests[0])
    assert result.state == "FAILURE"


def test_unreachable_broker_fails_the_body(flow: Workflow, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise OperationalError("connection refused")

    result = flow.start(1)
    monkeypatch.setattr(flow.app, "send_task", refuse)
    flow.finish(0)
    with pytest.raises(ChordError, match="connection refused"):
        result.get(timeout=0)


@pytest.mark.parametrize("first", [0, "x" * 900_000, LARGE], ids=["small", "medium", "large"])
def test_chord_outlasts_its_results_while_tasks_finish(
    flow: Workflow, advance_time: AdvanceTime, first: Any
) -> None:
    """The nested group shows that the structure of the header is kept too."""
    nested = flow.part.s() | group(flow.part.s(), flow.part.s())
    chord([nested, *(flow.part.s() for _ in range(6))])(flow.body.s())
    flow.app.signature(flow.requests[0].chain[0]).delay()
    flow.finish(1, 2, 3, result=first)
    for number in range(4, 9):
        advance_time(900)
        flow.finish(number)
    assert flow.bodies == [[[7, 8], first, first, first, 4, 5, 6]]


@pytest.mark.parametrize("successor", [1, 2], ids=["same task", "later task"])
def test_failed_renewal_is_repeated(
    flow: Workflow, advance_time: AdvanceTime, monkeypatch: pytest.MonkeyPatch, successor: int
) -> None:
    flow.start(6)
    flow.finish(0)
    advance_time(400)
    flow.finish(5)
    advance_time(900)
    fail_calls(monkeypatch, kvclient.Client, "range", 1)
    with pytest.raises(kvclient.Unavailable):
        flow.finish(1)
    if successor == 2:
        advance_time(300)
    flow.finish(successor)
    advance_time(900)
    flow.finish(2)
    advance_time(900)
    flow.finish(3, 4)
    assert flow.bodies == [list(range(6))]


def test_results_outlast_a_failed_renewal_that_the_next_task_does_not_repeat(
    flow: Workflow, advance_time: AdvanceTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each task finishes nearly as late as it can. Task 2 finds the claim of task 1, and does not renew."""
    flow.start(5)
    flow.finish(0)
    advance_time(450)
    flow.finish(4)
    advance_time(950)
    fail_calls(monkeypatch, kvclient.Client, "range", 1)
    with pytest.raises(kvclient.Unavailable):
        flow.finish(1)
    advance_time(80)
    flow.finish(2)
    advance_time(950)
    flow.finish(3)
    assert flow.bodies == [list(range(5))]


def test_tasks_that_finish_during_a_renewal_do_not_renew(
    flow: Workflow, advance_time: AdvanceTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    def finish_others() -> None:
        fail_calls(monkeypatch, kvclient.Client, "range", 1)
        flow.finish(1, 2)

    flow.start(4)
    advance_time(900)
    after_call(monkeypatch, kvclient.Client, "range", 1, finish_others)
    flow.finish(0)
    assert flow.app.backend.get_state(flow.requests[2].id) == "SUCCESS"


def test_chord_without_progress_fails_and_names_the_setting(
    flow: Workflow, advance_time: AdvanceTime
) -> None:
    flow.app.conf.result_chord_expires = 100
    result = flow.start(2)
    flow.finish(0)
    advance_time(101)
    flow.finish(1)
    with pytest.raises(ChordError, match="result_chord_expires"):
        result.get(timeout=0)


def test_body_never_receives_incomplete_results(flow: Workflow, kv: kvclient.Client) -> None:
    result = flow.start(2)
    flow.finish(0)
    (key,) = (key for key in chord_keys(kv) if flow.requests[0].id.encode() in key)
    kv.delete(key)
    flow.finish(1)
    assert (result.state, flow.bodies) == ("FAILURE", [])


@pytest.mark.parametrize("never", [0, None])
def test_chord_need_not_expire(flow: Workflow, kv: kvclient.Client, never: int | None) -> None:
    flow.app.conf.result_expires = never
    flow.start(2)
    flow.finish(0)
    assert {item.ttl_remaining for item in kv.range()} == {None}


def test_abandoned_chord_expires(flow: Workflow, kv: kvclient.Client, advance_time: AdvanceTime) -> None:
    flow.start(3)
    flow.finish(0)
    flow.finish(1, result=LARGE)
    advance_time(4_000)
    assert kv.count() == 0


def test_finished_chord_leaves_one_key_that_expires(
    flow: Workflow, kv: kvclient.Client, advance_time: AdvanceTime
) -> None:
    flow.start(2)
    for request in flow.requests * 2:
        flow.app.backend.mark_as_done(request.id, LARGE, request, store_result=False)
    assert flow.bodies == [[LARGE, LARGE]]
    assert kv.count() == 1
    advance_time(DAY_S + 1)
    assert kv.count() == 0


def test_large_chord_needs_one_request_for_each_task(
    flow: Workflow, advance_time: AdvanceTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The results exceed the size of a range page, and are renewed in several transactions."""
    size = 300
    results = [f"{number:15000}" for number in range(size)]
    flow.start(size)
    requests = []
    execute = kvclient.Client._execute
    monkeypatch.setattr(kvclient.Client, "_execute", lambda *call: requests.append(0) or execute(*call))
    for number, request in enumerate(flow.requests):
        if number in (150, 151, 152):
            advance_time(900)
        flow.app.backend.on_chord_part_return(request, "SUCCESS", results[number])
    assert flow.bodies == [results]
    assert size < len(requests) < 1.2 * size


def test_body_is_sent_once_when_the_leader_is_killed_during_the_counts(
    flow: Workflow, kvnode_cluster: kvtesting.Cluster
) -> None:
    def finish(number: int) -> None:
        if number == 30:
            kvnode_cluster.kill_leader(f"{{{flow.requests[0].group}}}")
        flow.finish(number)

    flow.app.conf.result_backend = patient(kvnode_cluster.new_namespace_url())
    flow.start(100)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(finish, range(100)))
    assert flow.bodies == [list(range(100))]
