"""Logs who has deleted a prefix, and how many keys that has removed. This helps to find an accident.

The node that the client has called writes the line, regardless of `log.level`. The pages of one deletion are
added up. A flood of small deletions cannot displace a large one.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import structlog

from kvcommon.key_text import quote_key
from kvcommon.keyspaces import prefix_of
from kvnode.codec.messages import DeletePrefixRequest, DeletePrefixResponse, KeyspaceRequest, KeyspaceResponse
from kvnode.observability.activity import covering_prefix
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

    def on_page(self, request: DeletePrefixRequest, response: bytes, user: str, peer: str) -> None:
        """Count the keys in the response of `KV.DeletePrefix`."""
        page = DeletePrefixResponse.decode(response)
        prefix = request.prefix or request.prefix_text.encode()
        self._add(user, prefix, peer, page.deleted, bool(page.next_page_token))

    def on_keyspace_write(self, request: KeyspaceRequest, response: bytes, user: str, peer: str) -> None:
        """Count the keys that a request of etcd's API has deleted in ranges."""
        deletes = (operation.request_delete_range for operation in operations_of(request))
        if any(delete is not None and delete.range_end for delete in deletes):
            for delete, result in executed_deletes(request, KeyspaceResponse.decode(response)):
                if delete.range_end:
                    bounds = bounds_of(prefix_of(request.keyspace), delete.key, delete.range_end)
                    self._add(user, covering_prefix(*bounds), peer, result.deleted, False)

    def _add(self, user: str, prefix: bytes, peer: str, keys: int, has_more: bool) -> None:
        if keys and (user, prefix) not in self._deletions:
            if len(self._deletions) >= 2 * DELETIONS_MAX:
                self._omit(self._largest_first()[DELETIONS_MAX:])
            self._deletions[user, prefix] = _Deletion(peer, self._wall_ms())
        if (deletion := self._deletions.get((user, prefix))) is not None:
            deletion.keys += keys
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
                at_ms=deletion.began_ms,
            )
        self._omit(due[LINES_PER_SECOND:])
        if self._omitted[0]:
            self._logger.info("smaller prefixes deleted", prefixes=self._omitted[0], keys=self._omitted[1])
            self._omitted = [0, 0]
        for deletion in self._deletions.values():
            deletion.is_running = False
