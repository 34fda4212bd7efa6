"""A test driver for a bare Raft core, which exposes its outgoing requests, responses and reads as lists."""

from __future__ import annotations

import random
from typing import Any

from kvapi.v1 import election_pb2
from kvnode.codec.messages import LogEntry, ShardAck, ShardAppend, ShardAppendResult, ShardHeartbeat
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.core import Raft, RaftSettings
from kvnode.protocol.raft.log import RaftLog
from kvnode.types import Entry, HardState

COMMAND = 1


class DrivenRaft:
    """A Raft core, by default "a" of the voters "a", "b" and "c", with methods that act as its driver and
    peers.

    Other attributes are forwarded to `core`. This is a wrapper because an interpreted class cannot inherit
    from a class compiled by mypyc.
    """

    def __init__(
        self,
        terms: tuple[int, ...] = (),
        term: int = 0,
        vote: str = "",
        voters: str = "abc",
        now: float = 100.0,
        commit: int = 0,
        me: str = "a",
        offset: int = 0,
        **settings: Any,
    ) -> None:
        entries = [Entry(offset + i + 1, t, COMMAND, b"") for i, t in enumerate(terms)]
        log = RaftLog(offset, term if offset and not terms else (terms[0] if offset else 0), entries)
        hard_state = HardState(term, vote, commit)
        options = RaftSettings(**settings)
        core = Raft(
            0,
            me,
            Configuration(tuple(voters)),
            log,
            hard_state,
            options,
            random.Random(1),
            lambda: b"start",
            now,
        )
        object.__setattr__(self, "core", core)
        # Disable leader stickiness until the test delivers a message from a leader.
        core.leader_heard_at = float("-inf")

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "core"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.core, name, value)

    def write(self, now: float = 100.0) -> None:
        """Make the pending hard state and entries durable."""
        hard_state = self.hard_state_due()
        entries = self.entries_due()
        index, term = (entries[-1].index, entries[-1].term) if entries else (0, 0)
        self.on_durable(index, term, hard_state.term if hard_state else 0, now)

    def sent(self) -> list[tuple[str, Any]]:
        """Return the requests sent since the last call."""
        sent = [(send.to, send.message) for send in self.out_send]
        self.out_send.clear()
        return sent

    def answers(self) -> list[Any]:
        """Return the responses queued since the last call, which a driver would send after its next write."""
        answers = [answer.message for answer in self.out_answers]
        self.out_answers.clear()
        return answers

    def reads_out(self) -> list[tuple[object, int | None]]:
        """Return the reads released since the last call."""
        reads = [(read.token, read.index) for read in self.out_reads]
        self.out_reads.clear()
        return reads

    def ask_vote(
        self,
        candidate: str,
        term: int,
        last: tuple[int, int] = (99, 99),
        now: float = 100.0,
        pre: bool = False,
        transfer: bool = False,
    ) -> election_pb2.RequestVoteResponse:
        """Deliver a vote request from `candidate`, and return the response."""
        request = election_pb2.RequestVoteRequest(
            term=term,
            last_log_index=last[0],
            last_log_term=last[1],
            pre_vote=pre,
            leadership_transfer=transfer,
        )
        request.message.from_node = candidate
        self.on_request_vote(request, None, now)
        answer: election_pb2.RequestVoteResponse = self.answers()[-1]
        return answer

    def voted(
        self, voter: str, term: int, granted: bool = True, pre: bool = False, now: float = 100.0
    ) -> None:
        """Deliver a vote response from `voter`."""
        self.on_vote(voter, election_pb2.RequestVoteResponse(term=term, granted=granted, pre_vote=pre), now)

    def append(
        self,
        sender: str,
        term: int,
        previous: tuple[int, int],
        terms: tuple[int, ...] = (),
        commit: int = 0,
        now: float = 100.0,
    ) -> ShardAppendResult:
        """Deliver an append from a leader, and return the response."""
        request = ShardAppend(term=term, previous_index=previous[0], previous_term=previous[1], commit=commit)
        for entry_term in terms:
            request.entries.append(LogEntry(term=entry_term, kind=COMMAND))
        self.on_append(sender, request, None, now)
        answer: ShardAppendResult = self.answers()[-1]
        return answer

    def result(self, peer: str, index: int, success: bool = True, now: float = 100.0, **fields: Any) -> None:
        """Deliver a follower's response to an append of the current term."""
        answer = ShardAppendResult(term=self.term, success=success, index=index, **fields)
        self.on_append_result(peer, answer, now)

    def heartbeat(self, sender: str, term: int, commit: int = 0, match: int = 0, now: float = 100.0) -> bool:
        """Deliver a leader's heartbeat, and return whether it was accepted."""
        return self.on_heartbeat(sender, ShardHeartbeat(term=term, commit=commit, match=match), now)

    def ack(
        self,
        peer: str,
        round_: int,
        sent_at: float,
        now: float,
        accepted: bool = True,
        term: int | None = None,
    ) -> None:
        """Deliver a follower's response to a heartbeat."""
        ack = ShardAck(term=self.term if term is None else term, accepted=accepted)
        self.on_heartbeat_ack(peer, ack, round_, sent_at, now)

    def log_terms(self) -> list[int]:
        """Return the terms of the log's entries."""
        return [entry.term for entry in self.log.slice(self.log.first_index, 1 << 60)]


def new_leader(terms: tuple[int, ...] = (), term: int = 0, now: float = 100.0, **options: Any) -> DrivenRaft:
    """Return a leader that has just been elected in `term + 1`, and whose first entry is not yet durable."""
    raft = DrivenRaft(terms, term, now=now, **options)
    raft.deadline = now
    raft.on_time(now)
    majority = [voter for voter in raft.voters if voter != raft.me][: len(raft.voters) // 2]
    for voter in majority:
        raft.voted(voter, term + 1, pre=True, now=now)
    raft.write(now)
    for voter in majority:
        raft.voted(voter, term + 1, now=now)
    raft.sent()
    return raft


def committed_in_term(now: float = 100.0, **options: Any) -> DrivenRaft:
    """Return a leader whose first entry is committed."""
    raft = new_leader(now=now, **options)
    raft.write(now)
    next_append(raft, "b", now)
    raft.result("b", raft.log.last_index, now=now)
    return raft


def next_append(raft: DrivenRaft, peer: str, now: float = 100.0) -> ShardAppend | None:
    """Return the leader's next append for `peer`, if there is one."""
    return leader.next_append(raft.core, peer, now)
