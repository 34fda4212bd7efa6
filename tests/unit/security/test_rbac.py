"""Tests for changes to users, roles and tokens, and for authentication and authorization with them."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import time
from typing import Any

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import access_pb2
from kvapi.v1.members_pb2 import ClusterMap
from kvcommon.credential_expiry import DAY_S, Urgency
from kvcommon.lease_ids import OWNER_MAX
from kvnode.api.auth.policy import OPERATIONS
from kvnode.codec.messages import GetRequest, RangeRequest, Turn
from kvnode.config.settings import Security
from kvnode.errors import ChangeRefused, InvalidRequest, PermissionDenied, Unauthenticated, Unavailable
from kvnode.routing.ranges import range_bounds
from kvnode.security import audit, rbac
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, Permissions, Principal
from tests.support.hypothesis_profile import fuzz

ID = "a" * 12
TOKEN = f"kvt_{ID}_{'b' * 64}"
METADATA = [("authorization", f"Bearer {TOKEN}")]
LOOPBACK_PEER = "ipv6:%5B::1%5D:5000"


def changed(rules: access_pb2.AccessRules, **change: Any) -> access_pb2.AccessRules:
    """Return the rules after applying one change."""
    return rbac.apply_change(rules, access_pb2.ChangeAccessRequest(**change), 0)


def with_token(lifetime_s: float = 60, role: str = "shop") -> access_pb2.AccessRules:
    """Return rules in which the user alice has `role` and `TOKEN`."""
    rules = changed(access_pb2.AccessRules(), set_role={"name": "shop", "write": [b"shop/"]})
    rules = changed(rules, set_user={"name": "alice", "roles": [role]})
    token = {"id": ID, "user": "alice", "sha256": hashlib.sha256(TOKEN.encode()).digest()}
    return changed(rules, add_token=token | {"expires_ms": int((time.time() + lifetime_s) * 1000)})


def authenticator_with(rules: access_pb2.AccessRules) -> Authenticator:
    """Return an authenticator without TLS that has these rules."""
    authenticator = Authenticator(Security(), audit.Audit(asyncio.get_running_loop()))
    authenticator.apply_cluster_map(ClusterMap(access=rules))
    authenticator.has_current_rules = True
    return authenticator


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"delete_user": "admin"}, "cannot be changed"),
        ({"set_role": {"name": "admin"}}, "cannot be changed"),
        ({"delete_role": "shop"}, "still assigned to alice"),
        ({"set_user": {"name": "bob", "roles": ["shpo"]}}, "no role 'shpo'"),
        ({"set_user": {"name": "two words"}}, "must be 1 to 63 letters"),
        ({"add_token": {"id": ID, "user": "admin", "sha256": bytes(32), "expires_ms": 1}}, "another token"),
        ({"add_token": {"id": "b" * 12, "user": "admin", "sha256": b"short", "expires_ms": 1}}, "a SHA-256"),
        (
            {"add_token": {"id": "b" * 12, "user": "bob", "sha256": bytes(32), "expires_ms": 1}},
            "no user 'bob'",
        ),
        ({"set_role": {"name": "large", "read": [bytes(400)] * 1000}}, "delete users, roles or tokens first"),
    ],
)
def test_invalid_change_is_rejected_with_a_reason(change: dict[str, Any], message: str) -> None:
    """For example, no change may lock out the admin or leave a user with an unknown role."""
    with pytest.raises((ChangeRefused, InvalidRequest), match=message):
        changed(with_token(), **change)


def test_recreated_user_gets_a_new_number_and_no_tokens() -> None:
    """When the user numbers wrap around, those in use are skipped."""
    again = changed(changed(with_token(), delete_user="alice"), set_user={"name": "alice"})
    assert (len(again.tokens), again.users[0].number) == (0, 2)
    rules = with_token()
    rules.last_number = OWNER_MAX
    assert [user.number for user in changed(rules, set_user={"name": "bob", "number": 1}).users] == [1, 2]


def test_user_whose_write_access_shrinks_loses_its_leases() -> None:
    """Otherwise the user could keep alive or delete keys that it may no longer write."""
    numbers = [
        changed(with_token(), set_role={"name": "shop", "write": [own]}).users[0].number
        for own in (b"sh", b"shop/a")
    ]
    assert numbers == [1, 2]


def test_leader_rejects_a_change_from_a_former_admin() -> None:
    """The node that authenticated the request may have had outdated rules."""
    rules = with_token(role="admin")
    by = access_pb2.AccessToken(user="alice", id=ID)
    rbac.check_admin(rules, by)
    for change in (
        {"revoke_token": ID},
        {"delete_user": "alice"},
        {"set_user": {"name": "alice", "roles": ["shop"]}},
    ):
        with pytest.raises(PermissionDenied):
            rbac.check_admin(changed(rules, **change), by)


async def test_plaintext_token_is_accepted_only_on_loopback_and_until_it_expires() -> None:
    """A starting node also rejects tokens until it has the current rules."""
    authenticator = authenticator_with(with_token())
    authenticator.has_current_rules = False
    with pytest.raises(Unavailable):
        authenticator.authenticate({}, METADATA, LOOPBACK_PEER)
    authenticator.has_current_rules = True
    assert (
        authenticator.authenticate({}, METADATA, LOOPBACK_PEER).name,
        authenticator.authenticate({}, [], LOOPBACK_PEER),
    ) == ("alice", ANONYMOUS)
    assert 0 < authenticator.expiries(time.time())["token", "alice"].expires_at - time.time() <= 60
    with pytest.raises(Unauthenticated, match="sent in plaintext"):
        authenticator.authenticate({}, METADATA, "ipv4:10.0.0.9:5000")
    with pytest.raises(Unauthenticated, match="has expired; to replace it, run: kvctl token new alice"):
        authenticator_with(with_token(-1)).authenticate({}, METADATA, LOOPBACK_PEER)


@pytest.mark.parametrize(
    ("age_s", "urgency"), [(0, Urgency.OK), (9 * DAY_S, Urgency.WARNING), (None, Urgency.CRITICAL)]
)
async def test_token_urgency_depends_on_the_remaining_share_of_its_lifetime(
    age_s: int | None, urgency: Urgency
) -> None:
    """Each token has one day left. A token without a creation time counts as long-lived."""
    now = time.time()
    rules = with_token(DAY_S)
    rules.tokens[0].created_ms = 0 if age_s is None else int((now - age_s) * 1000)
    authenticator = authenticator_with(rules)
    authenticator.authenticate({}, METADATA, LOOPBACK_PEER)
    assert authenticator.expiries(now)["token", "alice"].urgency(now) is urgency


async def test_credential_that_was_not_due_at_its_last_use_raises_no_alert() -> None:
    """A one-hour token that was replaced in time becomes due while the node still remembers its last use."""
    now = time.time()
    rules = with_token(15 * 60)
    rules.tokens[0].created_ms = int((now - 45 * 60) * 1000)
    authenticator = authenticator_with(rules)
    authenticator.authenticate({}, METADATA, LOOPBACK_PEER)
    assert ("token", "alice") in authenticator.expiries(now)
    assert authenticator.expiries(now + 9 * 60) == {}


_keys = st.lists(st.sampled_from([0, 97, 98, 255]), max_size=3).map(bytes)


@pytest.mark.slow
@fuzz(500)
@given(_keys, _keys, _keys, _keys, _keys, st.booleans())
def test_authorized_range_contains_no_key_outside_the_permitted_prefix(
    own: bytes, prefix: bytes, start: bytes, end: bytes, token: bytes, reverse: bool
) -> None:
    """This holds for any bounds and page token. A range over the permitted prefix is always authorized."""
    caller = Principal("user", "alice", Permissions((own,)), "")
    OPERATIONS["range"](caller, RangeRequest(prefix=own))
    request = RangeRequest(prefix=prefix, start=start, end=end, page_token=token, reverse=reverse)
    with contextlib.suppress(PermissionDenied):
        OPERATIONS["range"](caller, request)
        first, limit = range_bounds(request)
        keys = [
            bytes(key) for size in range(1, 5) for key in itertools.product((0, 97, 98, 255), repeat=size)
        ]
        assert all(key.startswith(own) for key in keys if first <= key and (limit is None or key < limit))


async def test_flood_of_rejections_does_not_evict_changes_from_the_audit_log() -> None:
    """Each event type has its own queue, and dropped entries are counted."""
    with structlog.testing.capture_logs() as lines:
        log = audit.Audit(asyncio.get_running_loop())
        for _ in range(audit.WAITING_MAX + 7):
            log.record(audit.REFUSED)
        log.record(audit.CHANGE)
        await asyncio.sleep(0)
        assert [line["event"] for line in lines] == ["refused", "change"]
        log.flush()
    assert (len(lines), +log.dropped) == (audit.WAITING_MAX + 1, {"refused": 7})


def test_user_stays_suspended_until_it_is_resumed() -> None:
    """Changing the user's roles does not resume it."""
    rules = with_token()
    rules.users[0].suspended = True
    rules = changed(rules, set_user={"name": "alice", "roles": ["admin"]})
    assert rules.users[0].suspended
    assert not changed(rules, resume_users={"names": ["alice"]}).users[0].suspended


@pytest.mark.parametrize(("key", "keeps_reservation"), [(b"own/k", True), (b"other/k", False)])
def test_reader_may_reserve_only_keys_that_it_may_write(key: bytes, keeps_reservation: bool) -> None:
    """A user with read access must not delay the transactions of the key's writers."""
    caller = Principal("user", "alice", Permissions(read=(b"own/", b"other/"), write=(b"own/",)), "")
    request = GetRequest(key=key, turn=Turn(transaction=bytes(16), wait=True))
    OPERATIONS["get"](caller, request)
    assert (request.turn is not None) == keeps_reservation


@pytest.mark.parametrize("prefix", [b"lock/{job}/", b"barrier/{job}/"])
def test_error_for_a_forbidden_lock_names_the_option_that_grants_it(prefix: bytes) -> None:
    caller = Principal("user", "alice", Permissions(read=(b"own/",), write=(b"own/",)), "")
    with pytest.raises(PermissionDenied, match=r"job.*grant one of its roles `--lock`"):
        OPERATIONS["range"](caller, RangeRequest(prefix=prefix))
