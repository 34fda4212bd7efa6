"""Mutants of members: how the replicas of a shard change, what is left of one that has moved away, and who belongs to the
cluster at all."""

from __future__ import annotations

from .mutant import Change, Mutant

LEADER = "kvnode.protocol.raft.leader"
CANDIDATE = "kvnode.protocol.raft.candidate"
CONFIGURATION = "kvnode.protocol.raft.configuration"
MOVES = "kvnode.membership.replica_mover"
HOLDINGS = "kvnode.membership.replica_manager"
NEWCOMER = "kvnode.membership.bootstrap"
ENVELOPE = "kvnode.peer.header"
KEEPER = "kvnode.membership.controller"

MUTANTS = (
    # ---- changes of a shard's replicas ------------------------------------------------------------------------------
    Mutant(
        "two-changes-at-once",
        "A second change of a shard's replicas begins before the first one is committed (etcd issue 7625).",
        ("members",),
        (Change(LEADER, " and r.configurations.last_index <= r.commit\n", "\n"),),
    ),
    Mutant(
        "change-before-an-own-entry",
        "A new leader changes the replicas before it has committed an entry of its term: two leaders' changes can both count "
        "(Ongaro's correction of his dissertation, 2015; copycat issue 23).",
        ("members",),
        (
            Change(
                LEADER,
                "    return r.transfer is None and has_committed_in_term(r) and ",
                "    return r.transfer is None and ",
            ),
        ),
    ),
    Mutant(
        "one-majority-for-both-sides",
        "While voters change, a majority of the new ones is enough; the old ones are not asked (Raft, section 4.3 left out).",
        ("members",),
        (
            Change(
                CONFIGURATION,
                "        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)\n",
                "        return (self.voters,)\n",
            ),
        ),
    ),
    Mutant(
        "learners-count-for-commits",
        "A leader counts every follower for its majority, also those that only learn: two learners of five commit an entry "
        "that one voter has.",
        ("members",),
        (
            Change(
                LEADER,
                "    progress = r.progress\n    return min(\n",
                "    progress = r.progress\n"
                "    return reached_by_majority([own, *(by(peer) for peer in progress.values())])\n"
                "    return min(\n",
            ),
        ),
    ),
    Mutant(
        "learners-refuse-votes",
        "A replica that does not know yet that it votes refuses its vote: the only ones who have the change need it, and it "
        "cannot hear of the change without a leader (etcd issue 10998).",
        ("members",),
        (
            Change(
                CANDIDATE,
                '        answer.granted = up_to_date and r.vote in ("", candidate)\n',
                '        answer.granted = up_to_date and r.vote in ("", candidate) and r.me in r.voters\n',
            ),
        ),
    ),
    Mutant(
        "strange-leaders-refused",
        "A follower that was away while the voters changed refuses the new leader, whom it does not know: it never hears of "
        "the change, though a majority lives (etcd issue 3699).",
        ("absence", "members"),
        (
            Change(
                "kvnode.protocol.raft.validation",
                "    if not term:\n",
                "    if sender not in r.configuration.replicas:\n"
                '        return f"{sender} has no replica of shard {r.shard}"\n'
                "    if not term:\n",
            ),
        ),
    ),
    Mutant(
        "left-by-its-last-word",
        "A leader that leaves the shard ends the change itself instead of handing over first: if it alone has that entry, it "
        "cannot lead, and outvotes everybody who could (openraft issue 2091).",
        ("members",),
        (
            Change(
                MOVES, "        if known.outgoing and raft.me not in known.voters:\n", "        if False:\n"
            ),
        ),
    ),
    Mutant(
        "joint-state-left-behind",
        "Only the leader that has begun a change ends it: after an election the shard needs both majorities for ever "
        "(CockroachDB issue 106294).",
        ("members",),
        (
            Change(
                MOVES,
                "        goal, known = wanted(place), raft.configuration\n",
                "        goal, known = wanted(place), raft.configuration\n"
                "        if known.outgoing and raft.log.term(raft.configurations.last_index) != raft.term:\n"
                "            return\n",
            ),
        ),
    ),
    # ---- what is left of a replica ----------------------------------------------------------------------------------
    Mutant(
        "vote-forgotten-with-the-rows",
        "Term and vote go with the rows of a shard that moves away: when it comes back, the node votes again in a term in "
        "which it has voted (TiKV issue 10533).",
        ("members",),
        (
            Change(
                HOLDINGS,
                "        promised = self._hard_states.get(shard, HardState())\n",
                "        promised = HardState()\n",
            ),
        ),
    ),
    Mutant(
        "log-forgotten-with-the-rows",
        "A shard comes back, and the replica does not know how far its log went: it votes for a candidate that lacks what it "
        "had a part in committing.",
        ("members",),
        (
            Change(
                HOLDINGS,
                "            floor=self._floors.get(shard, (0, 0)),\n",
                "            floor=(0, 0),\n",
            ),
        ),
    ),
    Mutant(
        "eventual-writes-not-handed-on",
        "A replica that is given up takes the eventual writes with it that nobody else holds yet.",
        ("members",),
        (Change(HOLDINGS, "        await self._hand_on(replica)\n", ""),),
    ),
    # ---- who belongs to the cluster ---------------------------------------------------------------------------------
    Mutant(
        "removed-member-comes-back",
        "A member that was removed while it was down is taken for one again when it starts, and never learns that it is "
        "none (Kafka issue KAFKA-19850).",
        ("members",),
        (
            Change(
                ENVELOPE,
                "        known = self.uids.get(sender)\n",
                "        known = self.uids.get(sender, envelope.from_uid)\n",
            ),
            # (Else it is refused at the next change, as a start that has not been introduced.)
            Change(
                KEEPER,
                "        self._envelopes.lives.forget_others([member.uid for member in cluster_map.members])\n",
                "",
            ),
        ),
    ),
    Mutant(
        "upgrade-finished-without-the-silent",
        "A member that does not answer is taken to have the next release: it comes back to entries that it does not know "
        "(Consul issue 2889).",
        ("levels",),
        (
            Change(
                KEEPER,
                "                raise ChangeRefused(\n"
                '                    f"{name} does not answer ({error}): start it, or remove it, before the upgrade ends"\n'
                "                ) from error\n",
                "                continue\n",
            ),
        ),
    ),
    Mutant(
        "level-raised-before-the-directories",
        "A member says that it is ready for the next level, and its data directory does not: the release before takes it.",
        ("levels",),
        (
            Change(
                KEEPER,
                "if 0 < request.prepare_level <= level.newest() and not self.prepare_level(request.prepare_level):",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "founded-by-a-majority",
        "Empty nodes found a cluster as soon as a majority of them is there: those that have lost their disks outvote the one "
        "that has the data (hashicorp/raft issue 122).",
        ("founding",),
        (
            Change(
                NEWCOMER,
                "        elif silent:\n",
                "        elif len(there) + 1 <= (len(answers) + 1) // 2:\n",
            ),
            Change(
                NEWCOMER,
                "        elif self._name == min(self._config.cluster.members):\n",
                "        elif self._name == min(self._name, *there):\n",
            ),
        ),
    ),
    Mutant(
        "unreachable-leader-stays",
        "A leader that calls its followers but cannot be called keeps its shards, which no request reaches (consul issue 574).",
        ("addresses",),
        (Change("kvnode.node", "        self.handover.leave_if_unreachable()\n", ""),),
    ),
    Mutant(
        "addresses-never-change",
        "Peers call a node at its address in the map only, also after it has moved (consul issue 1580).",
        ("addresses",),
        (Change("kvnode.node", "            self.addresses.step()\n", ""),),
    ),
    Mutant(
        "old-copies-trusted",
        "Nobody looks whether a node has forgotten starts that others have met: an old copy of its data directory votes again "
        "(Redpanda issue 9766 and CockroachDB issue 29524 are about such disks).",
        ("founding",),
        (
            Change(
                "kvnode.runtime.incarnations",
                "        if known is not None and (incarnation <= known.incarnation or (marks and known.mark not in marks)):\n",
                "        if False:\n",
            ),
        ),
    ),
)
