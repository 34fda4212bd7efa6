"""A result backend for Celery, which `result_backend = "kv://host:port"` selects."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from celery import current_task, states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult
from celery.utils.time import get_exponential_backoff_interval
from kombu.exceptions import DecodeError

import kvclient
from kvclient.contrib._chords import Chord, Contents, Status
from kvclient.contrib._large_values import LargeValues, read, run
from kvclient.contrib._shared import clamp_ttl, shared_client, undecodable

logger = logging.getLogger("kvclient")

_RETRIED_ERRORS = (kvclient.TransientError, kvclient.LockTimeout)


class KvnodeBackend(KeyValueStoreBackend):
    """Stores the states and results of Celery's tasks, and counts the finished tasks of chords.

    Celery creates one backend for each thread. All backends of a process with the same URL share a client.

    Args:
        app: The Celery application.
        url: The cluster's `kv://` URL. None or a bare `kv://` uses the environment variable KVCLIENT_URL.
        **options: The options of Celery's base class, such as `expires` in seconds.

    Raises:
        InvalidArgument: The URL is invalid.
    """

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        shared_client(url)  # A worker without a valid URL must not start and consume tasks.
        failure_expires = app.conf.result_failure_expires
        self._failure_expires = (
            self.expires if failure_expires is None else self.prepare_expires(failure_expires)
        )

    @property
    def _kv(self) -> kvclient.Client:
        return shared_client(self.url)

    @property
    def _values(self) -> LargeValues:
        return LargeValues(self._kv, self.task_keyprefix.removesuffix(b"task-meta-"))

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL for the worker's banner. Celery's own method fails on a URL with several hosts.

        Args:
            include_password: Ignored, because the SDK rejects URLs that contain secrets.

        Returns:
            The URL as it was configured.
        """
        return str(self.url or "kv://")

    def prepare_expires(self, value: Any, type: Any = None) -> float | None:
        """Convert an expiry setting to seconds.

        Args:
            value: Seconds or a timedelta. None selects the setting `result_expires`.
            type: Ignored. Celery passes `int`, which would turn half a second into "never".

        Returns:
            The seconds, where 0 and None mean "never".
        """
        seconds: float | None = super().prepare_expires(value, float)
        return seconds

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        """Select the errors after which `result_backend_always_retry` repeats an operation.

        An unknown outcome is among them, because all operations of this backend are idempotent.

        Args:
            exc: The error of the operation.

        Returns:
            True if the cluster was unreachable, overloaded or full.
        """
        return isinstance(exc, _RETRIED_ERRORS)

    def get(self, key: bytes) -> bytes | None:
        """Read a key.

        Args:
            key: The key of a task or a group.

        Returns:
            The value, or None if the key does not exist.
        """
        return run(self._values.get(key))

    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Read several keys concurrently.

        Args:
            keys: The keys of tasks.

        Returns:
            The value of each key, or None if the key does not exist.
        """
        kv = self._kv
        found = kv.get_many(keys)
        return [run(read(kv, found[key])) for key in keys]

    def set(self, key: bytes, value: str | bytes) -> None:
        """Write or overwrite a key, which expires after `result_expires`.

        Args:
            key: The key of a task or a group.
            value: The serialized state.

        Raises:
            KvError: The write failed. Celery ignores return values, so every failure raises.
        """
        run(self._values.put(key, _as_bytes(value), _ttl(self.expires)))

    def _store_result(
        self, task_id: Any, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        """Store a state with a compare-and-set. Celery's own check for a success is not atomic."""
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = task_id.decode() if isinstance(task_id, bytes) else task_id
        retries = getattr(request, "retries", None) or 0
        if state == states.FAILURE and retries:
            meta["retries"] = retries
        key = self.get_key_for_task(task_id)
        value = _as_bytes(self.encode(meta))
        ttl = _ttl(self._failure_expires if state == states.FAILURE else self.expires)
        # Most tasks store one state, so the first attempt does not read, unless it could waste an upload.
        old = self._kv.get(key) if len(value) > kvclient.VALUE_SIZE_BYTES_MAX else None
        while self._may_replace(old, state, retries) and not run(self._values.replace(key, old, value, ttl)):
            old = self._kv.get(key)
        return result

    def _may_replace(self, old: kvclient.Value | None, state: str, retries: int) -> bool:
        if old is None or (value := run(read(self._kv, old))) is None:
            return True
        with _naming_key(old.key):
            meta = self.decode(value)
            if meta["status"] == states.FAILURE and state == states.RETRY:
                # A worker sends a retry before it stores RETRY, so the next attempt may have failed already.
                return retries >= (meta.get("retries") or 0)
            return bool(meta["status"] != states.SUCCESS)

    def _get_task_meta_for(self, task_id: str) -> Any:
        with _naming_key(self.get_key_for_task(task_id)):
            return super()._get_task_meta_for(task_id)

    def _restore_group(self, group_id: str) -> Any:
        with _naming_key(self.get_key_for_group(group_id)):
            return super()._restore_group(group_id)

    def delete(self, key: bytes) -> None:
        """Delete a key, which need not exist.

        Args:
            key: The key of a task or a group.
        """
        run(self._values.delete(key))

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> Any:
        """Poll until a task has finished.

        Args:
            task_id: The id of the task.
            timeout: Seconds after which Celery's `TimeoutError` is raised. None waits indefinitely.
            interval: Seconds between two reads.
            no_ack: Ignored.
            on_interval: Called between two reads. `get()` uses it to raise the error of an earlier task.

        Returns:
            The final state of the task, with its result.
        """
        meta = super().wait_for(task_id, timeout, interval, no_ack, on_interval)
        if on_interval and meta["status"] in states.PROPAGATE_STATES:
            # If a task and its chord fail between two reads, `get()` must still raise the task's own error.
            on_interval()
        return meta

    def apply_chord(self, header_result_args: tuple[str, Iterable[Any]], body: Any, **options: Any) -> None:
        """Create a chord before its first task is sent.

        Args:
            header_result_args: The id of the header and the results of its entries.
            body: Ignored, because the message of each task contains the body.
            **options: Ignored. They configure the backends that poll.
        """
        group_id, entries = header_result_args
        structure = None
        # Celery wraps a generator in a subclass of list, which must not be consumed here. The body of such a
        # header receives a flat list, as with Redis.
        if type(entries) in (list, tuple) and any(isinstance(entry, GroupResult) for entry in entries):
            structure = _as_bytes(self.encode(_nested_ids(entries)))
        self._ensure_retryable(self._chord(group_id).start, structure)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record how many tasks a chord waits for.

        Args:
            group_id: The id of the header.
            chord_size: The number of final tasks in the header, including those of nested groups.
        """
        self._ensure_retryable(self._chord(group_id).set_size, chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Make a chord wait for a task that the current task adds to it.

        Args:
            chord_id: The id of the header.
            result: The `AsyncResult` of the new task.
        """
        index = current_task.request.group_index if current_task else None  # The new task inherits it.
        self._ensure_retryable(self._chord(chord_id).add, index, str(result.id))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        """Count a finished task once, and send or fail the body if all tasks of its chord have finished.

        Args:
            request: The request of the task.
            state: The final state of the task.
            result: The return value or the exception of the task.
            **options: Ignored.
        """
        # Celery also passes a group that follows a failed task. `_fail_chain` counts that group's tasks.
        if request.id and request.group and getattr(request, "subtask_type", None) != "group":
            outcome = self.encode([str(request.id), state, self.encode_result(result, state)])
            self._ensure_retryable(self._count, request, _as_bytes(outcome))

    def _fail_chain(
        self,
        chain: Any,
        exc: Any,
        traceback: Any = None,
        store_result: bool = True,
        state: str = states.FAILURE,
    ) -> None:
        super()._fail_chain(chain, exc, traceback, store_result=store_result, state=state)
        # Celery leaves out the tasks of groups. It also leaves out a task with a stored failure, which has
        # not been counted if it was revoked, or if a worker died after storing the failure.
        for signature in chain if isinstance(chain, Iterable) else ():
            for options in _final_task_options(signature):
                if options.get("chord"):
                    request = Context(options, id=options.get("task_id"), group=options.get("group_id"))
                    self.on_chord_part_return(request, state, exc)

    def _chord(self, group_id: str) -> Chord:
        return Chord(self._kv, self.chord_keyprefix, str(group_id), _ttl(self.chord_expires))

    def _count(self, request: Any, outcome: bytes) -> None:
        chord = self._chord(request.group)
        if chord.count(request.group_index, str(request.id), outcome) in (Status.RUNNING, Status.ENDED):
            return
        failures = 0
        while True:
            with contextlib.ExitStack() as held:
                try:
                    # A redelivered task waits here too, and takes over if the holder has died before sending.
                    lock = held.enter_context(chord.lock())
                    if (status := chord.status()) in (Status.RUNNING, Status.ENDED):
                        return
                    contents = chord.contents() if status is Status.COMPLETE else None
                    if not chord.prepare_end() or lock.lost:
                        continue
                except _RETRIED_ERRORS as error:
                    held.close()
                    failures += 1
                    self._back_off_or_raise(request.group, error, failures)
                    continue
                self._send_body(request, contents)
                try:
                    self._ensure_retryable(chord.end)
                except kvclient.KvError as error:
                    # Celery would count the task again as a failure, which would send the body again.
                    logger.warning(
                        "chord %s has ended, but a redelivered task may send its body again: %s",
                        request.group,
                        error,
                    )
                return

    def _back_off_or_raise(self, group_id: str, error: kvclient.KvError, failures: int) -> None:
        """Wait before the next attempt to prepare a body, which no later task would send."""
        # With `always_retry`, Celery repeats the whole count. After a LockTimeout, the holder sends the body.
        if self.always_retry or isinstance(error, kvclient.LockTimeout) or failures > self.max_retries:
            raise error
        logger.warning("cannot prepare the body of chord %s, and will try again: %s", group_id, error)
        delay_ms = get_exponential_backoff_interval(
            self.base_sleep_between_retries_ms, failures, self.max_sleep_between_retries_ms, full_jitter=True
        )
        self._sleep(delay_ms / 1000)

    def _send_body(self, request: Any, contents: Contents | None) -> None:
        """Send the body with the results of the header, or fail it with a `ChordError`."""
        body = maybe_signature(request.chord, app=self.app)
        if contents is None and any(self.get_state(task_id) == states.SUCCESS for task_id in _task_ids(body)):
            return  # The chord has succeeded, and this task was redelivered after its marker had expired.
        try:
            if contents is None:
                raise ChordError(
                    f"the state of chord {request.group} has expired or was deleted; set "
                    "result_chord_expires to more than the longest time in which no task of a chord finishes"
                )
            with _as_chord_error("Join error"):
                results = self._join(contents)
            with _as_chord_error("Callback error"):
                self.app.amqp._retry_publish(body.delay, results)
        except ChordError as error:
            logger.exception("chord %s failed", request.group)
            self.chord_error_from_stack(body, error)

    def _join(self, contents: Contents) -> list[Any]:
        """Return the argument of the body, or raise the `ChordError` for the first task that has failed."""
        outcomes = [self.decode(outcome) for outcome in contents.results]
        for task_id, state, value in outcomes:
            if state in states.PROPAGATE_STATES:
                cause = self.exception_to_python(value)
                raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        if contents.structure is None:
            return [value for _, _, value in outcomes]
        values = {task_id: value for task_id, _, value in outcomes}
        added = dict(values)

        def arrange(entry: str | list[Any]) -> Any:
            if not isinstance(entry, str):
                return [arrange(child) for child in entry]
            added.pop(entry, None)
            return values[entry]

        header = arrange(self.decode(contents.structure))
        return [*header, *added.values()]


def _nested_ids(results: Iterable[Any]) -> list[Any]:
    return [_nested_ids(entry) if isinstance(entry, GroupResult) else str(entry.id) for entry in results]


def _task_ids(signature: Any) -> Iterator[str]:
    """Yield the ids of a signature and of the signatures that it contains."""
    if task_id := signature.get("options", {}).get("task_id"):
        yield str(task_id)
    if signature.get("subtask_type"):
        for name in ("tasks", "header", "body"):
            parts = signature["kwargs"].get(name) or []
            for part in [parts] if isinstance(parts, dict) else parts:
                yield from _task_ids(part)


def _final_task_options(signature: Any) -> list[dict[str, Any]]:
    """Return the options of the tasks with which a signature ends. A chord counts only these tasks."""
    match signature.get("subtask_type"):
        case "group":
            return [options for task in signature["kwargs"]["tasks"] for options in _final_task_options(task)]
        case "chain":
            return next(filter(None, map(_final_task_options, signature["kwargs"]["tasks"][::-1])), [])
        case "chord":
            return _final_task_options(signature["kwargs"].get("body") or {})
    return [signature.get("options", {})]


@contextlib.contextmanager
def _as_chord_error(step: str) -> Iterator[None]:
    """Convert an error to the `ChordError` with which Celery's own backends report it."""
    try:
        yield
    except ChordError:
        raise
    except Exception as error:
        raise ChordError(f"{step}: {error!r}") from error


@contextlib.contextmanager
def _naming_key(key: bytes) -> Iterator[None]:
    """Add the key to the errors that Celery raises for a value that is not one of its results."""
    try:
        yield
    except (DecodeError, KeyError, TypeError) as error:
        raise DecodeError(str(undecodable(key, "a result of Celery", error))) from error


def _ttl(expires: float | None) -> float | None:
    """Convert Celery's expiry, in which 0 means "never", to a TTL."""
    return clamp_ttl(expires) if expires else None


def _as_bytes(payload: str | bytes) -> bytes:
    return payload.encode() if isinstance(payload, str) else payload
