"""Basic types that are shared by all server packages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from kvapi.v1 import kv_pb2

Shard = int
"""A shard number, starting at 0."""
Index = int
"""An index in a shard's log, starting at 1. 0 is the position before the first entry."""
Term = int
"""A Raft term, starting at 1. 0 means that there has been no term yet."""
NodeName = str
"""The name of a cluster member."""
Seconds = float
"""A monotonic time or a duration, in seconds."""
Hlc = int
"""A hybrid logical clock timestamp: Unix milliseconds << 16 | counter."""


Change = bytes | int | None
"""The effect of a write on a key: bytes set the value, an int increments it, and None deletes the key."""

STRONG: Final[int] = kv_pb2.CONSISTENCY_STRONG
EVENTUAL: Final[int] = kv_pb2.CONSISTENCY_EVENTUAL
SESSION: Final[int] = kv_pb2.CONSISTENCY_SESSION
BOUNDED: Final[int] = kv_pb2.CONSISTENCY_BOUNDED

LOCAL_PREFIX: Final = b"l"
"""The key prefix of local rows, which belong to one replica and which a snapshot does not replace."""
META_KEY: Final = b"m"
"""The key of the row that holds a shard's log position. Only a complete side of the shard has this row."""


class Value:
    """The base class of immutable value objects on the request path.

    It replaces NamedTuple and dataclass there, because mypyc compiles the constructors of ordinary classes
    only.
    """

    __slots__ = ()

    def _fields(self) -> tuple[object, ...]:
        raise NotImplementedError

    def __iter__(self) -> Iterator[Any]:
        return iter(self._fields())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Value) and type(other) is type(self) and other._fields() == self._fields()

    def __hash__(self) -> int:
        return hash(self._fields())

    def __repr__(self) -> str:
        return f"{type(self).__name__}{self._fields()}"


class Entry(Value):
    """An entry of a shard's Raft log, in memory."""

    __slots__ = ("data", "index", "kind", "term")

    def __init__(self, index: Index, term: Term, kind: int, data: bytes) -> None:
        self.index = index
        self.term = term
        self.kind = kind
        """An `EntryKind` from replication.proto."""
        self.data = data
        """A serialized `Command`."""

    def _fields(self) -> tuple[object, ...]:
        return self.index, self.term, self.kind, self.data


Tree = tuple[int, int, int]
"""One version of the store's B+tree: a number that identifies the file, the root page and the depth."""


class Span:
    """The first rows in [start, end) of a shard's table, which a scan is about to read."""

    def __init__(
        self,
        start: bytes,
        end: bytes,
        rows_max: int,
        work_max: int,
        reverse: bool = False,
        keys_only: bool = False,
        refers_to: Callable[[bytes], bytes] | None = None,
    ) -> None:
        self.start = start
        self.end = end
        self.rows_max = rows_max
        self.work_max = work_max
        """The limit in the units of `shard.budget`: one for each row, and one for each KiB."""
        self.reverse = reverse
        self.keys_only = keys_only
        self.refers_to = refers_to
        """For the rows of an index, this maps a key to that of another row, which will be read too."""
        self.link_work = 0
        """The work that the scan charges for each link of a long key, in addition to reading it."""
        self.tree: Tree | None = None
        """The tree that a long-running scan reads, or None for the newest. Commits copy what they change."""


Extent = tuple[int, int]
"""The offset and the size in bytes of a part of a file."""


class HardState(NamedTuple):
    """The state that Raft must persist before it responds (Ongaro 2014, figure 3.1: currentTerm, votedFor).

    `commit` is only a hint that shortens recovery.
    """

    term: Term = 0
    vote: NodeName = ""
    commit: Index = 0


class Origin(NamedTuple):
    """The node, and its incarnation, that accepted an eventual write."""

    node: NodeName
    incarnation: int


class Txn(NamedTuple):
    """The identity of a cross-shard transaction. An older transaction compares as smaller."""

    start: Hlc
    id: bytes

    def __str__(self) -> str:
        """Return the public name of the transaction, "start.id"."""
        return f"{self.start}.{self.id.hex()}"
