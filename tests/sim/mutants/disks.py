"""Mutants of durability and recovery: the WAL, the store, and the clock's durable bound."""

from __future__ import annotations

from .mutant import Change, Mutant

WAL = "kvnode.storage.wal"
LIVE_RECORDS = "kvnode.storage.live_records"
FLUSHER = "kvnode.runtime.flusher"
WAL_REPLAY = "kvnode.runtime.wal_replay"
REPLICA_MANAGER = "kvnode.membership.replica_manager"

MUTANTS = (
    Mutant(
        "log-not-synced",
        "The WAL is written but not synced (etcd issue 14143 shows the consequences).",
        ("crashes", "mixed"),
        (
            Change(
                WAL,
                "self._disk.write_durably(",
                "self._disk.write(",
            ),
        ),
    ),
    Mutant(
        "sync-error-ignored",
        "A failed sync is treated as successful (PostgreSQL's fsync bug of 2018).",
        ("disks", "mixed"),
        (
            Change(
                WAL,
                "self._disk.write_durably(",
                "with suppress(Exception): self._disk.write_durably(",
            ),
        ),
    ),
    Mutant(
        "segment-renamed-without-directory-sync",
        "The directory is not synced after a new segment is renamed, so a power failure loses the whole "
        "file (etcd issue 6368, braft issue 254).",
        ("crashes", "mixed"),
        (
            Change(
                WAL,
                "            raise\n        self._disk.sync_directory()\n",
                "            raise\n",
            ),
        ),
    ),
    Mutant(
        "recovered-tail-not-synced",
        "After a failed sync, a restart treats the WAL's tail in the page cache as durable, so a later "
        "power failure loses it.",
        ("mixed", "corruption"),
        (
            Change(WAL, "tail, data[tail:end] + bytes(torn_bytes))", "end, bytes(torn_bytes))"),
            Change(WAL, "            self._disk.sync(segment.name)\n", ""),
        ),
    ),
    Mutant(
        "segment-carries-old-terms",
        "A new segment begins with each shard's first hard state instead of its latest one.",
        ("crashes", "mixed", "partitions"),
        (
            Change(
                LIVE_RECORDS,
                "self._set_latest((record.shard, 0), record)",
                "self._latest.setdefault((record.shard, 0), record)",
            ),
        ),
    ),
    Mutant(
        "log-cut-before-flush",
        "The WAL is truncated before the flush has committed to the store.",
        ("disks", "crash-points", "mixed"),
        (
            Change(
                FLUSHER,
                "            for part in _split_transactions(",
                "            await self._log_worker.submit(self._log.truncate, flushed)\n"
                "            for part in _split_transactions(",
            ),
        ),
    ),
    Mutant(
        "window-with-wrong-previous-term",
        "Entries from the WAL are sent as if their predecessor had the same term.",
        ("divergence", "partitions"),
        (
            Change(
                "kvnode.storage.wal_index",
                "found.term, found.previous_term, found.block)",
                "found.term, found.term, found.block)",
            ),
        ),
    ),
    Mutant(
        "log-cut-to-its-end",
        "The WAL is truncated up to its last entry instead of the flushed index, which loses entries that "
        "are durable but not yet applied.",
        ("mixed", "crash-points", "crashes"),
        (
            Change(
                FLUSHER,
                "            cut = await self._log_worker.submit(self._log.truncate, flushed)\n",
                "            flushed |= {shard: replica.raft.log.last_index for shard, "
                "replica in self._replicas.items()}\n"
                "            cut = await self._log_worker.submit(self._log.truncate, flushed)\n",
            ),
        ),
    ),
    Mutant(
        "rows-flushed-without-their-index",
        "Rows and the applied index reach the store in different transactions (etcd 3.5's data "
        "inconsistency, postmortem of 2022).",
        ("crashes", "mixed"),
        (
            Change(
                FLUSHER,
                "flushed[shard] = replica.before_freeze()",
                "flushed[shard] = replica.flushed",
            ),
            Change(
                FLUSHER,
                "            rows[NODE_ROWS] = self._node.rows()\n",
                "            rows[NODE_ROWS] = self._node.rows()\n"
                "            for replica in replicas.values():\n"
                "                replica.before_freeze()\n",
            ),
        ),
    ),
    Mutant(
        "commit-error-ignored",
        "A failed store transaction is treated as committed, and the WAL is truncated.",
        ("disks", "mixed"),
        (
            Change(
                FLUSHER,
                "except BaseException as error:\n"
                "                    self._fatal_error = error\n"
                "                    self._driver.fatal(error)\n                    raise\n",
                "except Exception:\n                    pass\n",
            ),
        ),
    ),
    Mutant(
        "client-results-not-flushed",
        "A flush omits the results of client requests, so a restart after the WAL is truncated loses them.",
        ("crashes", "transactions", "mixed"),
        (
            Change(
                "kvnode.shard.state_machine",
                "            self._put_or_delete(CLIENT + name, row)\n",
                "            pass\n",
            ),
        ),
    ),
    Mutant(
        "corruption-cut-as-torn-tail",
        "A corrupt record in the middle of the WAL is treated as a torn tail, and all later records are "
        "discarded (Alagappan et al., FAST 2018).",
        ("corruption",),
        (Change(WAL, "        if corruption is not None:\n", "        if False:\n"),),
    ),
    Mutant(
        "hard-state-forgotten",
        "A restart does not restore the term and the vote (cornerstone issue 65).",
        ("crashes", "mixed"),
        (
            Change(
                WAL_REPLAY,
                "recovered.shard(record.shard).hard_state = HardState(record.term, record.vote, "
                "record.commit)",
                "pass",
            ),
        ),
    ),
    Mutant(
        "last-segment-forgotten",
        "A restart does not read the newest WAL segment.",
        ("crashes", "mixed"),
        (
            Change(
                WAL,
                "        return numbers\n",
                "        return numbers[:-1] or numbers\n",
            ),
        ),
    ),
    Mutant(
        "held-writes-forgotten",
        "A restart does not restore the pending eventual writes that are in the WAL.",
        ("crashes", "mixed"),
        (Change(REPLICA_MANAGER, "        replica.restore_pending(recovery.eventual, now)\n", ""),),
    ),
    Mutant(
        "held-rows-forgotten",
        "A restart does not restore the pending eventual writes that were flushed to the store.",
        ("crashes", "mixed", "partitions"),
        (
            Change(
                REPLICA_MANAGER,
                "replica.restore_local_rows(self._store.scan(shard, LOCAL, after_prefix(LOCAL)), now)",
                "pass",
            ),
        ),
    ),
    Mutant(
        "checkpoint-omits-older-records",
        "A checkpoint omits the records that were written before the last flush began.",
        ("space", "mixed"),
        (Change(LIVE_RECORDS, "*before, FLUSH_BEGAN", "FLUSH_BEGAN"),),
    ),
    Mutant(
        "flush-drops-later-records",
        "A flush also frees the eventual writes that were accepted while it was running.",
        ("crashes", "mixed"),
        (
            Change(
                WAL,
                "self._note(self._live.flush_ended",
                "self.begin_flush(); self._note(self._live.flush_ended",
            ),
        ),
    ),
    Mutant(
        "get-misses-rows-being-flushed",
        "A get skips the memtable that is being flushed, so its rows are missing during the flush.",
        ("disks", "mixed"),
        (
            Change(
                "kvnode.storage.memtable",
                "        if self._frozen is not None and key in self._frozen:\n",
                "        if False and self._frozen is not None:\n",
            ),
        ),
    ),
    Mutant(
        "range-misses-rows-being-flushed",
        "A scan skips the memtable that is being flushed.",
        ("disks", "transactions", "mixed"),
        (
            Change(
                "kvnode.storage.memtable",
                "        if self._frozen is not None:\n            rows = _overlay(",
                "        if False:\n            rows = _overlay(",
            ),
        ),
    ),
    Mutant(
        "clock-not-restored",
        "The HLC restarts from the wall clock, so it may go backwards and repeat timestamps.",
        ("clocks", "mixed"),
        (Change("kvnode.runtime.clock", "self.hlc.restore(recovered_bound)", "pass"),),
    ),
    Mutant(
        "clock-bound-ignored",
        "The HLC issues timestamps beyond its durable bound, so a restart may repeat them.",
        ("clocks", "mixed"),
        (
            Change(
                "kvnode.protocol.clock",
                "        reachable_ms = min(wall_ms, physical_ms(self._bound) - BOUND_RESERVE_MS)\n",
                "        reachable_ms = wall_ms\n",
            ),
            Change(
                "kvnode.protocol.clock",
                "if stamp >= self._bound:",
                "if False:",
            ),
        ),
    ),
)
