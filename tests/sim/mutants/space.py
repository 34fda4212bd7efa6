"""Mutants of space accounting, which make a full store impossible to empty."""

from __future__ import annotations

from .mutant import Change, Mutant

MUTANTS = (
    Mutant(
        "no-reserve-for-deletes",
        "Writes are accepted until the disk is full, and then deletes fail too (etcd issue 16779).",
        ("space",),
        (
            Change("kvnode.space.admission", "if growth is Growth.ESSENTIAL:", "if growth:"),
            Change("kvnode.space.accounting", "if growth is Growth.ADDS and", "if False and"),
        ),
    ),
    Mutant(
        "follower-takes-any-backlog",
        "A lagging follower accepts its whole backlog, although the entries were admitted without regard to "
        "its disk space.",
        ("space",),
        (Change("kvnode.shard.replica", "is_shortened = self._shorten(append)", "is_shortened = False"),),
    ),
    Mutant(
        "needed-replica-discarded",
        "A follower without room for a snapshot discards a log that only its leader shares.",
        ("space",),
        (Change("kvnode.protocol.raft.follower", "or index <= others_index", "or True"),),
    ),
    Mutant(
        "empty-replica-serves",
        "A replica that replaces a discarded one serves reads before it has its data.",
        ("space",),
        (Change("kvnode.membership.replica_manager", "replica.applied) >= replica.raft.floor:", "0):"),),
    ),
    Mutant(
        "full-store-rejects-deletes",
        "A delete counts as a write that adds data.",
        ("space",),
        (
            Change(
                "kvnode.shard.growth",
                "return Growth.FREES if exists(command.delete.key) else Growth.RESIDUE",
                "return Growth.ADDS",
            ),
        ),
    ),
    Mutant(
        "pops-fill-the-store",
        "The results of pops are stored and kept regardless of the space, so a full store stays full.",
        ("space",),
        (
            Change(
                "kvnode.shard.result_recorder", "if not self._space.take(len(result.response)):", "if False:"
            ),
            Change("kvnode.shard.state_machine", "if command.responses:", "if False:"),
        ),
    ),
)
