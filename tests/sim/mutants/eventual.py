"""Mutants of eventual writes: who holds them, how they find their place, and what they may replace."""

from __future__ import annotations

from .mutant import Change, Mutant

HOLDER = "kvnode.protocol.eventual.pending"
MACHINE = "kvnode.shard.state_machine"
VERDICT = "kvnode.protocol.eventual.conflict"

MUTANTS = (
    Mutant(
        "increments-are-superseded",
        "An eventual increment is taken for any other write: a strong one that it had not seen wins, and a count is lost.",
        ("counters",),
        (
            Change(
                MACHINE,
                "            lost = None if value is not None else Superseded(NOT_A_NUMBER, old.revision if old else 0)\n",
                "            lost = verdict(Stamp(hlc, *origin), write.base, old.current if old else None, self.horizon)\n",
            ),
        ),
    ),
    Mutant(
        "increments-not-remembered",
        "A strong increment that is asked for again is executed again: its result, which is that of a transaction, was not "
        "remembered.",
        ("counters",),
        (
            Change(
                MACHINE,
                "        elif isinstance(result, (WriteResult, bytes)):\n",
                "        elif isinstance(result, WriteResult):\n",
            ),
        ),
    ),
    Mutant(
        "eventual-acknowledged-before-sync",
        "An eventual write is acknowledged before it is on the disk of the node that took it.",
        ("disks", "crashes", "mixed"),
        (
            Change(
                "kvnode.runtime.driver",
                "        batch.accepted.extend(ready.accepted)\n",
                "        for reply in ready.accepted:\n            deliver(reply.token, reply.result)\n",
            ),
        ),
    ),
    Mutant(
        "held-before-sync",
        "A replica says that it holds an eventual write before that is on its disk.",
        ("disks", "crashes", "mixed"),
        (
            Change(
                "kvnode.runtime.driver",
                "        batch.answers.extend(ready.answers)\n",
                "        for answer in ready.answers:\n"
                '            if type(answer.message).__name__ == "EventualHeld":\n'
                "                deliver(answer.token, answer.message)\n"
                "            else:\n"
                "                batch.answers.append(answer)\n",
            ),
        ),
    ),
    Mutant(
        "held-by-hearsay",
        "A replica counts as held what a peer says has its place in the log, before it has applied that itself.",
        ("mixed", "partitions", "crashes"),
        (
            Change(
                HOLDER,
                '        """Everything of the origin up to this is held or applied here."""\n'
                "        queue = self._queues.get(origin)\n"
                "        return queue.proven if queue else 0\n",
                '        """Everything of the origin up to this is held or applied here."""\n'
                "        queue = self._queues.get(origin)\n"
                "        return queue.held if queue else 0\n",
            ),
        ),
    ),
    Mutant(
        "acknowledgements-of-other-lives",
        "Acknowledgements are counted by sequence number alone: those of an earlier life of the node count for this one.",
        ("crashes", "mixed"),
        (
            Change(
                HOLDER,
                "if origin == self.me and held >= sequence)",
                "if held >= sequence)",
            ),
        ),
    ),
    Mutant(
        "dropped-on-the-leaders-word",
        "A node drops its eventual write as soon as the leader holds it, before it has applied it: its reads lose it for a "
        "while.",
        ("calm", "mixed", "partitions"),
        (
            Change(
                "kvnode.peer.client",
                "            self.on_held(held.shard)\n        return advanced\n",
                "            if self._replicas[held.shard].raft.leader == self.peer:\n"
                "                holder.on_sequenced(Origin(held.node, held.incarnation), held.held)\n"
                "            self.on_held(held.shard)\n"
                "        return advanced\n",
            ),
        ),
    ),
    Mutant(
        "superseded-not-remembered",
        "An eventual write that loses disappears without a word: acknowledged, and neither applied nor superseded (Riak and "
        "Cassandra, Jepsen 2013).",
        ("calm", "mixed"),
        (
            Change(
                MACHINE,
                "            self._remember_superseded(SupersededRecord(origin, sequence, key, index, lost, hlc))\n",
                "            pass\n",
            ),
        ),
    ),
    Mutant(
        "unseen-strong-write-undone",
        "An eventual write replaces a strong one that it had not seen, when its clock is later.",
        ("calm", "clocks", "mixed"),
        (Change(VERDICT, "    if current.strong_index > base:\n", "    if False:\n"),),
    ),
    Mutant(
        "collected-deletion-undone",
        "An eventual write from before a deletion that was forgotten brings the key back (Cassandra's and ScyllaDB's zombies).",
        ("partitions", "mixed", "crashes"),
        (
            Change(
                VERDICT,
                "        return Superseded(HORIZON, 0) if base < horizon else None\n",
                "        return None\n",
            ),
            Change(
                "kvnode.shard.gc",
                "        up_to = min([holder.own_floor(machine.applied), machine.waiting.floor(machine.applied), *floors])\n",
                "        up_to = machine.applied\n",
            ),
        ),
    ),
    Mutant(
        "stamps-compared-by-milliseconds",
        "Stamps lose their precision on the way, and of two in one millisecond the later arrival wins (gocql issue 800).",
        ("calm", "mixed", "clocks"),
        (
            Change(
                VERDICT,
                "    if stamp.is_before(current.stamp):\n",
                "    if stamp.hlc >> 16 < current.stamp.hlc >> 16:\n",
            ),
        ),
    ),
    Mutant(
        "earlier-write-wins",
        "Of two eventual writes the last one in the log wins, whatever their clocks say: no last writer wins.",
        ("calm", "mixed"),
        (Change(VERDICT, "    if stamp.is_before(current.stamp):\n", "    if False:\n"),),
    ),
    Mutant(
        "eventual-write-applied-twice",
        "The state machine does not look whether a write has its place already, and a new leader proposes again what the log "
        "holds.",
        ("mixed", "partitions", "crashes"),
        (
            Change(
                MACHINE,
                "        if sequence < expected:\n            return sequence\n",
                "",
            ),
            Change(MACHINE, "sequence == expected,", "True,"),
            Change(
                MACHINE,
                "        self.sequenced[origin] = sequence\n",
                "        self.sequenced[origin] = max(expected - 1, write.sequence)\n",
            ),
            Change(
                "kvnode.shard.replica",
                "            if led_term:\n",
                "            if led_term:\n                self.holder.on_become_leader()\n"
                "                self._sequencer._is_on = True\n",
            ),
        ),
    ),
    Mutant(
        "eventual-writes-pass-locks",
        "An eventual write takes effect on a key that a transaction has locked.",
        ("transactions", "mixed"),
        (
            Change(
                MACHINE,
                "        if self.transactions.locks and self.transactions.locks.is_locked(write.key):\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutant(
        "eventual-writes-pass-read-locks",
        "An eventual write waits for a transaction that writes its key, and not for one that has read it.",
        ("contention", "transactions", "mixed"),
        (
            Change(
                MACHINE,
                "        if self.transactions.locks and self.transactions.locks.is_locked(write.key):\n",
                "        if self.transactions.locks.writer(write.key) is not None:\n",
            ),
        ),
    ),
    Mutant(
        "increments-share-a-revision",
        "One log entry applies several eventual increments of a key.",
        ("counters", "hot"),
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
        "Eventual writes that have waited for a transaction all get the index of its end.",
        ("counters", "transactions", "mixed"),
        (Change(MACHINE, "if len(unlocked) > 1:", "if False:"),),
    ),
    Mutant(
        "session-token-ignored",
        "Any replica serves a session's read, whatever the session has seen (MongoDB's causal sessions, Jepsen 2018).",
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
