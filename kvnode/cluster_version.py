"""The cluster versions that this release supports, and the digest of the rules behind each of them.

The cluster version is one number that covers peer protocols, log entries, WAL records and stored rows. Each
release also supports the version of the release before it, which allows rolling upgrades. All nodes speak and
write the version in the cluster map. That version rises when an operator runs `kvctl node finish-upgrade`,
and it never falls (docs/adr/0012-cluster-versions.md).

A number alone does not tell apart two builds of which one has changed a rule without raising it. Messages and
data directories therefore also carry a digest, which each build computes from its own code (invariant 37).
"""

from __future__ import annotations

import zlib
from typing import Any, Final

from kvapi.v1.replication_pb2 import Command
from kvnode import rules

MIN_SUPPORTED: Final = 4
"""Release 0.1 and development builds had versions 1 to 3. Only their backups can be read."""
MAX_SUPPORTED: Final = 5
UPGRADE_GUIDE: Final = "docs/operations/upgrade.md"
NEW_COMMANDS: Final[dict[str, int]] = {}
"""The version that introduced each operation of `Command` which `MIN_SUPPORTED` does not have."""
_EARLIER_DIGESTS: Final[dict[int, int]] = {4: 0x257D745F}
"""The digest of each supported version below `MAX_SUPPORTED`, from its `FORMAT` in tests/frozen/."""


def newest() -> int:
    """Return the highest cluster version that this process supports."""
    # Upgrade tests replace this function to simulate the next release, so this module must not be compiled.
    return MAX_SUPPORTED


def is_supported(version: int) -> bool:
    """Return True if this release can be a member of a cluster with the given version."""
    return MIN_SUPPORTED <= version <= newest()


def supported_text() -> str:
    """Return the supported versions for a message, as "4" or "4 to 5"."""
    return str(newest()) if newest() == MIN_SUPPORTED else f"{MIN_SUPPORTED} to {newest()}"


def compute_digest() -> int:
    """Return a 32-bit digest of `kvnode.rules` and of the fields that a log entry can have."""
    constants = sorted((name, value) for name, value in vars(rules).items() if name.isupper())
    return zlib.crc32(repr((constants, _shape(Command.DESCRIPTOR, []))).encode())


def _shape(message: Any, seen: list[str]) -> object:
    """Describe a message by the numbers and types of its fields. Names are not part of the encoding."""
    if message.full_name in seen:
        return seen.index(message.full_name)
    seen.append(message.full_name)
    return [
        (
            number,
            field.type,
            field.message_type and _shape(field.message_type, seen),
            field.enum_type and sorted(field.enum_type.values_by_number),
        )
        for number, field in sorted(message.fields_by_number.items())
    ]


_DIGEST: Final = compute_digest()


def digest_of(version: int) -> int:
    """Return the digest of the rules by which this build applies the entries of a supported version."""
    return _EARLIER_DIGESTS.get(version, _DIGEST)
