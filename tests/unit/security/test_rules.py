"""Users, roles and tokens: how they change, and whom a guard takes a caller for."""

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

from kvapi.v1 import access_pb2, kv_pb2
from kvapi.v1.members_pb2 import ClusterMap
from kvcommon.credential_expiry import DAY_S, Urgency
from kvcommon.lease_ids import OWNER_MAX
from kvnode.api.auth.policy import OPERATIONS
from kvnode.config.settings import Security
from kvnode.errors import ChangeRefused, InvalidRequest, PermissionDenied, Unauthenticated, Unavailable
from kvnode.routing.ranges import range_bounds
from kvnode.security import audit, rbac
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, Permissions, Principal
from tests.support.hypothesis_profile import fuzz

ID = "a" * 12
TOKEN = f"kvt_{ID}_{'b' * 64}"
SHOWN = [("authorization", f"Bearer {TOKEN}")]
HERE = "ipv6:%5B::1%5D:5000"


def changed(known: access_pb2.AccessRules, **change: Any) -> access_pb2.AccessRules:
    """By one change."""
    return rbac.changed(known, access_pb2.ChangeAccessRequest(**change), 0)


def with_token(lasts_s: float = 60, role: str = "shop") -> access_pb2.AccessRules:
    """The user alice, who has `TOKEN`."""
    known = changed(access_pb2.AccessRules(), set_role={"name": "shop", "write": [b"shop/"]})
    known = changed(known, set_user={"name": "alice", "roles": [role]})
    token = {"id": ID, "user": "alice", "sha256": hashlib.sha256(TOKEN.encode()).digest()}
    return changed(known, add_token=token | {"expires_ms": int((time.time() + lasts_s) * 1000)})


def guard_of(known: access_pb2.AccessRules) -> Authenticator:
    """Without TLS."""
    guard = Authenticator(Security(), audit.Audit(asyncio.get_running_loop()))
    guard.follow(ClusterMap(access=known))
    guard.is_informed = True
    return guard


@pytest.mark.parametrize(
    ("change", "words"),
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
def test_change_that_cannot_be_is_refused_in_words(change: dict[str, Any], words: str) -> None:
    """Nobody locks the admin out, or leaves a user with a role that is none."""
    with pytest.raises((ChangeRefused, InvalidRequest), match=words):
        changed(with_token(), **change)


def test_user_made_anew_has_neither_the_tokens_nor_the_number_of_the_one_before() -> None:
    """And numbers that come round pass over those in use."""
    again = changed(changed(with_token(), delete_user="alice"), set_user={"name": "alice"})
    assert (len(again.tokens), again.users[0].number) == (0, 2)
    known = with_token()
    known.last_number = OWNER_MAX
    assert [user.number for user in changed(known, set_user={"name": "bob", "number": 1}).users] == [1, 2]


def test_user_who_may_write_less_loses_his_leases() -> None:
    """Else he could keep, and delete, keys that are not his any more."""
    numbers = [
        changed(with_token(), set_role={"name": "shop", "write": [own]}).users[0].number
        for own in (b"sh", b"shop/a")
    ]
    assert numbers == [1, 2]


def test_wish_of_an_admin_who_is_none_any_more_is_refused_by_the_leader() -> None:
    """The node that has let it in may not have heard."""
    known = with_token(role="admin")
    by = access_pb2.AccessToken(user="alice", id=ID)
    rbac.check_admin(known, by)
    for change in (
        {"revoke_token": ID},
        {"delete_user": "alice"},
        {"set_user": {"name": "alice", "roles": ["shop"]}},
    ):
        with pytest.raises(PermissionDenied):
            rbac.check_admin(changed(known, **change), by)


async def test_token_without_tls_counts_on_loopback_and_only_while_it_lasts() -> None:
    """Nor before a node that starts has asked the others."""
    guard = guard_of(with_token())
    guard.is_informed = False
    with pytest.raises(Unavailable):
        guard.identify({}, SHOWN, HERE)
    guard.is_informed = True
    assert (guard.identify({}, SHOWN, HERE).name, guard.identify({}, [], HERE)) == ("alice", ANONYMOUS)
    assert 0 < guard.expiries(time.time())["token", "alice"].ends - time.time() <= 60
    with pytest.raises(Unauthenticated, match="sent in plaintext"):
        guard.identify({}, SHOWN, "ipv4:10.0.0.9:5000")
    with pytest.raises(Unauthenticated, match="has expired; to replace it, run: kvctl token new alice"):
        guard_of(with_token(-1)).identify({}, SHOWN, HERE)


@pytest.mark.parametrize(
    ("age_s", "urgency"), [(0, Urgency.OK), (9 * DAY_S, Urgency.WARNING), (None, Urgency.CRITICAL)]
)
async def test_token_is_judged_by_a_share_of_its_lifetime(age_s: int | None, urgency: Urgency) -> None:
    """Each token has one day left. One that an older kvctl made has no known age, and counts as long-lived."""
    now = time.time()
    known = with_token(DAY_S)
    known.tokens[0].created_ms = 0 if age_s is None else int((now - age_s) * 1000)
    guard = guard_of(known)
    guard.identify({}, SHOWN, HERE)
    assert guard.expiries(now)["token", "alice"].urgency(now) is urgency


async def test_credential_that_was_not_due_at_its_last_use_raises_no_alert() -> None:
    """A one-hour credential that is replaced in time becomes due within the ten minutes for which it is remembered."""
    now = time.time()
    known = with_token(15 * 60)
    known.tokens[0].created_ms = int((now - 45 * 60) * 1000)
    guard = guard_of(known)
    guard.identify({}, SHOWN, HERE)
    assert ("token", "alice") in guard.expiries(now)
    assert guard.expiries(now + 9 * 60) == {}


_keys = st.lists(st.sampled_from([0, 97, 98, 255]), max_size=3).map(bytes)


@pytest.mark.slow
@fuzz(500)
@given(_keys, _keys, _keys, _keys, _keys, st.booleans())
def test_range_that_is_allowed_has_no_key_beyond_the_prefix(
    own: bytes, prefix: bytes, start: bytes, end: bytes, token: bytes, reverse: bool
) -> None:
    """Whatever its bounds and its page's token say; and the prefix itself is always allowed."""
    caller = Principal("user", "alice", Permissions((own,)), "")
    OPERATIONS["range"](caller, kv_pb2.RangeRequest(prefix=own))
    request = kv_pb2.RangeRequest(prefix=prefix, start=start, end=end, page_token=token, reverse=reverse)
    with contextlib.suppress(PermissionDenied):
        OPERATIONS["range"](caller, request)
        first, behind = range_bounds(request)
        keys = [
            bytes(key) for size in range(1, 5) for key in itertools.product((0, 97, 98, 255), repeat=size)
        ]
        assert all(key.startswith(own) for key in keys if first <= key and (behind is None or key < behind))


async def test_flood_of_refusals_is_counted_and_pushes_no_change_out() -> None:
    """Each event has its own queue."""
    with structlog.testing.capture_logs() as lines:
        log = audit.Audit(asyncio.get_running_loop())
        for _ in range(audit.WAITING_MAX + 7):
            log.note(audit.REFUSED)
        log.note(audit.CHANGE)
        await asyncio.sleep(0)
        assert [line["event"] for line in lines] == ["refused", "change"]
        log.flush()
    assert (len(lines), +log.lost) == (audit.WAITING_MAX + 1, {"refused": 7})


def test_user_stays_suspended_until_it_is_resumed() -> None:
    """Setting its roles does not resume it."""
    known = with_token()
    known.users[0].suspended = True
    known = changed(known, set_user={"name": "alice", "roles": ["admin"]})
    assert known.users[0].suspended
    assert not changed(known, resume_users={"names": ["alice"]}).users[0].suspended


@pytest.mark.parametrize(("key", "keeps_turn"), [(b"own/k", True), (b"other/k", False)])
def test_reader_takes_a_turn_only_for_a_key_that_it_may_write(key: bytes, keeps_turn: bool) -> None:
    """A user with read access must not delay the transactions of the key's writers."""
    caller = Principal("user", "alice", Permissions(read=(b"own/", b"other/"), write=(b"own/",)), "")
    request = kv_pb2.GetRequest(key=key, turn=kv_pb2.Turn(transaction=bytes(16), wait=True))
    OPERATIONS["get"](caller, request)
    assert request.HasField("turn") == keeps_turn
