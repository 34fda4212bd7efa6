"""Tests of key and lease expiry in the state machine, with transactions, eventual writes and restarts."""

from __future__ import annotations

import random
from typing import Any

import pytest

from kvapi.v1.backup_peer_pb2 import CommittedTransaction
from kvapi.v1.replication_pb2 import Command
from kvnode import rules
from kvnode.backup.shard_snapshot import ShardSnapshot
from kvnode.errors import InvalidRequest, LeaseEnded
from kvnode.shard.expiry import LOOKAHEAD_MS
from kvnode.shard.row_layout import Position
from kvnode.shard.sequences import sequential_key
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.memtable import Table
from kvnode.types import Entry
from tests.support.memory_store import MemoryStore
from tests.support.snapshot_rows import checked

TXN = {"start": 1, "id": bytes(16)}


class Shard:
    """A state machine with helpers that apply commands."""

    def __init__(self) -> None:
        self.machine = StateMachine(Table(0, MemoryStore(random.Random(1))))

    def apply(self, **fields: Any) -> Any:
        """Apply a command with the given fields as the next entry."""
        index = self.machine.applied + 1
        return self.machine.apply(Entry(index, 1, 1, Command(hlc=index << 16, **fields).SerializeToString()))

    def keys_at(self, lease_time_ms: int) -> list[bytes]:
        """Apply an expire command at lease time `lease_time_ms` and return the keys that still exist."""
        self.apply(expire={}, age_ms=lease_time_ms)
        return [key for key, version in self.machine.rows.scan(b"", None) if version.value is not None]

    def prepare(self, **part: Any) -> Any:
        """Prepare the test transaction and return the vote."""
        return self.apply(prepare={"transaction": TXN, "anchor": 1, "participants": [0, 1], "part": part})

    def commit(self) -> None:
        """Commit the test transaction."""
        self.apply(resolve={"transaction": TXN, "commit": True, "succeeded": True})

    def restart(self) -> list[tuple[bytes, bytes]]:
        """Reload the state machine from its rows, validate the rows as a snapshot, and return them."""
        self.machine.before_freeze()
        self.machine = StateMachine(self.machine.table)
        return list(checked(self.machine.table.scan(b"", None), Position(self.machine.applied, 1)))


def test_key_lives_for_full_ttl_and_until_expire_command() -> None:
    """Other commands do not expire keys, however late their lease time is."""
    shard = Shard()
    shard.apply(put={"key": b"k", "ttl_ms": 100}, age_ms=1_000)
    assert shard.keys_at(1_100) == [b"k"]
    assert shard.apply(put={"key": b"k", "if_revision": 0}, age_ms=5_000).reason == "COMPARE_FAILED"
    assert shard.keys_at(5_000) == []


@pytest.mark.parametrize("ttl_ms", [500, LOOKAHEAD_MS - 1, LOOKAHEAD_MS, LOOKAHEAD_MS + 1, 3 * LOOKAHEAD_MS])
def test_looking_ahead_neither_advances_nor_delays_an_expiry(ttl_ms: int) -> None:
    shard = Shard()
    shard.apply(put={"key": b"late", "ttl_ms": ttl_ms})
    assert shard.keys_at(1) == [b"late"]
    assert shard.keys_at(ttl_ms) == [b"late"]
    assert shard.keys_at(ttl_ms + 1) == []


def test_key_expires_within_a_period_that_an_earlier_scan_found_empty() -> None:
    shard = Shard()
    shard.apply(put={"key": b"late", "ttl_ms": 3 * LOOKAHEAD_MS})
    assert shard.keys_at(1) == [b"late"]
    shard.apply(put={"key": b"early", "ttl_ms": 100})
    assert shard.keys_at(102) == [b"late"]


def test_locked_keys_expire_after_transaction_resolves() -> None:
    """Unlocked keys expire without waiting for the locked ones."""
    shard = Shard()
    lease = shard.apply(grant={"ttl_ms": 100}).lease
    for put in ({"key": b"a", "ttl_ms": 100}, {"key": b"b", "lease": lease}, {"key": b"c", "ttl_ms": 200}):
        shard.apply(put=put)
    shard.prepare(compare=[{"key": key, "exists": True} for key in (b"a", b"b")])
    assert shard.keys_at(999) == [b"a", b"b"]
    shard.commit()
    assert (shard.keys_at(999), shard.machine.expiry.is_idle) == ([], True)


def test_lease_revoked_between_prepare_and_commit_deletes_key() -> None:
    """A repeated prepare returns the same vote, and the commit does not revive the lease."""
    shard = Shard()
    lease = shard.apply(grant={"ttl_ms": 5_000}).lease
    then = [{"put": {"key": b"{k}", "lease": lease, "sequential": True}}]
    vote = shard.prepare(then=then)
    shard.apply(revoke={"lease": lease})
    assert shard.prepare(then=then) == vote
    shard.commit()
    assert shard.machine.rows.version(vote.then[0].put.key).lease == lease
    assert isinstance(shard.apply(transact={"part": {"then": then}}), LeaseEnded)
    assert shard.keys_at(0) == []


def test_prepared_keep_ttl_write_keeps_expiry_across_restart_and_backup() -> None:
    """A backup that includes the commit has the new value and the old expiry before the shard applies it."""
    shard = Shard()
    shard.apply(put={"key": b"k", "value": b"old", "ttl_ms": 1_000})
    shard.prepare(then=[{"put": {"key": b"k", "value": b"new", "keep_ttl": True}}])
    shard.keys_at(400)
    shard.restart()
    (chunk,) = ShardSnapshot(shard.machine, shard.machine.table).slices(
        [CommittedTransaction(transaction=TXN, succeeded=True)]
    )
    assert (chunk.values, chunk.ttls_ms) == ([b"new"], [600])
    shard.commit()
    assert shard.machine.rows.version(b"k").value == b"new"
    assert (shard.keys_at(1_000), shard.keys_at(1_001)) == ([b"k"], [])


def test_keep_ttl_write_does_not_save_key_from_revoked_lease() -> None:
    """The lease is revoked between prepare and commit. The lock only delays the deletion."""
    shard = Shard()
    lease = shard.apply(grant={"ttl_ms": 5_000}).lease
    shard.apply(put={"key": b"k", "lease": lease})
    shard.prepare(then=[{"put": {"key": b"k", "keep_ttl": True}}])
    shard.apply(revoke={"lease": lease})
    shard.commit()
    assert (shard.keys_at(0), shard.machine.expiry.is_idle) == ([], True)


def test_keep_ttl_on_expired_key_uses_new_ttl() -> None:
    """The write creates a new key with its own `ttl_ms`. A retry of the write does not extend the TTL."""
    shard = Shard()
    shard.apply(put={"key": b"k", "ttl_ms": 100})
    assert shard.keys_at(200) == []
    request = {"session": bytes(16), "sequence": 1, "started": 2 << 16}
    for lease_time_ms in (200, 600):
        shard.apply(put={"key": b"k", "ttl_ms": 500, "keep_ttl": True}, request=request, age_ms=lease_time_ms)
    assert (shard.keys_at(700), shard.keys_at(701)) == ([b"k"], [])


def test_sequential_key_colliding_with_write_in_same_branch_is_rejected() -> None:
    """The collision can be detected only at apply time, when the entry's index is known."""
    then = [
        {"put": {"key": b"{k}", "sequential": True, "ttl_ms": 100}},
        {"delete": {"key": sequential_key(b"{k}", 1)}},
    ]
    assert isinstance(Shard().apply(transact={"part": {"then": then}}), InvalidRequest)


def test_eventual_write_that_races_an_expiry_is_not_superseded() -> None:
    """A key that is refreshed just before it expires survives. Its TTL counts from when it is sequenced."""
    shard = Shard()
    shard.apply(put={"key": b"k", "ttl_ms": 100})
    assert shard.keys_at(200) == []
    write = {
        "node": "n2",
        "incarnation": 1,
        "sequence": 1,
        "hlc": (1 << 16) + 9,
        "base": 1,
        "key": b"k",
        "ttl_ms": 100,
    }
    shard.apply(sequence={"writes": [write]}, age_ms=300)
    assert (shard.keys_at(400), shard.keys_at(401)) == ([b"k"], [])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_expiry_is_deterministic_across_restarts_and_leader_lookahead(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is invariant 13, with more keys due than one entry can expire. No expiry rows may remain."""
    monkeypatch.setattr(rules, "EXPIRE_MAX", 2)
    rng = random.Random(seed)
    leader = Shard()
    other = Shard()
    lease_time_ms = 0
    leases = [1 << 40]
    for _ in range(600):
        lease_time_ms = lease_time_ms + rng.choice((0, 0, 0, 10, 100))
        key = b"%d" % rng.randrange(30)
        lease = rng.choice(leases[-6:])
        commands = (
            {"grant": {"ttl_ms": rng.choice((100, 300))}},
            {"put": {"key": key, "lease": lease}},
            {"put": {"key": key, "ttl_ms": rng.choice((0, 100, 300)), "keep_ttl": rng.random() < 0.3}},
            {"expire": {"renew": [lease]}},
            rng.choice(({"revoke": {"lease": lease}}, {"delete": {"key": key}})),
        )
        command = rng.choice(commands)
        outcome = leader.apply(**command, age_ms=lease_time_ms)
        other.apply(**command, age_ms=lease_time_ms)
        if "grant" in command:
            leases.append(outcome.lease)
        leader.machine.expiry.has_due(lease_time_ms + rng.randrange(500))
        if rng.random() < 0.1:
            other.restart()
        assert leader.machine.state_hash == other.machine.state_hash
    assert leader.restart() == other.restart()
    for _ in range(100):
        leader.keys_at(lease_time_ms + 1_000)
    assert not [key for key, _ in leader.restart() if key[:1] in b"xkq"]
