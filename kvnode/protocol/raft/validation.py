"""Detects Raft messages that no correct peer can send, before they change any state.

Rejecting such a message keeps it from violating an invariant and halting the node. The functions only read
the Raft state. A false claim by the leader of a new term cannot be detected and is out of scope
(docs/fuzzing.md).
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from kvnode.codec.messages import Command, ShardAppend
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION
from kvnode.protocol.raft.core import Raft
from kvnode.protocol.raft.decoded import DecodedCommands
from kvnode.protocol.raft.role import ENTRY_COMMAND, Role
from kvnode.types import Index, NodeName, Term

NUMBER_MAX: Final = 1 << 62
"""The limit for terms, indexes and sequence numbers. Counting up from here cannot overflow 64 bits."""
TERMS_AHEAD_MAX: Final = 1 << 32
"""Elections cannot produce a term this far ahead. Adopting such a term could exhaust the term space."""


def validate_term(r: Raft, term: Term) -> str | None:
    """Return the reason why `term` is impossible, or None if it is valid."""
    if term > r.term and term > min(r.term + TERMS_AHEAD_MAX, NUMBER_MAX):
        return f"term {term} is too far ahead of shard {r.shard}, which is in term {r.term}"
    return None


def validate_leader(r: Raft, sender: NodeName, term: Term) -> str | None:
    """Return why `sender` cannot be the leader of `term`, or None if it can or the term is stale."""
    if term < r.term or (term == r.term and sender == r.leader):
        return None
    if not term:
        return "term 0 precedes the first election and has no leader"
    other = r.me if r.role is Role.LEADER else r.leader
    if term == r.term and other not in ("", sender):
        return f"{other} leads shard {r.shard} in term {term}; a term has one leader"
    return validate_term(r, term)


def validate_append(r: Raft, append: ShardAppend, decoded: DecodedCommands) -> str | None:
    """Return why no correct leader can send this append, or None. Its commands are added to `decoded`."""
    term = append.term
    before = append.previous_term
    previous = append.previous_index
    entries = append.entries
    if max(previous + len(entries), append.commit) > NUMBER_MAX or before > term or (previous and not before):
        return (
            f"impossible append in term {term}: previous_index={previous}, previous_term={before}, "
            f"commit={append.commit}"
        )
    terms: list[Term] = []
    for entry in entries:
        entry_term = entry.term
        if not before <= entry_term <= term or not entry_term:
            at = previous + len(terms) + 1
            return (
                f"entry {at} has the invalid term {entry_term}: it follows an entry of term {before} "
                f"in an append of term {term}"
            )
        if not _is_command(entry.kind, entry.data, decoded):
            return f"entry {previous + len(terms) + 1} is not a command of this release"
        terms.append(entry_term)
        before = entry_term
    if term >= r.term and previous <= r.commit:
        return _contradiction(r, previous, append.previous_term, terms)
    return None


def _is_command(kind: int, data: bytes, decoded: DecodedCommands) -> bool:
    """Return True if `data` is a known command that matches `kind`.

    The kind matters because a configuration entry takes effect before it is applied.
    """
    try:
        command = Command.decode(data)
    except DecodeError:
        return False
    if command.configure is not None:
        return kind == ENTRY_CONFIGURATION and len(command.configure.voters) > 0
    if kind != ENTRY_COMMAND or not command.which_operation:
        return False
    decoded.keep(data, command)
    return True


def _contradiction(r: Raft, previous: Index, previous_term: Term, terms: list[Term]) -> str | None:
    """Return a description of the first conflict between the append and a committed entry, or None."""
    log = r.log
    if log.offset < previous <= r.commit and log.term(previous) != previous_term:
        return f"entry {previous} is committed here with term {log.term(previous)}, not {previous_term}"
    for index in range(max(previous, log.offset) + 1, min(previous + len(terms), r.commit) + 1):
        term = terms[index - previous - 1]
        if log.term(index) != term:
            return f"entry {index} is committed here with term {log.term(index)}, not {term}"
    return None
