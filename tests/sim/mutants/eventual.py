"""Mutants of the replication, sequencing and conflict resolution of eventual writes."""

from __future__ import annotations

from .mutant import Change, Mutant

PENDING = "kvnode.protocol.eventual.pending"
APPLYING = "kvnode.shard.eventual_writes"
CONFLICT = "kvnode.protocol.eventual.conflict"

MUTANTS = (
    Mutant(
        "increments-are-superseded",
        "An eventual increment is treated like any other write, so a concurrent strong write supersedes it "
        "and the increment is lost.",
        ("counters",),
        (Change(CONFLICT, "None if write.adds else self._conflict(", "self._conflict("),),
    ),
    Mutant(
        "increments-not-remembered",
        "A shard does not record the result of a strong increment, which runs as a transaction, so a retry "
        "executes it again.",
        ("counters",),
        (
            Change(
                "kvnode.shard.state_machine",
                "        elif isinstance(result, (WriteResult, TxnResult)):\n",
                "        elif isinstance(result, WriteResult):\n",
            ),
        ),
    ),
    Mutant(
        "eventual-acknowledged-before-sync",
        "A node acknowledges an eventual write before the write is durable on its own disk.",
        ("disks", "crashes", "mixed"),
        (
            Change(
                "kvnode.runtime.driver",
                "        batch.accepted.extend(ready.accepted)\n",
                "        for reply in ready.accepted:\n            resolve(reply.token, reply.result)\n",
            ),
        ),
    ),
    Mutant(
        "held-before-sync",
        "A replica acknowledges a replicated eventual write before the write is durable.",
        ("disks", "crashes", "mixed"),
        (
            Change(
                "kvnode.runtime.driver",
                "        batch.answers.extend(ready.answers)\n",
                "        for answer in ready.answers:\n"
                '            if type(answer.message).__name__ == "EventualHeld":\n'
                "                resolve(answer.token, answer.message)\n"
                "            else:\n"
                "                batch.answers.append(answer)\n",
            ),
        ),
    ),
    Mutant(
        "held-by-hearsay",
        "A replica reports an eventual write as stored because a peer says that it is sequenced, before the "
        "replica has applied it.",
        ("mixed", "partitions", "crashes"),
        (
            Change(
                PENDING,
                "return queue.proven if queue else 0",
                "return queue.held if queue else 0",
            ),
        ),
    ),
    Mutant(
        "acknowledgements-of-other-lives",
        "A node counts acknowledgements by sequence number alone, so those for an earlier incarnation count "
        "for the current one.",
        ("crashes", "mixed"),
        (
            Change(
                PENDING,
                "if origin == self.me and held >= sequence",
                "if held >= sequence",
            ),
        ),
    ),
    Mutant(
        "dropped-on-the-leaders-word",
        "A node drops a pending eventual write as soon as the leader has stored it, so local reads miss the "
        "write until it is applied.",
        ("calm", "mixed", "partitions"),
        (
            Change(
                "kvnode.peer.client",
                "            self.on_peer_stored(held.shard)\n        return advanced\n",
                "            if self.replicas[held.shard].raft.leader == self.peer:\n"
                "                holder.on_sequenced(Origin(held.node, held.incarnation), held.held)\n"
                "            self.on_peer_stored(held.shard)\n"
                "        return advanced\n",
            ),
        ),
    ),
    Mutant(
        "superseded-not-remembered",
        "A shard does not record a superseded eventual write, so an acknowledged write disappears silently "
        "(Riak and Cassandra, Jepsen 2013).",
        ("calm", "mixed"),
        (
            Change(
                APPLYING,
                "self._remember_superseded(SupersededRecord(",
                "id(SupersededRecord(",
            ),
        ),
    ),
    Mutant(
        "unseen-strong-write-undone",
        "An eventual write with a later timestamp replaces a strong write that it had not seen.",
        ("calm", "clocks", "mixed"),
        (Change(CONFLICT, "if seen < self.strong_index:", "if False:"),),
    ),
    Mutant(
        "collected-deletion-undone",
        "An eventual write that predates a garbage-collected tombstone resurrects the key, like zombie rows "
        "in Cassandra and ScyllaDB.",
        ("stranded-writes", "partitions", "mixed", "crashes"),
        (Change(APPLYING, "known = archive.get(key) if old is None else old", "known = old"),),
    ),
    Mutant(
        "deletions-forgotten-for-absent-members",
        "A shard forgets tombstones without waiting for an absent member, whose writes of unrelated keys are "
        "then discarded.",
        ("owners",),
        (Change("kvnode.runtime.tombstone_retention", "min(floors.values())", "max(floors.values())"),),
    ),
    Mutant(
        "clients-index-ignored",
        "An eventual write has seen only what its origin knows, so it loses to its client's strong write.",
        ("owners",),
        (Change("kvnode.shard.replica", "max(seen.committed, self._known_commit", "max(self._known_commit"),),
    ),
    Mutant(
        "clients-pending-writes-ignored",
        "Timestamps alone order the eventual writes that one client has made through different nodes.",
        ("owners",),
        (Change("kvnode.shard.replica", "after = seen.after", "after = []"),),
    ),
    Mutant(
        "own-writes-not-awaited",
        "A strong write overtakes its client's stranded write of the key that it depends on.",
        ("program-order",),
        (Change("kvnode.routing.own_writes", "found[: limits.AWAITED_WRITES_MAX]", "found[:0]"),),
    ),
    Mutant(
        "no-gap-for-a-late-write",
        "A stranded put loses to its client's later eventual increment.",
        ("program-order",),
        (Change("kvnode.protocol.eventual.gaps", "order.gaps.append(gap)", "pass"),),
    ),
    Mutant(
        "stamps-compared-by-milliseconds",
        "Timestamps are compared only to the millisecond, so within one millisecond the later arrival wins "
        "(gocql issue 800).",
        ("calm", "mixed", "clocks"),
        (
            Change(
                CONFLICT,
                "(hlc, write.origin) < (self.hlc, self.origin)",
                "hlc >> 16 < self.hlc >> 16",
            ),
        ),
    ),
    Mutant(
        "earlier-write-wins",
        "Of two eventual writes, the later one in the log wins regardless of their timestamps.",
        ("calm", "mixed"),
        (Change(CONFLICT, "(hlc, write.origin) < (self.hlc, self.origin)", "False"),),
    ),
    Mutant(
        "eventual-write-applied-twice",
        "A new leader proposes eventual writes that are already in the log, and the state machine does not "
        "skip the duplicates.",
        ("mixed", "partitions", "crashes"),
        (
            Change(
                APPLYING,
                "        if sequence < expected:\n            return sequence\n",
                "",
            ),
            Change(APPLYING, "write.continues(expected - 1),", "True,"),
            Change(
                APPLYING,
                "        self.sequenced[origin] = sequence\n",
                "        self.sequenced[origin] = max(expected - 1, write.sequence)\n",
            ),
            Change(
                "kvnode.shard.replica",
                "            if led_term:\n",
                "            if led_term:\n                self._sequencer.start()\n",
            ),
        ),
    ),
    Mutant(
        "eventual-writes-pass-locks",
        "An eventual write takes effect on a key that a transaction has locked.",
        ("transactions", "mixed"),
        (
            Change(
                APPLYING,
                "        if self._locks and self._locks.is_locked(write.key):\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutant(
        "eventual-writes-pass-read-locks",
        "An eventual write waits for a transaction's write lock but ignores its read locks.",
        ("contention", "transactions", "mixed"),
        (
            Change(
                APPLYING,
                "        if self._locks and self._locks.is_locked(write.key):\n",
                "        if self._locks.writer(write.key) is not None:\n",
            ),
        ),
    ),
    Mutant(
        "increments-share-a-revision",
        "One log entry applies several eventual increments of a key.",
        ("counters", "hot-key"),
        (
            Change(
                "kvnode.protocol.eventual.pending",
                "or write.key in keys:",
                "or (write.key in keys and not write.adds):",
            ),
        ),
    ),
    Mutant(
        "released-writes-share-a-revision",
        "Eventual writes that waited for a transaction all get the index of its resolution as their "
        "revision.",
        ("counters", "transactions", "mixed"),
        (Change(APPLYING, "if len(unlocked) > 1:", "if False:"),),
    ),
    Mutant(
        "session-token-ignored",
        "A replica serves a session read regardless of what the session has seen (MongoDB's causal "
        "sessions, Jepsen 2018).",
        ("calm", "partitions", "mixed"),
        (
            Change(
                "kvnode.routing.session",
                "    if seen is None:\n        return True\n    if replica.applied",
                "    if seen is None or replica.applied >= 0:\n        return True\n    if replica.applied",
            ),
        ),
    ),
)
