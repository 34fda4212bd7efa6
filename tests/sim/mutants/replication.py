"""Mutants of Raft log replication, commitment and snapshots."""

from __future__ import annotations

from .mutant import Change, Mutant

CORE = "kvnode.protocol.raft.core"
FOLLOWER = "kvnode.protocol.raft.follower"
LEADER = "kvnode.protocol.raft.leader"
LOG = "kvnode.protocol.raft.log"
SNAPSHOTS = "kvnode.peer.snapshots"
REPLICA = "kvnode.shard.replica"

MUTANTS = (
    Mutant(
        "append-answered-before-sync",
        "A follower acknowledges an append before the entries are durable (etcd issue 14143).",
        ("crashes", "disks", "mixed"),
        (
            Change(
                "kvnode.runtime.driver",
                "        batch.answers.extend(ready.answers)\n",
                "        for answer in ready.answers:\n"
                '            if type(answer.message).__name__ == "ShardAppendResult":\n'
                "                resolve(answer.token, answer.message)\n"
                "            else:\n"
                "                batch.answers.append(answer)\n",
            ),
        ),
    ),
    Mutant(
        "own-log-not-durable",
        "A leader counts its own entries towards the quorum before they are durable.",
        ("disks", "crashes", "mixed"),
        (
            Change(
                LEADER, "index = quorum_value(r, r.log.stable, ", "index = quorum_value(r, r.log.last_index, "
            ),
        ),
    ),
    Mutant(
        "applied-before-durable-here",
        "A replica applies a committed entry and acknowledges the write before the entry is durable on its "
        "own disk.",
        ("disks", "crashes", "mixed"),
        (Change(CORE, "        return min(self.commit, self.log.stable)\n", "        return self.commit\n"),),
    ),
    Mutant(
        "old-term-committed",
        "A leader commits an entry of an earlier term because a majority has it (Raft, figure 8).",
        ("split-votes", "crashes", "mixed", "partitions"),
        (
            Change(
                LEADER,
                "    if quorum_index > r.commit and r.log.term(quorum_index) == r.term:\n",
                "    if quorum_index > r.commit:\n",
            ),
        ),
    ),
    Mutant(
        "previous-term-not-compared",
        "A follower checks that it has the previous entry, but not that entry's term.",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                FOLLOWER,
                "log.term(previous) == append.previous_term",
                "log.term(previous) is not None",
            ),
        ),
    ),
    Mutant(
        "truncated-by-any-append",
        "A late or repeated append truncates the follower's log although no entry conflicts (Raft, figure "
        "2, AppendEntries rule 3).",
        ("partitions", "mixed", "crashes"),
        (
            Change(
                FOLLOWER,
                "            if log.term(index) == incoming[position].term:\n                continue\n",
                "            if index <= r.commit:\n                continue\n",
            ),
        ),
    ),
    Mutant(
        "conflict-not-truncated",
        "A follower keeps entries that conflict with the leader's log and appends only the missing ones "
        "(mofa issue 1150).",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                FOLLOWER,
                "            if log.term(index) == incoming[position].term:\n                continue\n",
                "            if index <= log.last_index:\n                continue\n",
            ),
        ),
    ),
    Mutant(
        "heartbeat-commits-beyond-match",
        "A follower does not limit a heartbeat's commit index to its match index (etcd-io/raft pull request "
        "139, ScyllaDB issue 9965, Copycat issue 265).",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                CORE,
                "        follower.on_commit(self, min(lead.commit, lead.match))\n",
                "        follower.on_commit(self, lead.commit)\n",
            ),
        ),
    ),
    Mutant(
        "rejection-hint-taken-for-a-match",
        "A leader treats the hint in a rejected append as a match index (similar to Ratis issue 2605).",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                LEADER,
                "        progress.probe(min(index, result.index - 1) + 1 if result.index else 1)\n",
                "        progress.match = max(progress.match, min(result.hint_index, r.log.last_index))\n"
                "        progress.probe(min(index, result.index - 1) + 1 if result.index else 1)\n",
            ),
        ),
    ),
    Mutant(
        "old-terms-append-taken",
        "A follower accepts appends from the leader of an earlier term.",
        ("split-votes", "partitions", "mixed", "crashes"),
        (
            Change(
                CORE,
                "        if append.term < self.term:\n",
                "        if append.term < self.term and self.role is not Role.FOLLOWER:\n",
            ),
        ),
    ),
    Mutant(
        "snapshot-matches-too-much",
        "After sending a snapshot, a leader sets the follower's match index to its own last index instead "
        "of the snapshot's.",
        ("crashes", "mixed", "partitions"),
        (
            Change(
                LEADER,
                "    if success:\n        progress.match = max(progress.match, index)\n",
                "    if success:\n        progress.match = max(progress.match, r.log.last_index)\n",
            ),
        ),
    ),
    Mutant(
        "entries-kept-behind-snapshot",
        "A follower keeps the entries after a snapshot that conflicts with its log (discussed in ScyllaDB "
        "issue 9965).",
        ("divergence", "partitions", "crashes", "mixed"),
        (
            Change(
                LOG,
                "        if self.term(index) == term:\n            self.stable = max(self.stable, index)\n",
                "        if self.term(index) is not None:\n"
                "            self.stable = max(self.stable, index)\n",
            ),
        ),
    ),
    Mutant(
        "snapshot-without-mark",
        "Installing a snapshot writes no marker to the WAL, so a restart treats older, conflicting entries "
        "as valid (ADR 5, RedisRaft issue 43).",
        ("crashes", "mixed", "partitions"),
        (
            Change(
                SNAPSHOTS,
                "            if not replica.log_continues(request.last_index, request.last_term):\n",
                "            if False:\n",
            ),
        ),
    ),
    Mutant(
        "snapshot-without-client-results",
        "A snapshot omits the results of client requests, so a retry is executed again.",
        ("mixed", "crashes", "transactions"),
        (Change(SNAPSHOTS, "if not row[0].startswith(LOCAL))", 'if not row[0].startswith((LOCAL, b"c")))'),),
    ),
    Mutant(
        "snapshot-without-votes",
        "A snapshot omits prepared transactions and their locks.",
        ("recovery", "transactions", "mixed", "crashes"),
        (Change(SNAPSHOTS, "if not row[0].startswith(LOCAL))", 'if not row[0].startswith((LOCAL, b"p")))'),),
    ),
    Mutant(
        "snapshot-drops-held-writes",
        "Installing a snapshot deletes the replica's pending eventual writes, which no other replica may "
        "have.",
        ("mixed", "crashes", "partitions"),
        (
            Change(
                SNAPSHOTS,
                "self.store.switch, shard, keeps_local=True,",
                "self.store.switch, shard, keeps_local=False,",
            ),
        ),
    ),
    Mutant(
        "deposed-leader-acknowledges",
        "A proposal gets the result of the entry at its index, even if a later leader has replaced that "
        "entry.",
        ("partitions", "mixed", "crashes"),
        (
            Change(
                REPLICA,
                "            outcome = result if waiting.term == entry.term else self._no_leader()\n",
                "            outcome = result\n",
            ),
        ),
    ),
    Mutant(
        "deposed-leader-says-no",
        "A deposed leader reports a definite failure for proposals in its log, although a later leader may "
        "still commit them.",
        ("lost-acks", "partitions", "crashes", "mixed"),
        (
            Change(
                REPLICA,
                "            self._replies.append(Reply(waiting.token, self._unknown()))\n\n",
                "            self._replies.append(Reply(waiting.token, self._no_leader()))\n\n",
            ),
        ),
    ),
)
