"""Mutants of verify, restore, export and import: data that does not come back, and a lost cluster's state that does."""

from __future__ import annotations

from .mutant import Change, Mutant

RESTORE = "kvnode.backup.restore"
GENERATION = "kvnode.members.generation"

MUTANTS = (
    Mutant(
        "restore-continues-at-the-cut",
        "The restored logs continue where the backup ends, so the revisions of the lost time are given out again.",
        ("restore",),
        (
            Change(
                GENERATION, "return max(now_ms * 1000, last_known + lost_max + 1)", "return last_known + 1"
            ),
        ),
    ),
    Mutant(
        "restore-drops-ttls",
        "Keys with a TTL are restored without it.",
        ("restore",),
        (Change(RESTORE, "elif ttl_ms:", "elif False:"),),
    ),
    Mutant(
        "restored-locks-never-end",
        "A restored key is not listed under its lease, so it stays when the lease expires.",
        ("restore",),
        (Change(RESTORE, 'rows[shard].append((LEASED + lease.to_bytes(8, "big") + key, b""))', "pass"),),
    ),
    Mutant(
        "restore-revives-tokens",
        "The backup holds the access tokens, and the restored cluster accepts them.",
        ("restore",),
        (
            Change("kvnode.backup.coordinator", 'header.access.ClearField("tokens")', "pass"),
            Change(GENERATION, 'inherited.ClearField("tokens")', "pass"),
        ),
    ),
    Mutant(
        "lost-sessions-checked-by-shard",
        "A session token of the lost cluster is recognized only where it names a shard that the node holds.",
        ("restore", "import"),
        (
            Change(
                "kvnode.routing.local_replicas",
                "if session.is_of_other_generation(decoded, self.map):",
                "if False:",
            ),
        ),
    ),
    Mutant(
        "verify-ignores-the-trailer",
        "A file that lacks a whole chunk verifies, because each remaining record has a correct checksum.",
        ("backup",),
        (Change("kvcommon.backup_format", "if record.trailer != expected:", "if False:"),),
    ),
    Mutant(
        "export-includes-leased-keys",
        "Keys of leases are exported, and would outlive their holders after an import.",
        ("import",),
        (
            Change(
                "kvctl.commands.import_export",
                "if lease or is_coordination_key(item.key):",
                "if is_coordination_key(item.key):",
            ),
        ),
    ),
    Mutant(
        "sequence-ignores-imported-keys",
        "A sequential put takes its number from the revision alone, and so sorts as older than imported keys.",
        ("import",),
        (Change("kvnode.shard.sequences", "if number <= FOLLOWED_NUMBER_MAX:", "if False:"),),
    ),
)
