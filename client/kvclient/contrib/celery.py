"""A result backend for Celery, which `result_backend = "kv://host:port"` selects."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from celery import states
from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import DecodeError, EncodeError

import kvclient
from kvclient.contrib._shared import clamp_ttl, shared_client, undecodable

_TRANSIENT_ERRORS = (
    kvclient.DeadlineExceeded,
    kvclient.NoSpace,
    kvclient.OutcomeUnknown,
    kvclient.Overloaded,
    kvclient.Unavailable,
)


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

    implements_incr = True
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

        An unknown outcome is among them, because Celery repeats only idempotent operations and never `incr`.

        Args:
            exc: The error of the operation.

        Returns:
            True if the cluster was unreachable, overloaded or full.
        """
        return isinstance(exc, _TRANSIENT_ERRORS)

    def get(self, key: bytes) -> bytes | None:
        """Read a key.

        Args:
            key: The key of a task or a group.

        Returns:
            The value, or None if the key does not exist.
        """
        found = self._kv.get(key)
        return None if found is None else found.value

    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Read several keys concurrently.

        Args:
            keys: The keys of tasks.

        Returns:
            The value of each key, or None if the key does not exist.
        """
        found = self._kv.get_many(keys)
        return [None if (item := found[key]) is None else item.value for key in keys]

    def set(self, key: bytes, value: str | bytes) -> None:
        """Write or overwrite a key, which expires after `result_expires`.

        Args:
            key: The key of a task or a group.
            value: The serialized state.

        Raises:
            EncodeError: The value exceeds the size limit.
            KvError: The write failed. Celery ignores return values, so every failure raises.
        """
        self._kv.put(key, _checked(key, value), ttl=_ttl(self.expires))

    def _set_with_state(self, key: bytes, value: str | bytes, state: str) -> None:
        if state == states.SUCCESS:
            self.set(key, value)
            return
        # Celery checks for a stored success before it calls this method, but not atomically. A worker sends a
        # retry before it stores RETRY, so that state could replace the result of the next attempt.
        data = _checked(key, value)
        ttl = _ttl(self._failure_expires if state == states.FAILURE else self.expires)
        while (old := self._kv.get(key)) is None or self._state_of(old) != states.SUCCESS:
            with contextlib.suppress(kvclient.CompareFailed):
                self._kv.compare_and_set(key, data, old.revision if old else 0, ttl=ttl, keep_ttl=False)
                return

    def _state_of(self, found: kvclient.Value) -> Any:
        with _naming_key(found.key):
            return self.decode(found.value)["status"]

    def _get_task_meta_for(self, task_id: str) -> Any:
        with _naming_key(self.get_key_for_task(task_id)):
            return super()._get_task_meta_for(task_id)

    def _restore_group(self, group_id: str) -> Any:
        with _naming_key(self.get_key_for_group(group_id)):
            return super()._restore_group(group_id)

    def delete(self, key: bytes) -> None:
        """Delete a key, which need not exist.

        Args:
            key: The key of a task, a group or a chord.
        """
        self._kv.delete(key)

    def incr(self, key: bytes) -> int:
        """Count a finished task of a chord exactly once, even if the leader fails during the call.

        Args:
            key: The key of the chord.

        Returns:
            The number of finished tasks.
        """
        count = self._kv.increment(key, ttl=_ttl(self.chord_expires)).value
        assert count is not None  # Only an eventual increment has no value.
        return count

    def expire(self, key: bytes, value: float | None) -> None:
        """Replace the TTL of a key. A missing key is not created.

        Args:
            key: The key of a task, a group or a chord.
            value: Seconds from now. With 0 or None, the key never expires.
        """
        if value:
            self._kv.expire(key, clamp_ttl(value))
        else:
            self._kv.persist(key)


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


def _checked(key: bytes, value: str | bytes) -> bytes:
    """Return a value as bytes, if it is within the size limit."""
    data = value.encode() if isinstance(value, str) else value
    if len(data) > kvclient.VALUE_SIZE_BYTES_MAX:
        # A worker treats an EncodeError like an error of the task: it stores the failure and fails the chord.
        raise EncodeError(
            f"cannot store {key.decode()!r}: its {len(data)} bytes exceed kvnode's limit of "
            f"{kvclient.VALUE_SIZE_BYTES_MAX} bytes; set result_compression, or store the data elsewhere and "
            "return a reference to it"
        )
    return data
