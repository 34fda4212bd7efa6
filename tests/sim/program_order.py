"""Checks program order from the clients' history alone, for the simulator and the nemesis.

The acknowledged writes that one client object or one session makes to a key without other writers take effect
in program order, whatever fails. The checker replays the steps of each key on a sequential model.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from .history import Outcome, Violation

PROGRAM_ORDER = "the writes of one client take effect in program order"


class Verb(StrEnum):
    """The operation that a step applies to its key."""

    PUT = "put"
    DELETE = "delete"
    INCREMENT = "increment"
    POP = "pop"
    EXPIRE = "expire"
    PERSIST = "persist"
    DELETE_PREFIX = "delete_prefix"
    READ_MODIFY_WRITE = "read-modify-write"
    FINAL_READ = "final read"


class Mode(StrEnum):
    """The kind of request that carries a step."""

    EVENTUAL = "eventual"
    STRONG = "strong"
    TRANSACTION = "transactional"


@dataclass
class Step:
    """One operation on one key. A transaction has a step for each of its keys."""

    key: str
    mode: Mode
    verb: Verb
    number: int = 0
    """The value to put, or the amount to add."""
    has_ttl: bool = False
    """True if a write passes a TTL, or if the final read finds one."""
    keep_ttl: bool = False
    route: str = ""
    """The client object and the node, for failure reports."""
    outcome: Outcome = Outcome.PENDING
    result: int | None = None
    """The number that the operation returned. For `expire` and `persist`, it is 1 if the key existed."""
    operation_id: str = ""
    error: str = ""

    def __str__(self) -> str:
        words = (
            f"[{self.route}]" if self.route else "",
            f"{self.mode} {self.verb}",
            f"{self.number} keep_ttl={self.keep_ttl}" if self.number else "",
            "with a TTL" if self.has_ttl else "",
            f"-> {self.outcome}",
            "" if self.result is None else str(self.result),
            self.operation_id,
            self.error,
        )
        return " ".join(filter(None, words))


class State(NamedTuple):
    """A key in the sequential model. The value of an absent key is None."""

    value: int | None = None
    has_ttl: bool = False


def _apply(state: State, step: Step) -> tuple[State, int | None]:
    """Return the key's state after a successful step, and the result that the step must have."""
    has_ttl = step.has_ttl or (step.keep_ttl and state.has_ttl)
    total = (state.value or 0) + step.number
    match step.verb:
        case Verb.PUT:
            return State(step.number, has_ttl), None
        case Verb.INCREMENT:
            return State(total, has_ttl), None if step.mode == Mode.EVENTUAL else total
        case Verb.READ_MODIFY_WRITE:
            return State(total, has_ttl), state.value
        case Verb.DELETE | Verb.DELETE_PREFIX | Verb.POP:
            return State(), state.value if step.verb == Verb.POP else None
        case Verb.EXPIRE | Verb.PERSIST:
            exists = state.value is not None
            return State(state.value, exists and step.verb == Verb.EXPIRE), int(exists)
        case Verb.FINAL_READ:
            return state, state.value


def keys_to_read(history: Collection[Step]) -> list[str]:
    """Return the keys whose final state is determined, because all their steps have a known outcome."""
    abandoned = {step.key for step in history if step.outcome not in (Outcome.OK, Outcome.FAILED)}
    return list(dict.fromkeys(step.key for step in history if step.key not in abandoned))


def check_program_order(history: Iterable[Step], excused: Collection[str] = ()) -> list[Violation]:
    """Return the first violation of each key.

    Args:
        history: All steps, in program order for each key. The keys are absent at first.
        excused: The operation ids of the writes that need not take effect. Like an unknown outcome, such a
            write ends the check of its key.
    """
    keys: dict[str, list[Step]] = {}
    for step in history:
        keys.setdefault(step.key, []).append(step)
    return [violation for steps in keys.values() if (violation := _check_key(steps, excused))]


def _check_key(steps: list[Step], excused: Collection[str]) -> Violation | None:
    state = State()
    for position, step in enumerate(steps, 1):
        if step.outcome == Outcome.FAILED:
            continue
        if step.outcome != Outcome.OK or step.operation_id in excused:
            break
        state, result = _apply(state, step)
        found, expected = str(step.result), str(result)
        if step.verb == Verb.FINAL_READ:
            found, expected = str(State(step.result, step.has_ttl)), str(state)
        if found != expected:
            lines = [f"key {step.key!r}: step {position} returned {found} instead of {expected}:"]
            lines += [f"{number}. {each}" for number, each in enumerate(steps, 1)]
            return Violation(PROGRAM_ORDER, "\n    ".join(lines))
    return None
