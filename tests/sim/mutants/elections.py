"""Mutants of Raft elections, leader leases and strong reads."""

from __future__ import annotations

from .mutant import Change, Mutant

CANDIDATE = "kvnode.protocol.raft.candidate"
CORE = "kvnode.protocol.raft.core"
LEADER = "kvnode.protocol.raft.leader"

MUTANTS = (
    Mutant(
        "vote-before-sync",
        "A node sends its vote before the vote is durable, so after a crash it votes again in the same term "
        "(Raft, figure 2).",
        ("crashes", "disks", "mixed"),
        (
            Change(
                "kvnode.runtime.driver",
                "        batch.answers.extend(ready.answers)\n",
                "        for answer in ready.answers:\n"
                '            if type(answer.message).__name__ == "RequestVoteResponse":\n'
                "                resolve(answer.token, answer.message)\n"
                "            else:\n"
                "                batch.answers.append(answer)\n",
            ),
        ),
    ),
    Mutant(
        "repeated-vote-overtakes-write",
        "A response that needs no WAL record of its own does not wait for the write that it depends on. For "
        "example, a repeated vote is sent while the first is still being synced.",
        ("mixed", "disks", "crashes", "partitions"),
        (
            Change(
                "kvnode.runtime.driver",
                "        if self._writing is not None:\n            return\n        batch = self._next\n",
                "        if self._writing is not None:\n"
                "            if not self._next.records:\n"
                "                answers, self._next.answers = self._next.answers, []\n"
                "                for answer in answers:\n"
                "                    resolve(answer.token, answer.message)\n"
                "            return\n"
                "        batch = self._next\n",
            ),
        ),
    ),
    Mutant(
        "own-vote-not-durable",
        "A candidate counts its own vote before the vote is durable.",
        ("crashes", "disks", "mixed"),
        (Change(CANDIDATE, "r.role is Role.CANDIDATE and r.term_durable:", "r.role is Role.CANDIDATE:"),),
    ),
    Mutant(
        "vote-twice-in-a-term",
        "A voter does not check whether it has already voted in this term.",
        ("split-votes", "partitions", "crashes", "mixed"),
        (
            Change(
                CANDIDATE,
                'up_to_date and r.vote in ("", candidate)',
                "up_to_date",
            ),
        ),
    ),
    Mutant(
        "vote-forgotten-in-same-term",
        "A replica resets its vote although the term has not changed (etcd pull request 2461).",
        ("partitions", "mixed", "crashes"),
        (
            Change(
                CORE,
                '            self.term = term\n            self.vote = ""\n',
                '            self.term = term\n        self.vote = ""\n',
            ),
        ),
    ),
    Mutant(
        "vote-for-a-shorter-log",
        "A voter does not check that the candidate's log is up to date, so a leader may lack committed "
        "entries (Raft, section 5.4.1).",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                CANDIDATE,
                "r.log.is_up_to_date(request.last_log_index, request.last_log_term) and last >= r.floor",
                "last >= r.floor",
            ),
        ),
    ),
    Mutant(
        "up-to-date-by-length",
        "A voter compares logs by length instead of by their last term first, so an old leader's longer log "
        "wins.",
        ("split-votes", "partitions", "mixed", "crashes"),
        (
            Change(
                "kvnode.protocol.raft.log",
                "return (last_term, last_index) >= (self.last_term, self.last_index)",
                "return last_index >= self.last_index",
            ),
        ),
    ),
    Mutant(
        "pre-vote-counted-as-vote",
        "A candidate counts late pre-vote responses as votes in the election that follows.",
        ("partitions", "mixed", "crashes"),
        (
            Change(
                CANDIDATE,
                "r.role is not role or voter not in r.voters or (answer.granted and "
                "answer.term != requested_term)",
                "r.role in (Role.FOLLOWER, Role.LEADER) or voter not in r.voters",
            ),
        ),
    ),
    Mutant(
        "term-not-persisted",
        "A replica persists its hard state only when the vote changes, and not for a new term alone (NodeDB "
        "issue 161).",
        ("crashes", "partitions", "mixed"),
        (
            Change(
                CORE,
                "self.term == self._hard_state_saved.term and self.vote == self._hard_state_saved.vote",
                "self.vote == self._hard_state_saved.vote",
            ),
        ),
    ),
    Mutant(
        "vote-not-persisted",
        "A replica persists its hard state only when the term changes, and not for a vote in a known term "
        "(xraft issue 29).",
        ("split-votes", "partitions", "crashes", "mixed"),
        (
            Change(
                CORE,
                "self.term == self._hard_state_saved.term and self.vote == self._hard_state_saved.vote",
                "self.term == self._hard_state_saved.term",
            ),
        ),
    ),
    Mutant(
        "lost-disk-may-vote",
        "A node that returns with an empty disk keeps its old identity and votes again, although Raft "
        "requires stable storage.",
        ("lost-disk", "bootstrap"),
        (
            Change(
                "kvnode.membership.bootstrap",
                "        if member_with(latest, self.uid) is None:\n",
                "        if member_with(latest, self.uid) is None and member_of(latest, "
                "self._name) is None:\n",
            ),
            Change(
                "kvnode.peer.header",
                "            known_uid != header.from_uid\n            or not known_uid\n",
                "            not known_uid\n",
            ),
        ),
    ),
    Mutant(
        "read-index-without-commit-in-term",
        "A new leader serves read indexes before it has committed an entry in its term (etcd issue 7331, "
        "TiKV pull request 9239).",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                LEADER,
                "PendingRead(token, r.commit if has_committed_in_term(r) else None)",
                "PendingRead(token, r.commit)",
            ),
            Change(LEADER, "    if not r.reads or not has_committed_in_term(r):\n", "    if not r.reads:\n"),
        ),
    ),
    Mutant(
        "read-round-began-before",
        "A leader confirms a read with a heartbeat that it sent before the read arrived (etcd issue 20418).",
        ("mixed", "crashes", "partitions"),
        (
            Change(
                LEADER,
                "        if not is_alone and (read.round is None or read.round > confirmed):\n",
                "        if not is_alone and read.round is not None and read.round > confirmed:\n",
            ),
        ),
    ),
    Mutant(
        "read-without-quorum",
        "A leader serves strong reads without confirming its leadership (etcd 0.4 and Consul 0.5, Jepsen "
        "2014).",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                LEADER,
                "    if holds_lease(r, now) and has_committed_in_term(r):\n",
                "    if has_committed_in_term(r):\n",
            ),
        ),
    ),
    Mutant(
        "read-before-apply",
        "A follower serves a strong read before it has applied up to the read index (discussed in etcd "
        "issue 13464).",
        ("calm", "partitions", "mixed"),
        (
            Change(
                "kvnode.routing.read_index",
                "if index > replica.applied or self._replicas",
                "if self._replicas",
            ),
        ),
    ),
    Mutant(
        "lease-outlives-the-transfer",
        "A leader keeps its lease during a leadership transfer, although voters may already elect its "
        "successor (TiKV issue 1593).",
        ("leases",),
        (
            Change(
                LEADER,
                "    if not r.settings.leader_lease or r.transfer is not None or r.timeout_now_sent or",
                "    if not r.settings.leader_lease or",
            ),
        ),
    ),
    Mutant(
        "lease-counted-from-the-answer",
        "A leader's lease starts when the follower's response arrives instead of when the heartbeat was "
        "sent, so a slow network extends it.",
        ("leases",),
        (
            Change(
                LEADER,
                "    progress.acked_at = max(progress.acked_at, sent_at)\n",
                "    progress.acked_at = max(progress.acked_at, now)\n",
            ),
        ),
    ),
    Mutant(
        "disloyal-voters",
        "A voter with a live leader votes for another candidate, although the leader's lease relies on it "
        "not doing so (Raft thesis, section 6.4.1).",
        ("leases", "partitions", "mixed"),
        (
            Change(
                CANDIDATE,
                "    is_sticky = r.has_live_leader(now) and not request.leadership_transfer\n",
                "    is_sticky = False\n",
            ),
            Change(
                CORE,
                "now + settings.election_timeout_min * (1 + settings.clock_drift_max) + ",
                "now + settings.election_timeout_min / 4 + ",
            ),
        ),
    ),
)
