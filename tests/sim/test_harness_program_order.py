"""Tests the checker of program order on handwritten histories."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.history import Outcome
from tests.sim.program_order import Mode, Step, Verb, check_program_order

PUT = Step("k", Mode.EVENTUAL, Verb.PUT, 100, route="n3", outcome=Outcome.OK, operation_id="0.n3.1")
ADD = Step("k", Mode.EVENTUAL, Verb.INCREMENT, 1, keep_ttl=True, outcome=Outcome.OK)


def final(value: int | None, *, has_ttl: bool = False) -> Step:
    return Step("k", Mode.STRONG, Verb.FINAL_READ, has_ttl=has_ttl, outcome=Outcome.OK, result=value)


def test_lost_put_is_reported_with_its_node_and_operation_id() -> None:
    assert not check_program_order([PUT, ADD, final(101)])
    (violation,) = check_program_order([PUT, ADD, final(1)])
    assert "[n3] eventual put 100 keep_ttl=False -> ok 0.n3.1" in violation.message


def test_lost_ttl_is_reported() -> None:
    steps = [replace(PUT, has_ttl=True), ADD]
    assert not check_program_order([*steps, final(101, has_ttl=True)])
    assert check_program_order([*steps, final(101)])


def test_wrong_result_is_reported_even_if_the_final_value_is_right() -> None:
    assert check_program_order([PUT, replace(ADD, mode=Mode.STRONG, result=1), final(101)])


def test_step_with_a_definite_error_must_have_no_effect() -> None:
    steps = [PUT, replace(ADD, outcome=Outcome.FAILED)]
    assert not check_program_order([*steps, final(100)])
    assert check_program_order([*steps, final(101)])


def test_unknown_or_excused_write_ends_the_check_of_its_key() -> None:
    assert not check_program_order([replace(PUT, outcome=Outcome.UNKNOWN), final(None)])
    assert not check_program_order([PUT, ADD, final(1)], excused={PUT.operation_id})
