"""Mutants of the split of shards, which lose or repeat what the children inherit (invariant 42)."""

from __future__ import annotations

from .mutant import Change, Mutant

ROWS = "kvnode.shard.split_rows"


def _mutant(name: str, description: str, scenario: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, description, (scenario,), (Change(module, old, new),), seed_prefix="split-")


MUTANTS = (
    _mutant(
        "split-copy-misses-flushes",
        "The copy for a split lacks the rows that change after it has read them.",
        "mixed",
        "kvnode.resharding.copy",
        "self._parents[shard].unstaged.update(changes)",
        "pass",
    ),
    _mutant(
        "split-switch-forgotten",
        "A node that ends between the switch of its store and its next WAL write restarts with the old map.",
        "mixed",
        "kvnode.runtime.wal_replay",
        "self.cluster_map = stored",
        "pass",
    ),
    _mutant(
        "split-results-stay-in-parent",
        "A retry that reaches a new shard is executed again (YugabyteDB issue 14005).",
        "counters",
        ROWS,
        "return parent.clients.newest_rows(rules.SPLIT_CLIENT_SESSIONS_SIZE_BYTES_MAX // shards_after)",
        "return []",
    ),
    _mutant(
        "split-frozen-node-takes-eventual-writes",
        "A node accepts eventual writes for a shard that may no longer exist.",
        "mixed",
        "kvnode.routing.writes",
        "        self.check_not_paused()\n",
        "",
    ),
    _mutant(
        "split-frozen-leader-uses-its-lease",
        "The leader of a parent serves reads after a child has taken writes (TiKV issue 1682).",
        "leases",
        "kvnode.protocol.raft.leader",
        " or r.is_frozen:",
        ":",
    ),
    _mutant(
        "split-forgets-waiting-reads",
        "The strong reads that wait at a parent's leader during the switch get no answer.",
        "mixed",
        "kvnode.shard.replica",
        "for read in self.raft.reads:",
        "for read in ():",
    ),
    _mutant(
        "split-leases-not-marked",
        "Renewals and revocations reach only the child with the number in the lease's id.",
        "expiry",
        ROWS,
        "if kind == LEASES and row is not None else row",
        "if False else row",
    ),
    _mutant(
        "split-session-ignores-child",
        "A node that has not switched serves a session that has written to a new shard.",
        "mixed",
        "kvnode.routing.proposer",
        "session.check_shards_known(parsed.positions.values(), self._map)",
        "pass",
    ),
    _mutant(
        "split-watch-starts-at-present",
        "A watch whose token is from before a split skips the events of the new shards.",
        "resumes",
        "kvnode.watch.start",
        "if self.services.shard_map.is_covered(shard, each)]",
        "if each.shard == shard]",
    ),
    _mutant(
        "split-page-token-names-the-parent",
        "A prefix delete within a tag cannot continue after a split has moved the tag.",
        "deletes",
        "kvnode.routing.prefix_deletion",
        "shard_map.descends_from(shards[0], shard):",
        "False:",
    ),
    _mutant(
        "split-keep-alive-renews-by-id",
        "A keep-alive of etcd's API renews the lease's copy in the parent instead of that of its keyspace.",
        "keyspaces",
        "kvnode.etcd.handlers",
        "leases=[lease], shard=replica.shard)",
        "leases=[lease], shard=0)",
    ),
)
