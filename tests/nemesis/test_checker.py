"""Tests that the history checker accepts valid histories and detects each kind of violation."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any

import pytest

import kvclient
from kvclient import WriteState, errors
from tests.sim.eventual_promise import TAKES_EFFECT
from tests.sim.history import Outcome

from . import check, single_keys
from .bank import ACCOUNTS, BALANCE, accounts
from .checker import check_history
from .record import History, Op, Recorder, load
from .single_keys import Register

OK = Outcome.OK
FAILED = Outcome.FAILED
UNKNOWN = Outcome.UNKNOWN


class Script:
    """A hand-written history in which each operation completes immediately."""

    def __init__(self) -> None:
        self.file = io.StringIO()
        self.recorder = Recorder(
            self.file, {"seed": "test", "seconds": 1.0, "nodes": 3, "shards": 4, "faults": ["kill"]}
        )

    def op(
        self, workload: str, op: str, key: str, value: Any = None, outcome: Outcome = OK, **facts: Any
    ) -> Op:
        """Record a completed operation. Pass `written` if the value at invocation differs from `value`."""
        recorded = self.recorder.invoke(workload, "c1", op, key, facts.pop("written", value))
        self.recorder.answer(recorded, outcome, **({"value": value} | facts))
        return recorded

    def put(self, key: str, value: str, revision: int | None, outcome: Outcome = OK) -> Op:
        """Record a strong write to the register."""
        return self.op("register", "put", key, value, outcome, revision=revision)

    def get(self, key: str, value: str | None, revision: int | None = None) -> Op:
        """Record a strong read of the register."""
        return self.op("register", "get", key, value, found=value is not None, revision=revision)

    def rules(self) -> list[str]:
        """End the history, reload it from its file, and return the rules that it violates."""
        self.recorder.end()
        return [failure.rule for failure in check_history(load(self.file.getvalue().splitlines()))]


# ---- registers ----


def test_valid_register_history_passes() -> None:
    """The history includes a rejected write and an unknown write that takes effect late."""
    script = Script()
    script.put("k", "a", 1)
    script.get("k", "a", 1)
    script.put("k", "b", None, UNKNOWN)
    script.put("k", "c", None, FAILED)
    script.get("k", "a", 1)
    script.get("k", "b", 3)
    assert script.rules() == []


def test_register_lost_acknowledged_write_is_found() -> None:
    script = Script()
    script.put("k", "a", 1)
    script.get("k", None)
    assert "not linearizable" in script.rules()


def test_register_stale_read_is_found_with_a_short_report() -> None:
    """The report contains only the operations that demonstrate the violation."""
    script = Script()
    for number in range(1, 40):
        script.put("k", f"v{number}", number)
        script.get("k", f"v{number}", number)
    script.get("k", "v38", 38)
    script.recorder.end()
    failures = check_history(script.recorder.history)
    (found,) = [failure for failure in failures if failure.rule == "not linearizable"]
    assert "key b'k'" in found.message
    assert len(found.message.splitlines()) < 8


def test_register_read_of_a_definitely_failed_write_is_found() -> None:
    script = Script()
    script.put("k", "a", None, FAILED)
    script.get("k", "a", 1)
    assert "not linearizable" in script.rules()


def test_compare_and_set_two_winners_of_one_revision_are_found() -> None:
    script = Script()
    script.op("cas", "put", "k", "a", revision=1, expected=0)
    script.op("cas", "put", "k", "b", revision=2, expected=1)
    script.op("cas", "put", "k", "c", revision=3, expected=1)
    assert "not linearizable" in script.rules()


def test_register_undecided_search_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """A search that reaches its step limit has not shown that the history is linearizable."""
    monkeypatch.setattr(single_keys, "STEPS_MAX", 1)
    script = Script()
    script.put("k", "a", 1)
    script.put("k", "b", 2)
    assert script.rules() == ["undecided"]


# ---- sets ----


def test_valid_set_history_passes() -> None:
    """Acknowledged elements are listed, rejected ones are not, and an unknown one appears and stays."""
    script = Script()
    script.op("set", "add", "set/1/", "a")
    script.op("set", "add", "set/1/", "b", FAILED)
    script.op("set", "add", "set/1/", "c", UNKNOWN)
    script.op("set", "read", "set/1/", ["a"])
    script.op("set", "read", "set/1/", ["a", "c"])
    script.op("set", "read", "set/1/", ["a", "c"], final=True)
    assert script.rules() == []


@pytest.mark.parametrize(
    ("lists", "rule"),
    [
        ([["c"]], "an acknowledged element is lost"),
        ([["a", "c"], ["a"]], "a seen element is gone"),
        ([["a", "b"]], "a definitely failed write took effect"),
        ([["a", "d"]], "a listed element was added"),
        ([["a", "a"]], "a list has each element once"),
    ],
)
def test_set_read_with_missing_or_extra_elements_is_found(lists: list[list[str]], rule: str) -> None:
    script = Script()
    script.op("set", "add", "set/1/", "a")
    script.op("set", "add", "set/1/", "b", FAILED)
    script.op("set", "add", "set/1/", "c", UNKNOWN)
    for listed in lists:
        script.op("set", "read", "set/1/", listed)
    assert script.rules() == [rule]


# ---- bank ----


class BankScript(Script):
    """A bank history that tracks the true balances, so that tests can deviate from them."""

    def __init__(self) -> None:
        super().__init__()
        self.state = dict.fromkeys(accounts(0), (f"{BALANCE} open", 1))
        writes = {key: value for key, (value, _) in self.state.items()}
        more = {
            "writes": writes,
            "revisions": dict.fromkeys(writes, 1),
            "reads": {key: [None, 0] for key in writes},
        }
        self.op("bank", "open", "bank/0", found=True, more=more)

    def transfer(self, write_id: str, amount: int, *, outcome: Outcome = OK, executes: bool = True) -> None:
        """Record a transfer from the first account to the second. It takes effect only if `executes`."""
        source, target = accounts(0)[:2]
        before = {key: list(self.state[key]) for key in (source, target)}
        revision = max(revision for _, revision in self.state.values()) + 1
        writes = {
            key: f"{int(before[key][0].split()[0]) + sign * amount} {write_id}"
            for key, sign in ((source, -1), (target, 1))
        }
        more: dict[str, Any] = {
            "writes": writes,
            "expected": {key: seen for key, (_, seen) in before.items()},
        }
        if outcome is OK:
            more |= {"revisions": dict.fromkeys(writes, revision), "reads": before}
        self.op(
            "bank", "transfer", "bank/0", amount, outcome, found=True if outcome is OK else None, more=more
        )
        if executes:
            self.state |= {key: (value, revision) for key, value in writes.items()}

    def audit(self, change: Callable[[dict[str, tuple[str, int]]], None] = lambda state: None) -> None:
        """Record an audit of all accounts, after `change` has altered what it sees."""
        state = dict(self.state)
        change(state)
        reads = {key: list(seen) for key, seen in state.items()}
        self.op("bank", "audit", "bank/0", more={"writes": {}, "reads": reads})


def test_valid_bank_history_passes() -> None:
    """The history has transfers with every outcome, including unknown ones with and without effect."""
    script = BankScript()
    script.transfer("t1", 10)
    script.audit()
    script.transfer("t2", 5, outcome=FAILED, executes=False)
    script.transfer("t3", 7, outcome=UNKNOWN)
    script.transfer("t4", 1)
    script.audit()
    script.transfer("t5", 9, outcome=UNKNOWN, executes=False)
    script.audit()
    assert script.rules() == []


def test_bank_wrong_total_is_found() -> None:
    """The audit sees one account before a transfer and the other after it."""
    script = BankScript()
    torn = script.state[accounts(0)[1]]
    script.transfer("t1", 10)
    script.audit(lambda state: state.update({accounts(0)[1]: torn}))
    assert script.rules()[0] == f"the sum is {ACCOUNTS * BALANCE} in {ACCOUNTS} accounts"


def test_bank_lost_transfer_is_found() -> None:
    """The total is correct, but the audit misses an acknowledged transfer."""
    script = BankScript()
    script.transfer("t1", 10, executes=False)
    script.audit()
    assert script.rules() == ["strict serializability"]


def test_bank_definitely_failed_transfer_that_took_effect_is_found() -> None:
    """The total is still correct, so only the serializability check can detect it."""
    script = BankScript()
    script.transfer("t1", 10, outcome=FAILED, executes=True)
    script.audit()
    assert "a definite failure has no effect" in script.rules()


def test_bank_aborted_attempt_that_took_effect_is_found() -> None:
    """`run_in_transaction` retried, but the aborted attempt was applied too."""
    script = BankScript()
    source, target = accounts(0)[:2]
    lost = {source: "90 a", target: "110 a"}
    won = {source: "80 b", target: "120 b"}
    more = {
        "writes": won,
        "reads": {source: ["90 a", None], target: ["110 a", None]},
        "refused_attempts": [lost],
    }
    script.op("bank", "transfer", "bank/0", 10, found=True, more=more | {"revisions": dict.fromkeys(won, 3)})
    script.state |= {source: ("90 a", 2), target: ("110 a", 2)}
    script.audit()
    assert "a definite failure has no effect" in script.rules()


# ---- eventual writes ----


def eventual_script(state: WriteState = WriteState.APPLIED, shown: str = "b", elsewhere: str = "b") -> Script:
    """Return a history with two acknowledged writes and the final reads of two nodes.

    The second write ends in `state`. The nodes return the values `shown` and `elsewhere`.
    """
    script = Script()
    revisions = {"a": 1, "b": 2, "c": 3}
    for value in ("a", "b"):
        script.op("eventual", "put", "k", value, more={"operation_id": value})
    script.op("eventual", "put", "k", "c", FAILED)
    script.op("eventual", "fate", "k", "a", revision=1, final=True, more={"state": "APPLIED"})
    script.op("eventual", "fate", "k", "b", revision=2, final=True, more={"state": str(state)})
    for value in (shown, elsewhere):
        script.op(
            "eventual",
            "look",
            "k",
            value,
            found=True,
            revision=revisions[value],
            final=True,
            more={"tentative": False},
        )
    return script


def test_valid_eventual_history_passes() -> None:
    """Both writes were applied, and every node returns the later one."""
    assert eventual_script().rules() == []


@pytest.mark.parametrize(
    ("script", "rule"),
    [
        (
            lambda: eventual_script(WriteState.PENDING),
            "an acknowledged eventual write is applied or superseded",
        ),
        (
            lambda: eventual_script(WriteState.UNKNOWN),
            "an acknowledged eventual write is applied or superseded",
        ),
        (lambda: eventual_script(WriteState.SUPERSEDED), "a superseded write has no effect"),
        (lambda: eventual_script(elsewhere="a"), "replicas converge"),
        (lambda: eventual_script(shown="a", elsewhere="a"), "the last state has every applied write"),
        (lambda: eventual_script(shown="c", elsewhere="c"), "a definitely failed write took effect"),
    ],
)
def test_eventual_write_that_is_lost_or_undone_is_found(script: Callable[[], Script], rule: str) -> None:
    """In each case, the final state contradicts an acknowledgment or a reported status."""
    assert rule in script().rules()


@pytest.mark.parametrize(("state", "revision"), [("SUPERSEDED", 2), ("APPLIED", 7)])
def test_eventual_final_status_that_changes_is_found(state: str, revision: int) -> None:
    """Neither the state nor the revision may change once a write is applied or superseded."""
    script = eventual_script()
    script.op("eventual", "fate", "k", "b", revision=revision, more={"state": state})
    assert "a final write status never changes" in script.rules()


def test_eventual_write_that_is_forgotten_at_the_end_is_found() -> None:
    """The write was first reported as applied, but its final status is unknown."""
    script = Script()
    script.op("eventual", "put", "k", "a", more={"operation_id": "a"})
    script.op("eventual", "fate", "k", "a", revision=1, more={"state": "APPLIED"})
    script.op("eventual", "fate", "k", "a", final=True, more={"state": "UNKNOWN"})
    assert script.rules() == ["an acknowledged eventual write is applied or superseded"]


def test_eventual_earlier_status_counts_if_the_last_is_only_settled() -> None:
    """The earlier response said that the write was superseded, so no strong read may return it."""
    script = Script()
    script.op("eventual", "put", "k", "a", more={"operation_id": "a"})
    script.op("eventual", "fate", "k", "a", revision=1, more={"state": "SUPERSEDED"})
    script.op("eventual", "get", "k", "a", found=True, revision=1)
    script.op("eventual", "fate", "k", "a", final=True, more={"state": "SETTLED"})
    assert script.rules() == ["a superseded write has no effect", TAKES_EFFECT]


def test_eventual_strong_read_of_a_superseded_write_is_found() -> None:
    script = eventual_script(WriteState.SUPERSEDED, shown="a", elsewhere="a")
    script.op("eventual", "get", "k", "b", found=True, revision=2)
    assert "a superseded write has no effect" in script.rules()


# ---- sessions ----


def session_script(
    read: str | None, state: WriteState = WriteState.APPLIED, *, tentative: bool = False
) -> Script:
    """Return a history in which a session writes "a" and "b", reads "b", and then reads `read`."""
    script = Script()
    for value in ("a", "b"):
        script.op("session", "put", "k", value, more={"operation_id": value})
    script.op("session", "put", "k", "c", FAILED)
    script.op("session", "get", "k", "b", found=True, revision=2, more={"tentative": False})
    revision = {"a": 1, "b": 2, "c": 3, None: None}[read]
    script.op(
        "session", "get", "k", read, found=read is not None, revision=revision, more={"tentative": tentative}
    )
    script.op("session", "fate", "k", "b", revision=2, final=True, more={"state": str(state)})
    return script


def test_valid_session_history_passes() -> None:
    assert session_script("b").rules() == []


def test_session_write_that_is_superseded_without_an_unseen_write_is_found() -> None:
    assert session_script(None, WriteState.SUPERSEDED).rules() == [TAKES_EFFECT]
    assert session_script("a", WriteState.SUPERSEDED).rules() == [TAKES_EFFECT]


@pytest.mark.parametrize(
    ("read", "tentative", "rule"),
    [
        ("a", False, "read-your-writes and monotonic reads"),
        ("a", True, "read-your-writes and monotonic reads"),
        (None, False, "read-your-writes and monotonic reads"),
        ("c", False, "a definitely failed write took effect"),
    ],
)
def test_session_non_monotonic_read_is_found(read: str | None, tentative: bool, rule: str) -> None:
    assert session_script(read, tentative=tentative).rules() == [rule]


@pytest.mark.parametrize("was_seen", [False, True])
def test_session_may_read_a_late_write_of_unknown_outcome_unless_it_has_overwritten_it(
    was_seen: bool,
) -> None:
    """A paused node accepts "a" after its client has timed out and written "b" elsewhere."""
    script = Script()
    script.op("session", "put", "k", "a", UNKNOWN)
    if was_seen:
        script.op("session", "get", "k", "a", found=True, more={"tentative": True})
    script.op("session", "put", "k", "b", more={"operation_id": "b"})
    script.op("session", "get", "k", "a", found=True, more={"tentative": True})
    script.op("session", "fate", "k", "b", revision=2, final=True, more={"state": str(WriteState.APPLIED)})
    assert script.rules() == ["read-your-writes and monotonic reads"] * was_seen


def test_session_reads_may_not_alternate_between_a_late_write_and_its_successor() -> None:
    script = Script()
    script.op("session", "put", "k", "a", UNKNOWN)
    script.op("session", "put", "k", "b", more={"operation_id": "b"})
    for value in "aba":
        script.op("session", "get", "k", value, found=True, more={"tentative": True})
    script.op("session", "fate", "k", "b", revision=2, final=True, more={"state": str(WriteState.APPLIED)})
    assert script.rules() == ["read-your-writes and monotonic reads"]


# ---- the history file and the command ----


def test_history_without_its_last_line_is_a_failure() -> None:
    """Operations may be missing from such a history."""
    script = Script()
    script.put("k", "a", 1)
    assert [failure.rule for failure in check_history(load(script.file.getvalue().splitlines()))] == [
        "the history is complete"
    ]


def test_operation_without_a_response_is_recorded_as_unknown() -> None:
    """The write may have taken effect, so a read of its value is valid."""
    script = Script()
    script.recorder.invoke("register", "c1", "put", "k", "a")
    script.get("k", "a", 1)
    assert script.rules() == []
    assert [op.outcome for op in load(script.file.getvalue().splitlines()).ops] == [OK, UNKNOWN]


def test_check_command_exit_codes(tmp_path: Any, capsys: pytest.CaptureFixture[str]) -> None:
    """The exit code is 0 for a valid history, 1 for a violation and 2 for a malformed file."""
    valid = tmp_path / "honest"
    violating = tmp_path / "lying"
    malformed = tmp_path / "none"
    for path, value in ((valid, "a"), (violating, "z")):
        script = Script()
        script.put("k", "a", 1)
        script.get("k", value, 1)
        script.recorder.end()
        path.write_text(script.file.getvalue())
    malformed.write_text("{}\n")
    assert [check.main([str(path)]) for path in (valid, violating, malformed)] == [0, 1, 2]
    assert "no order of these operations" in capsys.readouterr().out


# ---- outcomes ----


@pytest.mark.parametrize(
    ("error", "reads", "outcome"),
    [
        (errors.NoLeader("no leader"), False, FAILED),
        (errors.DeadlineExceeded("late"), False, FAILED),
        (kvclient.OutcomeUnknown("lost"), False, UNKNOWN),
        (errors.Unavailable("gone"), False, UNKNOWN),
        (errors.Unavailable("gone"), True, FAILED),
        (kvclient.CompareFailed("other", metadata={"revision": "7"}), False, Outcome.COMPARE_FAILED),
    ],
)
async def test_write_counts_as_failed_only_after_a_definite_error(
    error: Exception, reads: bool, outcome: Outcome
) -> None:
    """Any other error leaves a write's outcome unknown. A read has no effect, so it always fails."""
    script = Script()

    async def call() -> None:
        raise error

    op = script.recorder.invoke("register", "c1", "put", "k", "a")
    await Register(script.recorder).record_outcome(op, call(), lambda answer: {}, reads=reads)
    assert op.outcome is outcome
    assert script.recorder.history.findings == []


async def test_unexpected_exception_is_an_unknown_outcome_and_a_finding() -> None:
    """The SDK must raise only its own errors."""
    script = Script()

    async def call() -> None:
        raise KeyError("k")

    op = script.recorder.invoke("register", "c1", "put", "k", "a")
    await Register(script.recorder).record_outcome(op, call(), lambda answer: {})
    assert op.outcome is UNKNOWN
    assert script.rules() == ["finding during the run"]


def test_history_round_trips_through_its_file() -> None:
    script = Script()
    script.put("k", "a", 1)
    script.recorder.fault("kill", 0, "begin", ["n1"])
    script.recorder.end()
    again: History = load(script.file.getvalue().splitlines())
    assert again.ops == script.recorder.history.ops
    assert again.faults == script.recorder.history.faults
    assert again.complete
