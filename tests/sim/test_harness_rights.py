"""The check of answers against the access rules accepts what is allowed, and names what is not."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import access_pb2, kv_pb2

from .recorded import all_with, get, put
from .rights import why_not_allowed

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
    ("token", "asked", "answer", "why"),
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
def test_answer_is_allowed_only_by_a_valid_token_with_the_right(
    token: str, asked: Any, answer: Any, why: str
) -> None:
    """The user may read `shared/` and write `own/`."""
    found = why_not_allowed(RULES, token, 1_000, asked, answer)
    assert why in found
    assert bool(found) == bool(why)
