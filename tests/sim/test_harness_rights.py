"""Tests the check of responses against the access rules."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import access_pb2, kv_pb2
from tests.sim.recorded import all_with, get, put
from tests.sim.rights import denial_reason

RULES = access_pb2.AccessRules(
    roles=[{"name": "app", "read": [b"shared/"], "write": [b"own/"]}, {"name": "unused", "write": [b""]}],
    users=[{"name": "alice", "roles": ["app"]}],
    tokens=[
        {"id": "valid", "user": "alice", "expires_ms": 2_000},
        {"id": "old", "user": "alice", "expires_ms": 500},
    ],
)
BATCH = kv_pb2.BatchRequest(operations=[get(b"own/1"), get(b"other")])


@pytest.mark.parametrize(
    ("token", "request_message", "response", "reason"),
    [
        ("valid", get(b"shared/1").get, None, ""),
        ("valid", put(b"own/1", b"").put, None, ""),
        ("valid", BATCH, kv_pb2.BatchResponse(results=[{"get": {}}, {"error": {}}]), ""),
        ("revoked", get(b"shared/1").get, None, "revoked"),
        ("old", get(b"shared/1").get, None, "expired"),
        ("valid", put(b"shared/1", b"").put, None, "lacks"),
        ("valid", all_with(b"sha").range, None, "lacks"),
        ("valid", BATCH, kv_pb2.BatchResponse(results=[{"get": {}}, {"get": {}}]), "lacks"),
        ("valid", kv_pb2.TxnRequest(compare=[{"key": b"other"}]), None, "lacks"),
        ("valid", kv_pb2.TxnRequest(otherwise=[put(b"other", b"")]), None, "lacks"),
        ("valid", None, kv_pb2.WatchResponse(events=[{"item": {"key": b"other"}}]), "lacks"),
    ],
)
def test_response_needs_a_valid_token_with_the_permission(
    token: str, request_message: Any, response: Any, reason: str
) -> None:
    """The user may read `shared/` and write `own/`."""
    found = denial_reason(RULES, token, 1_000, request_message, response)
    assert reason in found
    assert bool(found) == bool(reason)
