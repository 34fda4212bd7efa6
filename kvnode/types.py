"""Types that all packages use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

Shard = int
"""A shard's number, from 0."""
Index = int
"""A place in a shard's log, from 1; 0 is before the first."""
Term = int
"""A Raft term, from 1; 0 is before the first."""
NodeName = str
"""A member's name."""
Seconds = float
"""A monotonic time or a duration."""
Hlc = int
"""A hybrid logical clock stamp: Unix milliseconds << 16 | counter."""


Change = bytes | int | None
"""What a write does to a key: a new value, something to add to the number it holds, or its deletion."""


class Value:
    """In place of a named tuple, for what every request makes: mypyc compiles the making of a class, and leaves that of named
    tuples and dataclasses to the interpreter. Never changed once it is made."""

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
    """One entry of a shard's log, in memory."""

    __slots__ = ("data", "index", "kind", "term")

    def __init__(self, index: Index, term: Term, kind: int, data: bytes) -> None:
        self.index = index
        self.term = term
        self.kind = kind
        """`EntryKind` of replication.proto."""
        self.data = data
        """A serialized `Command`."""

    def _fields(self) -> tuple[object, ...]:
        return self.index, self.term, self.kind, self.data


class HardState(NamedTuple):
    """What Raft must remember before it answers (Ongaro 2014, figure 3.1: currentTerm, votedFor), and the commit index,
    which is only a hint that shortens recovery."""

    term: Term = 0
    vote: NodeName = ""
    commit: Index = 0


class Origin(NamedTuple):
    """Who accepted an eventual write: a node in one of its incarnations."""

    node: NodeName
    incarnation: int


class Txn(NamedTuple):
    """A transaction over several shards. Of two, the smaller is the older."""

    start: Hlc
    id: bytes

    def __str__(self) -> str:
        """Its public name, "start.id"."""
        return f"{self.start}.{self.id.hex()}"
