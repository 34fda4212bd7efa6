"""Tests that the authorizer's cache of authenticated principals preserves invariant 27."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.errors import Unauthenticated


@pytest.mark.interpreted
@pytest.mark.parametrize("changed", ["protocol", "metadata", "received_at", "map"])
def test_caller_is_authenticated_again_when_any_input_changes(changed: str) -> None:
    """The inputs are the connection, the token, the time of the socket read and the access rules."""
    call = Mock()
    authenticator = Mock()
    authorizer = MethodAuthorizer(authenticator, "/kvapi.v1.KV/Get")
    first = authorizer.caller_of(call)
    authenticator.authenticate.side_effect = Unauthenticated("no")
    assert authorizer.caller_of(call) is first
    setattr(
        {"protocol": call, "metadata": call.head, "received_at": call.connection, "map": authenticator}[
            changed
        ],
        changed,
        Mock(),
    )
    with pytest.raises(Unauthenticated):
        authorizer.caller_of(call)
