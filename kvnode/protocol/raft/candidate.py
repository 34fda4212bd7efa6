"""Raft elections: pre-vote (section 9.6), voting (section 3.4) and leader stickiness (section 4.2.3).

Pre-vote and leader stickiness need each other. Without pre-vote, a partitioned node returns with a higher
term and deposes a healthy leader. Without stickiness, it wins pre-votes from voters that still hear the
leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvapi.v1 import election_pb2
from kvnode.protocol.raft import leader, leader_history
from kvnode.protocol.raft.messages import OutgoingRequest, OutgoingResponse
from kvnode.protocol.raft.role import Role
from kvnode.types import Seconds

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft


def become_pre_candidate(r: Raft, now: Seconds) -> None:
    """Start a pre-vote, which tests whether an election could be won. The term and vote stay unchanged."""
    leader_history.on_leader_forgotten(r)
    r.role = Role.PRE_CANDIDATE
    r.leader = ""
    _request_votes(r, now, term=r.term + 1, pre_vote=True, transfer=False)


def become_candidate(r: Raft, now: Seconds, transfer: bool = False) -> None:
    """Start an election in a new term. The candidate cannot win until its own vote is durable."""
    leader_history.on_leader_forgotten(r)
    if transfer:
        leader_history.on_transfer(r, r.term + 1, now)
    r.role = Role.CANDIDATE
    r.leader = ""
    r.term = r.term + 1
    r.vote = r.me
    r.campaigns += 1
    _request_votes(r, now, term=r.term, pre_vote=False, transfer=transfer)


def _request_votes(r: Raft, now: Seconds, term: int, pre_vote: bool, transfer: bool) -> None:
    r.votes.clear()
    r.reset_election_deadline(now)
    for voter in r.voters:
        if voter != r.me:
            request = election_pb2.RequestVoteRequest(
                shard=r.shard,
                term=term,
                last_log_index=r.log.last_index,
                last_log_term=r.log.last_term,
                pre_vote=pre_vote,
                leadership_transfer=transfer,
            )
            r.out_send.append(OutgoingRequest(voter, request))
    r.votes[r.me] = True
    maybe_win(r, now)


def on_request_vote(r: Raft, request: election_pb2.RequestVoteRequest, token: object, now: Seconds) -> None:
    """Handle RequestVote by the receiver's rules of figure 3.1, with pre-vote and leader stickiness."""
    candidate = request.message.from_node
    is_sticky = r.has_live_leader(now) and not request.leadership_transfer
    last = (request.last_log_term, request.last_log_index)
    up_to_date = r.log.is_up_to_date(request.last_log_index, request.last_log_term) and last >= r.floor
    answer = election_pb2.RequestVoteResponse(shard=r.shard, pre_vote=request.pre_vote)
    if request.pre_vote:
        answer.granted = request.term > r.term and up_to_date and not is_sticky
        answer.term = request.term if answer.granted else r.term
    elif request.term >= r.term and not is_sticky:
        if request.term > r.term:
            r.become_follower(request.term, "", now)
            if request.leadership_transfer:
                leader_history.on_transfer(r, request.term, now)
        # Do not check whether the candidate or this replica is a voter. This replica's configuration may be
        # outdated, and a learner that refused could leave the shard without a leader (section 4.2.1, etcd
        # issue 10998).
        answer.granted = up_to_date and r.vote in ("", candidate)
        answer.term = r.term
        if answer.granted:
            r.vote = candidate
            r.reset_election_deadline(now)
    else:
        # A voter that still hears its leader does not even adopt the higher term (section 4.2.3). If a late
        # response has already taught it that term, it still refuses, because the leader's lease relies on it.
        answer.term = r.term
    r.out_answers.append(OutgoingResponse(token, answer))


def on_vote(r: Raft, voter: str, answer: election_pb2.RequestVoteResponse, now: Seconds) -> None:
    """Count a response to the current vote or pre-vote. Ignore grants for any other term."""
    requested_term = r.term + 1 if answer.pre_vote else r.term
    role = Role.PRE_CANDIDATE if answer.pre_vote else Role.CANDIDATE
    if r.role is not role or voter not in r.voters or (answer.granted and answer.term != requested_term):
        return
    # A grant is final, so a delayed rejection of an older request must not overwrite it.
    r.votes[voter] = answer.granted or r.votes.get(voter, False)
    maybe_win(r, now)


def maybe_win(r: Raft, now: Seconds) -> None:
    """Count the votes, and end the pre-vote or election if its result is certain."""
    if r.configuration.has_won(r.votes):
        if r.role is Role.PRE_CANDIDATE:
            become_candidate(r, now)
        elif r.role is Role.CANDIDATE and r.term_durable:
            leader.become_leader(r, now)
    elif r.configuration.has_lost(r.votes) and r.role is not Role.LEADER:
        r.role = Role.FOLLOWER
        r.votes.clear()
