"""The Raft roles of a replica."""

from __future__ import annotations

import enum
from typing import Final

from kvapi.v1 import replication_pb2

ENTRY_COMMAND: Final = int(replication_pb2.ENTRY_KIND_COMMAND)
"""The kind of an entry that carries a `Command`."""


class Role(enum.Enum):
    """The Raft role of a replica in its shard."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"
