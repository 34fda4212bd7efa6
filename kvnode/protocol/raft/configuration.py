"""Who votes in a shard, and who only follows: what counts as a majority, also while the members change.

A change of voters is joint consensus (Ongaro 2014, section 4.3): from the entry that begins it until the one that ends it, both
the old and the new voters must agree, each with a majority of their own. So two groups that can each decide always share a
voter, whatever is changed at once (invariant 5). A configuration is in force from the moment its entry is in the log, committed
or not; one that is removed from the log again brings back the one before.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvapi.v1 import replication_pb2
from kvnode.protocol.raft.quorum import majority
from kvnode.types import Entry, Index, NodeName

ENTRY_CONFIGURATION: Final = int(replication_pb2.ENTRY_KIND_CONFIGURATION)
"""Kind of an entry whose `Command` is a `ConfigureCommand`."""


class Configuration(NamedTuple):
    """The replicas of a shard. `voters` are in order of preference for leadership."""

    voters: tuple[NodeName, ...]
    outgoing: tuple[NodeName, ...] = ()
    """While voters change: those of before, who must agree too."""
    learners: tuple[NodeName, ...] = ()
    """Get the log, and count for nothing (invariant 23)."""

    @property
    def sides(self) -> tuple[tuple[NodeName, ...], ...]:
        """Groups of voters that must each agree with a majority."""
        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)

    @property
    def electorate(self) -> tuple[NodeName, ...]:
        """Everybody who votes, the new voters first."""
        return (
            (*self.voters, *(name for name in self.outgoing if name not in self.voters))
            if self.outgoing
            else self.voters
        )

    @property
    def replicas(self) -> tuple[NodeName, ...]:
        """Everybody who gets the log."""
        return (*self.electorate, *self.learners)

    def has_won(self, votes: Mapping[NodeName, bool]) -> bool:
        """Whether a majority of each side says yes."""
        return all(sum(votes.get(name, False) for name in side) >= majority(len(side)) for side in self.sides)

    def has_lost(self, votes: Mapping[NodeName, bool]) -> bool:
        """Whether a majority of a side says no."""
        return any(
            sum(not votes.get(name, True) for name in side) >= majority(len(side)) for side in self.sides
        )

    def to_command(self) -> replication_pb2.ConfigureCommand:
        """As it stands in the log, and in the store."""
        return replication_pb2.ConfigureCommand(
            voters=self.voters, outgoing=self.outgoing, learners=self.learners
        )

    @classmethod
    def of(cls, command: replication_pb2.ConfigureCommand) -> Configuration:
        """What a log or a store says."""
        return cls(tuple(command.voters), tuple(command.outgoing), tuple(command.learners))


class Configurations:
    """Those that a log holds, with the one that it begins with; the last is in force."""

    def __init__(self, index: Index, first: Configuration, entries: Iterable[Entry]) -> None:
        """`first` was in force at `index`; `entries` follow it."""
        self._known: list[tuple[Index, Configuration]] = [(index, first)]
        self.on_appended([entry for entry in entries if entry.index > index])

    @property
    def last(self) -> Configuration:
        """The one in force."""
        return self._known[-1][1]

    @property
    def last_index(self) -> Index:
        """Where it stands in the log."""
        return self._known[-1][0]

    def on_appended(self, entries: Sequence[Entry]) -> bool:
        """Whether another one is in force now."""
        found = False
        for entry in entries:
            if entry.kind == ENTRY_CONFIGURATION:
                configure = replication_pb2.Command.FromString(entry.data).configure
                self._known.append((entry.index, Configuration.of(configure)))
                found = True
        return found

    def on_truncated(self, first_removed: Index) -> bool:
        """Whether another one is in force now that the entries from `first_removed` on are gone."""
        count = len(self._known)
        while len(self._known) > 1 and self._known[-1][0] >= first_removed:
            self._known.pop()
        return len(self._known) < count

    def on_applied(self, index: Index) -> None:
        """What was replaced up to `index` can never come back."""
        while len(self._known) > 1 and self._known[1][0] <= index:
            self._known.pop(0)
