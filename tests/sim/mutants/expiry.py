"""Mutants of key expiry, leases and distributed locks."""

from __future__ import annotations

from .mutant import Change, Mutant

EXPIRY = "kvnode.shard.expiry"


def _mutant(name: str, description: str, module: str, old: str, new: str, scenario: str = "expiry") -> Mutant:
    return Mutant(name, description, (scenario,), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "ttl-restarts-with-leader",
        "Each new leader restarts the shard's lease time from zero (etcd issue 13294).",
        "kvnode.leases.lessor",
        "start(raft.term, expiry.lease_time_ms,",
        "start(raft.term, 0,",
    ),
    _mutant(
        "paused-leader-expires",
        "The time during which a leader was paused counts against leases (etcd issue 15247).",
        "kvnode.protocol.lease_clock",
        "min(now - self._read_at, STEP_MAX)",
        "(now - self._read_at)",
    ),
    _mutant(
        "lock-without-own-ticket",
        "A waiter acquires the lock although its own lock key is gone (etcd issue 11456).",
        "kvclient._async.lock_key",
        "if not found or (found[0].key, found[0].revision) != (own.key, own.revision):",
        "if False:",
    ),
    _mutant(
        "ticket-named-by-session",
        "The name of a lock key is reused (etcd issue 22082).",
        "kvnode.shard.sequences",
        "        number = self.next_number(key, revision, budget)\n"
        "        self.raise_offset(number - revision)\n"
        "        return sequential_key(key, number)\n",
        "        return sequential_key(key, revision % 16)\n",
    ),
    _mutant(
        "expiry-ignores-locks",
        "A key expires while a transaction has it locked.",
        EXPIRY,
        "is_locked = self._is_locked(key)",
        "is_locked = False",
    ),
    _mutant(
        "age-from-wall-clock",
        "Lease time follows the wall clock, so a clock step shortens every TTL.",
        "kvnode.wiring",
        "env.monotonic or env.loop.time",
        "lambda: env.wall_ms() / 1000",
    ),
    _mutant(
        "put-without-age",
        "A put does not carry the lease time, so its TTL counts from the last entry that did.",
        "kvnode.routing.proposer",
        "command.age_ms = replica.lease_time_ms() if command.cluster is None else 0",
        "pass",
    ),
    _mutant(
        "renewals-not-flushed",
        "A flush omits the leases whose only change is a renewal.",
        "kvnode.shard.leases",
        "state.ttl_ms)\n            self._changed[lease >> _ROW_BITS] = None\n",
        "state.ttl_ms)\n",
    ),
    _mutant(
        "old-lease-deletes-new-value",
        "An overwritten key is still deleted when its former lease ends.",
        EXPIRY,
        "self._table.delete(LEASED + _U64.pack(old.lease) + key)",
        "pass",
    ),
    _mutant(
        "holder-waits-to-be-told",
        "A lock holder that resumes after a pause assumes that it still holds the lock (Curator issue 727).",
        "kvclient._async.keepalive",
        "self.late_reason if self.is_late else",
        "self.late_reason if False else",
    ),
    _mutant(
        "waiter-trusts-its-wakeup",
        "A waiter takes the lock when the preceding lock key is deleted, although that key may have "
        "belonged to another waiter.",
        "kvclient._async.lock",
        'await entry.refresh(limit, await entry.wait(entry.key, entry.predecessors[-1].key + b"\\0"))',
        'await entry.wait(entry.key, entry.predecessors[-1].key + b"\\0")\n'
        "            entry.predecessors.pop()",
    ),
    _mutant(
        "semaphore-reads-one-ticket",
        "A client reads only the nearest preceding lock key when it joins the queue, so a semaphore always "
        "seems to have a free slot.",
        "kvclient._async.lock",
        "await entry.join(self._value(), limit)",
        "await entry.join(self._value(), 1)",
    ),
    _mutant(
        "holder-keeps-a-waiters-lease",
        "A holder's lease stays provisional, so the holder never notices that it was not renewed in time.",
        "kvclient._async.keepalive",
        "        lease.is_provisional = False\n",
        "",
        scenario="paused-holders",
    ),
    _mutant(
        "new-lease-counts-from-response",
        "A holder counts the first TTL of its lock from the response, which may be that of a retry.",
        "kvclient._async.lock_key",
        "keepalive.replace_pending(part, granted, sent)",
        "keepalive.replace_pending(part, granted, boot_time())",
    ),
    _mutant(
        "lease-forgets-its-request",
        "A shard that has evicted the result of a join cannot name its lease, so the key stays in the queue.",
        "kvnode.shard.state_machine",
        "self.expiry.grants.add(lease, request)",
        "pass",
    ),
)
