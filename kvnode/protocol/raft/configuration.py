"""Raft configurations: a shard's voters and learners, and what counts as a quorum.

Voters change by joint consensus (section 4.3). From the entry that starts a change to the entry that ends it,
every decision needs a majority of the old voters and a majority of the new voters. Any two quorums therefore
intersect, however many voters change at once (invariant 5). A configuration takes effect as soon as its entry
is in the log, committed or not. If that entry is truncated, the previous configuration applies again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvapi.v1 import replication_pb2
from kvnode.protocol.raft.quorum import majority
from kvnode.types import Entry, Index, NodeName

ENTRY_CONFIGURATION: Final = int(replication_pb2.ENTRY_KIND_CONFIGURATION)
"""The kind of an entry whose `Command` is a `ConfigureCommand`."""


class Configuration(NamedTuple):
    """The replicas of a shard. `voters` are in order of preference for leadership."""

    voters: tuple[NodeName, ...]
    outgoing: tuple[NodeName, ...] = ()
    """In a joint configuration, the old voters. Otherwise empty."""
    learners: tuple[NodeName, ...] = ()
    """Replicas that receive the log but never count towards a quorum (invariant 23)."""

    @property
    def sides(self) -> tuple[tuple[NodeName, ...], ...]:
        """The groups of voters that each need their own majority."""
        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)

    @property
    def electorate(self) -> tuple[NodeName, ...]:
        """All voters of both groups, the new voters first."""
        if not self.outgoing:
            return self.voters
        return (*self.voters, *(name for name in self.outgoing if name not in self.voters))

    @property
    def replicas(self) -> tuple[NodeName, ...]:
        """All voters and learners."""
        return (*self.electorate, *self.learners)

    def has_won(self, votes: Mapping[NodeName, bool]) -> bool:
        """Return True if a majority of every group has granted its vote."""
        return all(sum(votes.get(name, False) for name in side) >= majority(len(side)) for side in self.sides)

    def has_lost(self, votes: Mapping[NodeName, bool]) -> bool:
        """Return True if a majority of any group has refused its vote."""
        return any(
            sum(not votes.get(name, True) for name in side) >= majority(len(side)) for side in self.sides
        )

    def to_command(self) -> replication_pb2.ConfigureCommand:
        """Return the form in which the log and the store hold this configuration."""
        return replication_pb2.ConfigureCommand(
            voters=self.voters, outgoing=self.outgoing, learners=self.learners
        )

    @classmethod
    def of(cls, command: replication_pb2.ConfigureCommand) -> Configuration:
        """Return the configuration that a command describes."""
        return cls(tuple(command.voters), tuple(command.outgoing), tuple(command.learners))


class Configurations:
    """The initial configuration of a log and those in its entries. The last one is in effect."""

    def __init__(self, index: Index, first: Configuration, entries: Iterable[Entry]) -> None:
        """Start with `first`, which was in effect at `index`, and add those in later `entries`."""
        self._known: list[tuple[Index, Configuration]] = [(index, first)]
        self.on_appended([entry for entry in entries if entry.index > index])

    @property
    def last(self) -> Configuration:
        """The configuration in effect."""
        return self._known[-1][1]

    @property
    def last_index(self) -> Index:
        """The log index of the configuration in effect."""
        return self._known[-1][0]

    def on_appended(self, entries: Sequence[Entry]) -> bool:
        """Add the configurations among new entries. Return True if there were any."""
        found = False
        for entry in entries:
            if entry.kind == ENTRY_CONFIGURATION:
                configure = replication_pb2.Command.FromString(entry.data).configure
                self._known.append((entry.index, Configuration.of(configure)))
                found = True
        return found

    def on_truncated(self, first_removed: Index) -> bool:
        """Drop the configurations from index `first_removed` on. Return True if there were any."""
        count = len(self._known)
        while len(self._known) > 1 and self._known[-1][0] >= first_removed:
            self._known.pop()
        return len(self._known) < count

    def on_applied(self, index: Index) -> None:
        """Drop the configurations that were replaced at or before `index`, since no truncation can restore
        them.
        """
        while len(self._known) > 1 and self._known[1][0] <= index:
            self._known.pop(0)
