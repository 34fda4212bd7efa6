"""The one rule for calls to a shard's leader: when to stop waiting, and when to try again.

- A call ends when its node has been replaced as the shard's leader and does not respond. A frozen host closes
  no connection, so the call would otherwise wait for its deadline.
- A call is repeated after a transient error, if the error is definite or the request is repeatable. A request
  is repeatable if it only reads, is idempotent, or has a request id (invariant 12).
- After an attempt with an unknown outcome, no error is definite any more.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from kvnode.errors import KvnodeError
from kvnode.peer.relay import Relay
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.lifecycle import Subsystem
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

BACKOFF_MIN: Seconds = 0.01
BACKOFF_MAX: Seconds = 0.1
REPLACED_WAIT_MAX: Seconds = 1.0
"""The time that a former leader gets for its response while it seems to be well, as after a transfer."""


class Retries:
    """The failed attempts of one request, which may be repeated until the event loop time `until`."""

    def __init__(self, until: Seconds, is_repeatable: bool) -> None:
        self.until = until
        self._is_repeatable = is_repeatable
        self._failures = 0
        self.is_in_doubt = False
        """True if an attempt may have taken effect."""

    def on_failure(self, error: KvnodeError, is_transient: bool, now: Seconds) -> Seconds | None:
        """Record a failed attempt. Return the delay before the next one, or None if there must be none."""
        self.is_in_doubt = self.is_in_doubt or not error.definite
        if not is_transient or (self.is_in_doubt and not self._is_repeatable) or now >= self.until:
            return None
        self._failures += 1
        return min(BACKOFF_MAX, BACKOFF_MIN * (1 << min(self._failures - 1, 6)), self.until - now)


@dataclass(frozen=True)
class ReplacedLeaders(Subsystem):
    """Ends the relayed calls that wait for a node although another one serves their shard by now."""

    relay: Relay
    shard_map: ShardMap
    replicas: Mapping[Shard, Replica]
    is_silent: Callable[[NodeName], bool]
    is_stopping: Callable[[NodeName], bool]

    def tick(self) -> None:
        """Check the calls in flight."""
        self.relay.abandon_calls(self._patience)

    def _patience(self, shard: Shard, peer: NodeName) -> Seconds | None:
        """Return how long the calls to a replaced node may still wait, or None if it is not replaced."""
        replica = self.replicas.get(shard)
        if replica is None:  # This node does not learn of elections, so any other replica will do.
            has_other = any(not self.is_silent(name) for name in self.shard_map.replicas[shard])
            is_replaced = has_other and self.is_silent(peer)
        else:
            is_replaced = replica.raft.leader not in ("", peer)
        if not is_replaced:
            return None
        return 0.0 if self.is_silent(peer) and not self.is_stopping(peer) else REPLACED_WAIT_MAX
