"""Plans the configuration changes that move a shard from its current replicas to its target replicas.

The functions are pure, and the shard's leader proposes one step at a time. To go from {n1, n2, n3} to {n1,
n2, n4}:

1. Add n4 as a learner. The quorum is unchanged, so a node that never starts blocks nothing (etcd issue 3505).
2. Once n4 has caught up, enter the joint configuration of {n1, n2, n4} and {n1, n2, n3}.
3. Leave it for {n1, n2, n4}, with n3 as a learner. Only a leader that remains a voter takes this step. A
   departing leader could be the only replica with the entry, and then no other replica could win an election
   (openraft issue 2091).
4. Remove n3 once the cluster map no longer routes the shard's requests to it.

Voters never change one by one. Replacing a lost n3 that way passes through four or two voters, where one more
failure stops the shard (CockroachDB issue 12768).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.protocol.raft.configuration import Configuration
from kvnode.types import NodeName


def next_configuration(
    current: Configuration,
    voters: Sequence[NodeName],
    followers: Sequence[NodeName],
    serving: Sequence[NodeName],
    is_close: Callable[[NodeName], bool],
) -> Configuration | None:
    """Return the configuration to propose next, or None if the target is reached or a learner is still
    behind.

    `serving` lists the nodes that currently receive the shard's requests and so must be kept up to date.
    """
    goal = tuple(voters)
    if current.outgoing:
        return Configuration(current.voters, (), _others((*followers, *serving), current.voters))
    new_voters = _others(goal, current.voters)
    learners = _others((*new_voters, *followers, *serving), current.voters)
    if any(name not in current.learners for name in learners) or (
        not new_voters and len(learners) < len(current.learners)
    ):
        return Configuration(current.voters, (), learners)
    if current.voters == goal:
        return None
    if not new_voters and len(goal) == len(current.voters):
        return current._replace(voters=goal)  # Only the order of preference changes.
    if not all(is_close(name) for name in new_voters):
        return None
    return Configuration(goal, current.voters, _others(learners, (*goal, *current.voters)))


def is_reached(
    current: Configuration,
    voters: Sequence[NodeName],
    followers: Sequence[NodeName],
    is_close: Callable[[NodeName], bool],
) -> bool:
    """Return True if the shard has its target replicas and the non-voting ones have caught up."""
    return (
        not current.outgoing
        and current.voters == tuple(voters)
        and all(name in current.learners and is_close(name) for name in followers)
    )


def _others(names: Sequence[NodeName], than: Sequence[NodeName]) -> tuple[NodeName, ...]:
    return tuple(name for name in dict.fromkeys(names) if name not in than)
