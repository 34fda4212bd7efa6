"""Invariant 27, where a judgement is used twice."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.errors import Unauthenticated


@pytest.mark.interpreted
@pytest.mark.parametrize("changed", ["link", "metadata", "received_at", "map"])
def test_caller_is_judged_anew_when_anything_differs(changed: str) -> None:
    """Another connection, another token, a later read, other rules."""
    call = Mock()
    guard = Mock()
    judge = MethodAuthorizer(guard, "/kvapi.v1.KV/Get", Mock())
    first = judge.caller_of(call)
    guard.identify.side_effect = Unauthenticated("no")
    assert judge.caller_of(call) is first
    setattr(
        {"link": call, "metadata": call.head, "received_at": call.connection, "map": guard}[changed],
        changed,
        Mock(),
    )
    with pytest.raises(Unauthenticated):
        judge.caller_of(call)
