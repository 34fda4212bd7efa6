"""Mutants of configuration changes, replica removal and cluster membership."""

from __future__ import annotations

from .mutant import Change, Mutant

LEADER = "kvnode.protocol.raft.leader"
CANDIDATE = "kvnode.protocol.raft.candidate"
CONFIGURATION = "kvnode.protocol.raft.configuration"
REPLICA_MOVER = "kvnode.membership.replica_mover"
REPLICA_MANAGER = "kvnode.membership.replica_manager"
BOOTSTRAP = "kvnode.membership.bootstrap"
HEADER = "kvnode.peer.header"
CONTROLLER = "kvnode.membership.controller"

MUTANTS = (
    # ---- configuration changes -----------------------------------------------------------------------------
    Mutant(
        "two-changes-at-once",
        "A leader starts a second configuration change before the first is committed (etcd issue 7625).",
        ("members",),
        (Change(LEADER, " and r.configurations.last_index <= r.commit\n", "\n"),),
    ),
    Mutant(
        "change-before-an-own-entry",
        "A new leader changes the configuration before it has committed an entry in its term, so the "
        "changes of two leaders can both take effect (Ongaro's 2015 correction of the Raft thesis, Copycat "
        "issue 23).",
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
        "A joint configuration requires a majority of the new voters only (Raft thesis, section 4.3).",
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
        "A leader counts learners towards its quorum, so it can commit an entry that only one voter has.",
        ("members",),
        (
            Change(
                LEADER,
                "    progress = r.progress\n    lowest: T | None = None\n",
                "    progress = r.progress\n"
                "    return reached_by_majority([own, *(by(peer) for peer in progress.values())])\n"
                "    lowest: T | None = None\n",
            ),
        ),
    ),
    Mutant(
        "learners-refuse-votes",
        "A replica that has not learned of its promotion refuses to vote. The candidates need its vote, and "
        "it cannot learn of the promotion without a leader (etcd issue 10998).",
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
        "A follower that missed a configuration change rejects the new leader as unknown, so it never "
        "learns of the change (etcd issue 3699).",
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
        "A leader completes its own removal instead of transferring leadership first. If no other replica "
        "has that entry, it can no longer lead and denies its vote to all that could (openraft issue 2091).",
        ("members",),
        (
            Change(
                REPLICA_MOVER,
                "        if current.outgoing and raft.me not in current.voters:\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutant(
        "joint-state-left-behind",
        "Only the leader that entered a joint configuration leaves it, so after an election the shard needs "
        "both majorities forever (CockroachDB issue 106294).",
        ("members",),
        (
            Change(
                REPLICA_MOVER,
                "        current = raft.configuration\n",
                "        current = raft.configuration\n"
                "        if current.outgoing and "
                "raft.log.term(raft.configurations.last_index) != raft.term:\n"
                "            return\n",
            ),
        ),
    ),
    # ---- replica removal -----------------------------------------------------------------------------------
    Mutant(
        "vote-forgotten-with-the-rows",
        "A node forgets the term and vote of a removed replica, so when the shard returns it votes again in "
        "the same term (TiKV issue 10533).",
        ("members",),
        (
            Change(
                REPLICA_MANAGER,
                "self.replica_set.hard_states.get(shard, HardState())",
                "HardState()",
            ),
        ),
    ),
    Mutant(
        "log-forgotten-with-the-rows",
        "A node forgets where a removed replica's log ended, so when the shard returns it votes for a "
        "candidate that lacks entries it helped to commit.",
        ("members",),
        (
            Change(
                REPLICA_MANAGER,
                "            floor=self.floors.get(shard, (0, 0)),\n",
                "            floor=(0, 0),\n",
            ),
        ),
    ),
    Mutant(
        "eventual-writes-not-handed-on",
        "A removed replica does not hand off its pending eventual writes, so those that no other replica "
        "has are lost.",
        ("stranded-writes", "members"),
        (Change(REPLICA_MANAGER, "not await self._hand_off_pending(replica)", "False"),),
    ),
    # ---- cluster membership --------------------------------------------------------------------------------
    Mutant(
        "removed-member-comes-back",
        "A node that was removed while it was down is accepted as a member when it restarts, and never "
        "learns of its removal (KAFKA-19850).",
        ("stranded-writes", "members"),
        (
            Change(
                HEADER,
                '        known_uid = self.uids.get(sender, "")\n',
                "        known_uid = self.uids.get(sender, header.from_uid)\n",
            ),
            # Otherwise, the next change of the map makes peers reject the node as an unknown incarnation.
            Change(
                CONTROLLER,
                "self.headers.incarnations.forget_others([member.uid for member in cluster_map.members])",
                "pass",
            ),
        ),
    ),
    Mutant(
        "upgrade-finished-without-the-silent",
        "An upgrade assumes that an unresponsive member runs the new release, so that member later receives "
        "entries that it does not understand (Consul issue 2889).",
        ("upgrade",),
        (
            Change(
                CONTROLLER,
                "copy, SEND_TIMEOUT)\n            except (PeerUnreachable, KvnodeError) as error:\n",
                "copy, SEND_TIMEOUT)\n"
                "            except (PeerUnreachable, KvnodeError) as error:\n"
                "                continue\n",
            ),
        ),
    ),
    Mutant(
        "cluster-version-raised-before-data-dirs",
        "A member reports that it is ready for the next cluster version without upgrading its data "
        "directory, so the previous release can still open it.",
        ("upgrade",),
        (
            Change(
                CONTROLLER,
                "if 0 < version <= cluster_version.newest() and not self.prepare_version(version):",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "bootstrapped-by-a-majority",
        "Empty nodes bootstrap a cluster as soon as a majority responds, so nodes that lost their disks "
        "outvote the one that has the data (hashicorp/raft issue 122).",
        ("bootstrap",),
        (
            Change(
                BOOTSTRAP,
                "        elif failures:\n",
                "        elif len(replies) + 1 <= (len(responses) + 1) // 2:\n",
            ),
            Change(
                BOOTSTRAP,
                "        elif self._name == min(self.config.cluster.members):\n",
                "        elif self._name == min(self._name, *replies):\n",
            ),
        ),
    ),
    Mutant(
        "unreachable-leader-stays",
        "A leader that can call its followers but cannot be called keeps its shards, so no request reaches "
        "them (Consul issue 574).",
        ("addresses",),
        (Change("kvnode.peer.leader_balancer", "self.transfer.transfer_if_unreachable()", "pass"),),
    ),
    Mutant(
        "addresses-never-change",
        "Peers call a node only at its address in the cluster map, even after it has moved (Consul issue "
        "1580).",
        ("addresses",),
        (
            Change(
                "kvnode.membership.addresses",
                "    def tick(self) -> None:\n",
                "    def tick(self) -> None:\n        return\n",
            ),
        ),
    ),
    Mutant(
        "stale-data-dirs-trusted",
        "Peers do not check a node's incarnations, so a stale copy of its data directory votes again "
        "(Redpanda issue 9766, CockroachDB issue 29524).",
        ("bootstrap",),
        (
            Change(
                "kvnode.runtime.incarnations",
                "not self.is_new(uid, incarnation, boot_ids, accepted)",
                "False",
            ),
        ),
    ),
)
