"""Mutants of verify, restore, export and import, which lose data or revive a lost cluster's state."""

from __future__ import annotations

from .mutant import Change, Mutant

RESTORE = "kvnode.backup.restore"
GENERATION = "kvnode.membership.generation"

MUTANTS = (
    Mutant(
        "restore-continues-at-the-cut",
        "The restored logs continue where the backup ends, so revisions that the lost cluster issued after "
        "the backup are reused.",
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
        "The backup contains the access tokens, and the restored cluster accepts them.",
        ("restore",),
        (
            Change("kvnode.backup.coordinator", 'header.access.ClearField("tokens")', "pass"),
            Change(GENERATION, 'inherited.ClearField("tokens")', "pass"),
        ),
    ),
    Mutant(
        "lost-sessions-checked-by-shard",
        "A node detects a session token of the lost cluster only if the token names a shard that the node "
        "hosts.",
        ("restore", "import"),
        (
            Change(
                "kvnode.routing.proposer",
                "parsed.is_of_other_generation(self._map):",
                "any(\n"
                "            seen.shard in self.driver.replicas\n"
                "            and seen.generation not in (0, self._map.generation)\n"
                "            for seen in session.decode(token).positions\n"
                "        ):",
            ),
        ),
    ),
    Mutant(
        "verify-ignores-the-trailer",
        "A backup file that lacks a whole chunk passes verification, because each remaining record has a "
        "correct checksum.",
        ("backup",),
        (Change("kvcommon.backup_format", "if record.trailer != expected:", "if False:"),),
    ),
    Mutant(
        "export-includes-leased-keys",
        "An export includes leased keys, which would outlive their holders after an import.",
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
        "A sequential put takes its number from the revision alone, so it sorts before imported keys.",
        ("import",),
        (Change("kvnode.shard.sequences", "if number <= rules.SEQUENCE_NUMBER_REACHABLE_MAX:", "if False:"),),
    ),
)
