"""A backup's file is what was written, or is refused."""

from __future__ import annotations

import io

import pytest

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvcommon.backup_format import BackupFile, InvalidBackup, encoded

HEADER = BackupHeader(cluster_id="orders", cut=[7])
CHUNKS = [
    BackupChunk(
        keys=[key], values=[b"v"], revisions=[2], create_revisions=[2], versions=[1], hlcs=[9], ttls_ms=[0]
    )
    for key in (b"a", b"b")
]
PARTS = list(encoded(HEADER, CHUNKS))
WHOLE = b"".join(PARTS)


def test_file_as_it_was_written_is_read_back() -> None:
    """With its counts."""
    found = BackupFile(io.BytesIO(WHOLE))
    assert (found.header, list(found), found.keys, found.size_bytes) == (HEADER, CHUNKS, 2, len(WHOLE))


def test_file_cut_anywhere_or_with_any_bit_flipped_is_refused() -> None:
    """So is one whose records are whole, and missing, twice, or in another order."""
    cut = [WHOLE[:size] for size in range(len(WHOLE))]
    flipped = [(int.from_bytes(WHOLE) ^ 1 << bit).to_bytes(len(WHOLE)) for bit in range(8 * len(WHOLE))]
    mixed = [b"".join(PARTS[int(at)] for at in order) for order in ("013", "0113", "0213", "01233")]
    for data in (*cut, *flipped, *mixed):
        with pytest.raises(InvalidBackup):
            list(BackupFile(io.BytesIO(data)))
