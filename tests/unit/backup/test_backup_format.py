"""Tests that a backup file is either read back exactly or rejected."""

from __future__ import annotations

import io

import pytest

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvcommon.backup_format import BackupFile, InvalidBackup, encode_backup

HEADER = BackupHeader(cluster_id="orders", cut=[7])
CHUNKS = [
    BackupChunk(
        keys=[key], values=[b"v"], revisions=[2], create_revisions=[2], versions=[1], hlcs=[9], ttls_ms=[0]
    )
    for key in (b"a", b"b")
]
PARTS = list(encode_backup(HEADER, CHUNKS))
WHOLE = b"".join(PARTS)


def test_backup_file_round_trips() -> None:
    found = BackupFile(io.BytesIO(WHOLE))
    assert (found.header, list(found), found.keys, found.size_bytes) == (HEADER, CHUNKS, 2, len(WHOLE))


def test_any_truncation_or_bit_flip_is_rejected() -> None:
    """Intact records that are missing, duplicated or reordered are also detected."""
    cut = [WHOLE[:size] for size in range(len(WHOLE))]
    flipped = [(int.from_bytes(WHOLE) ^ 1 << bit).to_bytes(len(WHOLE)) for bit in range(8 * len(WHOLE))]
    mixed = [b"".join(PARTS[int(at)] for at in order) for order in ("013", "0113", "0213", "01233")]
    for data in (*cut, *flipped, *mixed):
        with pytest.raises(InvalidBackup):
            list(BackupFile(io.BytesIO(data)))
