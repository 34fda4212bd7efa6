"""Schedules the responses of one watch stream, for the native API and for etcd's."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from kvnode.errors import KvnodeError
from kvnode.runtime.response_memory import Sender, StreamClaim
from kvnode.runtime.waiters import resolve
from kvnode.watch.event_batch import Budget

if TYPE_CHECKING:
    from kvnode.watch.manager import WatchManager

ROUND_SIZE_BYTES_MAX: Final = 256 * 1024
"""The bytes that a stream is given at once, which bounds the memory for a client that never reads."""


class StreamOutput[T]:
    """The sending side of a stream whose watches have the type `T`. The `WatchManager` serves it.

    Nothing is produced until the client has taken the previous responses and the node has memory for more.
    This is not a base class, because etcd's stream is interpreted and cannot inherit from a compiled class.
    """

    def __init__(
        self,
        manager: WatchManager,
        user: str,
        connection: str,
        sender: Sender,
        produce: Callable[[Budget], None],
        end_watches: Callable[[], None],
    ) -> None:
        """Create the output. `produce` moves events from the watches in `due` to `queued`."""
        self._manager = manager
        self._produce = produce
        self._end_watches = end_watches
        self.claim = StreamClaim(
            manager.responses, user, connection, sender, partial(manager.on_response_memory, self)
        )
        self.due: OrderedDict[T, None] = OrderedDict()
        """The watches that have something to send, in the order in which they are served."""
        self.queued: list[bytes] = []
        """The serialized responses that the client takes next."""
        self.error: KvnodeError | None = None
        """The error with which the call ends, if any."""
        self.is_finished = False
        """True if the call ends after the queued responses."""
        self.is_closed = False
        self.waiting_since = 0.0
        """The time at which the client last became ready for responses."""
        self._waiter: asyncio.Future[list[bytes]] | None = None

    def responses(self) -> asyncio.Future[list[bytes]]:
        """Return a future for the next serialized responses. An empty list means that the stream ended."""
        self.claim.set(0)
        self._waiter = self._manager.loop.create_future()
        self.waiting_since = self._manager.clock()
        self.maybe_schedule()
        return self._waiter

    def on_due(self, watch: T) -> None:
        """Queue a watch that has something to send."""
        self.due[watch] = None
        if len(self.due) == 1:
            self.maybe_schedule()

    def maybe_schedule(self) -> None:
        """Ask the manager for a turn if the client is ready and there is something to send."""
        if self._waiter is not None and (self.due or self.queued or self.is_finished):
            self._manager.on_ready(self)

    def serve(self, budget: Budget) -> None:
        """Deliver the next responses, as far as the budget allows."""
        if self._waiter is None or not (self.is_finished or self.claim.may_produce()):
            return
        self._produce(budget)
        self.claim.on_produced(self.queued)
        if self.queued or self.is_finished:
            resolve(self._waiter, self.queued)
            self._waiter = None
            self.queued = []
        self.maybe_schedule()

    def close(self, error: KvnodeError | None = None) -> None:
        """End all watches, and end the call after the queued responses. Only the first call has an effect."""
        if self.is_closed:
            return
        self.is_closed = True
        self._end_watches()
        # Both callbacks refer to the stream, which refers to this object.
        self._produce = _do_nothing
        self._end_watches = _do_nothing
        self.error = error
        self.is_finished = True
        self._manager.streams.pop(self, None)
        self.claim.close()
        self.maybe_schedule()


def _do_nothing(_: object = None) -> None:
    pass
