"""The next step from a shard's replicas as they are to those that it shall have: always joint consensus, one change at a time.

Pure; the shard's leader takes the steps. From {n1, n2, n3} to {n1, n2, n4}:

1. {n1, n2, n3}, n4 learns. No quorum has changed, so a newcomer that never starts blocks nobody (etcd issue 3505).
2. Once n4 is close behind: {n1, n2, n4} and {n1, n2, n3} must both agree.
3. {n1, n2, n4}, n3 learns. Only a leader that stays takes this step: one that leaves would be the only one to have it, and
   nobody else could win an election (openraft issue 2091).
4. When everybody knows that n3 serves the shard no more: {n1, n2, n4}.

Never voter by voter: a lost n3 would be replaced through four voters or two, where one more failure stops the shard (cockroach
issue 12768).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.protocol.raft.configuration import Configuration
from kvnode.types import NodeName


def next_configuration(
    known: Configuration,
    voters: Sequence[NodeName],
    followers: Sequence[NodeName],
    serving: Sequence[NodeName],
    is_close: Callable[[NodeName], bool],
) -> Configuration | None:
    """What the leader puts into the log now; None: nothing, it is as it shall be, or somebody is still behind.

    `serving`: who is asked for the shard's data now, and so must be kept up to date.
    """
    goal = tuple(voters)
    if known.outgoing:
        return Configuration(known.voters, (), _others((*followers, *serving), known.voters))
    newcomers = _others(goal, known.voters)
    learners = _others((*newcomers, *followers, *serving), known.voters)
    if any(name not in known.learners for name in learners) or (
        not newcomers and len(learners) < len(known.learners)
    ):
        return Configuration(known.voters, (), learners)
    if known.voters == goal:
        return None
    if not newcomers and len(goal) == len(known.voters):
        return known._replace(voters=goal)  # Another order of preference.
    if not all(is_close(name) for name in newcomers):
        return None
    return Configuration(goal, known.voters, _others(learners, (*goal, *known.voters)))


def is_reached(
    known: Configuration,
    voters: Sequence[NodeName],
    followers: Sequence[NodeName],
    is_close: Callable[[NodeName], bool],
) -> bool:
    """Whether the shard has the replicas that it shall have, and all of them can serve."""
    return (
        not known.outgoing
        and known.voters == tuple(voters)
        and all(name in known.learners and is_close(name) for name in followers)
    )


def _others(names: Sequence[NodeName], than: Sequence[NodeName]) -> tuple[NodeName, ...]:
    return tuple(name for name in dict.fromkeys(names) if name not in than)
