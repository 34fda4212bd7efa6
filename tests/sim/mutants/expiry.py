"""Mutants of expiry, leases and locks: what ends early or never, and who holds beside another."""

from __future__ import annotations

from .mutant import Change, Mutant

EXPIRY = "kvnode.shard.expiry"


def _mutant(name: str, story: str, module: str, old: str, new: str, scenario: str = "expiry") -> Mutant:
    return Mutant(name, story, (scenario,), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "ttl-anew-with-leader",
        "etcd #13294: each leader counts the time from its beginning.",
        "kvnode.leases.lessor",
        "start(raft.term, expiry.age_ms,",
        "start(raft.term, 0,",
    ),
    _mutant(
        "paused-leader-expires",
        "etcd #15247: the time in which a leader hung counts against leases.",
        "kvnode.protocol.lease_clock",
        "min(now - self._read_at, STEP_MAX)",
        "(now - self._read_at)",
    ),
    _mutant(
        "lock-without-own-ticket",
        "etcd #11456: a waiter whose place is gone gets the lock.",
        "kvclient._async.lock_key",
        "if not found or found[0].key != key:",
        "if False:",
    ),
    _mutant(
        "ticket-named-by-session",
        "etcd #22082: the name of a ticket is used again.",
        "kvnode.shard.sequences",
        "        number = self.next_number(key, revision)\n",
        "        return sequential_key(key, revision % 16)\n",
    ),
    _mutant(
        "expiry-ignores-locks",
        "A key expires while a transaction rests on it.",
        EXPIRY,
        "if not is_locked(key):",
        "if True:",
    ),
    _mutant(
        "age-from-wall-clock",
        "A wall clock that is set takes time from everything.",
        "kvnode.node",
        "ports.monotonic or self.loop.time",
        "lambda: ports.wall_ms() / 1000",
    ),
    _mutant(
        "put-without-age",
        "A key's time counts from the last entry that had an age.",
        "kvnode.routing.proposer",
        "command.age_ms = age_ms",
        "pass",
    ),
    _mutant(
        "renewals-not-flushed",
        "A flush leaves out the leases that were only renewed.",
        "kvnode.shard.leases",
        "one.ttl_ms)\n            self._changed[lease >> _ROW_BITS] = None\n",
        "one.ttl_ms)\n",
    ),
    _mutant(
        "old-lease-deletes-new-value",
        "A key that is written anew still ends with its former lease.",
        EXPIRY,
        "self._table.delete(LEASED + _U64.pack(old.lease) + key)",
        "pass",
    ),
    _mutant(
        "holder-waits-to-be-told",
        "curator #727: a holder that has just woken up takes its lock for held.",
        "kvclient._async.keepalive",
        "self.late_reason if self.is_late else",
        "self.late_reason if False else",
    ),
    _mutant(
        "waiter-trusts-its-wakeup",
        "A waiter takes the lock when the ticket ahead of it goes, though that may have been another waiter's.",
        "kvclient._async.lock",
        'await ticket.refresh(limit, await ticket.wait(ticket.key, ticket.ahead[-1].key + b"\\0"))',
        'await ticket.wait(ticket.key, ticket.ahead[-1].key + b"\\0")\n            ticket.ahead.pop()',
    ),
    _mutant(
        "semaphore-reads-one-ticket",
        "A caller reads only the nearest ticket ahead when it joins, so a semaphore always seems to have a free slot.",
        "kvclient._async.lock",
        "await ticket.join(self._value(), limit)",
        "await ticket.join(self._value(), 1)",
    ),
    _mutant(
        "holder-keeps-a-waiters-lease",
        "A holder's lease stays provisional, so the holder never notices that it was not renewed in time.",
        "kvclient._async.keepalive",
        "        lease.is_provisional = False\n",
        "",
        scenario="paused-holders",
    ),
)
