"""Logs who has deleted a prefix, and how many keys that has removed. This helps to find an accident.

The node that the client has called writes the line, regardless of `log.level`. The pages of one deletion are
added up. A flood of small deletions cannot displace a large one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from kvcommon.key_text import quote_key
from kvcommon.keyspaces import prefix_of
from kvcommon.times import time_text
from kvnode.codec.messages import (
    DeletePrefixRequest,
    DeletePrefixResponse,
    EtcdDeleteRangeRequest,
    KeyspaceRequest,
    KeyspaceResponse,
)
from kvnode.observability.activity import covering_prefix
from kvnode.observability.stages import Timeline
from kvnode.runtime.lifecycle import Subsystem
from kvnode.shard.keyspace.deletion import executed_deletes
from kvnode.shard.keyspace.requests import bounds_of, operations_of

LINES_PER_SECOND = 20
DELETIONS_MAX = 1_000
"""The deletions that are tracked separately. Above twice this number, the smallest are added up."""


@dataclass(slots=True)
class _Deletion:
    peer: str
    began_ms: int
    keys: int = 0
    is_unknown: bool = False
    """True if a call has ended without a count, so that more keys may have been deleted."""
    is_running: bool = False
    """True if a page has arrived since the last second, and has announced another one."""


class DeletionLog(Subsystem):
    """The prefix deletes that clients have made through this node, until they are logged."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._deletions: dict[tuple[str, bytes], _Deletion] = {}
        self._omitted: list[int] = [0, 0]
        """The number of deletions that get no line of their own, and the number of their keys."""
        self._logger = structlog.wrap_logger(None, wrapper_class=structlog.BoundLogger, component="audit")

    def on_page(self, request: DeletePrefixRequest, response: bytes | None, call: Timeline) -> None:
        """Count the keys in the response of `KV.DeletePrefix`. It is None if the outcome is unknown."""
        page = DeletePrefixResponse.decode(response or b"")
        prefix = request.prefix or request.prefix_text.encode()
        self._add(call, prefix, None if response is None else page.deleted, bool(page.next_page_token))

    def on_keyspace_write(self, request: KeyspaceRequest, response: bytes | None, call: Timeline) -> None:
        """Count the keys that a request of etcd's API has deleted in ranges, like `on_page`."""
        if request.drop is not None:  # The keys are deleted later, in the background.
            self._add(call, prefix_of(request.keyspace), None, False)
        deletes = (operation.request_delete_range for operation in operations_of(request))
        counts: list[tuple[EtcdDeleteRangeRequest, int | None]] = [
            (delete, None) for delete in deletes if delete is not None and delete.range_end
        ]
        if counts and response is not None:
            executed = executed_deletes(request, KeyspaceResponse.decode(response))
            counts = [(delete, result.deleted) for delete, result in executed if delete.range_end]
        for delete, keys in counts:
            bounds = bounds_of(prefix_of(request.keyspace), delete.key, delete.range_end)
            self._add(call, covering_prefix(*bounds), keys, False)

    def _add(self, call: Timeline, prefix: bytes, keys: int | None, has_more: bool) -> None:
        user = call.user
        if keys != 0 and (user, prefix) not in self._deletions:
            if len(self._deletions) >= 2 * DELETIONS_MAX:
                self._omit(self._largest_first()[DELETIONS_MAX:])
            began_ms = self._wall_ms() - math.ceil(1000 * (call.ended - call.began))
            self._deletions[user, prefix] = _Deletion(call.peer or "", began_ms)
        if (deletion := self._deletions.get((user, prefix))) is not None:
            deletion.keys += keys or 0
            deletion.is_unknown |= keys is None
            deletion.is_running = has_more

    def _largest_first(self) -> list[tuple[str, bytes]]:
        return sorted(self._deletions, key=lambda name: -self._deletions[name].keys)

    def _omit(self, names: list[tuple[str, bytes]]) -> None:
        self._omitted[0] += len(names)
        self._omitted[1] += sum(self._deletions.pop(name).keys for name in names)

    def every_second(self) -> None:
        """Log the deletions that have finished or stalled."""
        self._write(False)

    def stop(self) -> None:
        """Log all deletions."""
        self._write(True)

    def _write(self, is_last: bool) -> None:
        due = [name for name in self._largest_first() if is_last or not self._deletions[name].is_running]
        for user, prefix in due[:LINES_PER_SECOND]:
            deletion = self._deletions.pop((user, prefix))
            self._logger.info(
                "prefix deleted",
                prefix=quote_key(prefix)[1:],
                keys=deletion.keys,
                user=user or "anonymous",
                peer=deletion.peer,
                began=time_text(deletion.began_ms),
                **({"note": "more keys may have been deleted"} if deletion.is_unknown else {}),
            )
        self._omit(due[LINES_PER_SECOND:])
        if self._omitted[0]:
            self._logger.info("smaller prefixes deleted", prefixes=self._omitted[0], keys=self._omitted[1])
            self._omitted = [0, 0]
        for deletion in self._deletions.values():
            deletion.is_running = False
