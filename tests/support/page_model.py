"""Models the space that a copy-on-write B+tree needs, for `MemoryStore`.

As in LMDB, a transaction copies every page that it changes, even to delete a row. The old pages become
reusable only two commits later, and the file shrinks only by a compaction. Pages are always full, so the
model has no fragmentation.
"""

from __future__ import annotations

from collections.abc import Mapping


class PageModel:
    """The file of a store whose rows lie in pages of `page_bytes`, in the order of their keys."""

    def __init__(self, page_bytes: int, used_bytes: int = 0) -> None:
        self.page_bytes = page_bytes
        self.file_bytes = used_bytes
        self.held_bytes = 0
        """The pages that the last commit has freed."""

    def written_bytes(self, old: Mapping[bytes, bytes], new: Mapping[bytes, bytes]) -> int:
        """Return the size of the changed rows and of the unchanged rows that share their pages."""
        written_bytes = 0
        filled_bytes = 0
        unchanged_bytes = 0
        is_dirty = False
        for key in sorted(old.keys() | new.keys()):
            before = old.get(key)
            after = new.get(key)
            # A large value has pages of its own, which a change of its neighbours does not copy.
            leaf_bytes = len(key) + (len(before) if before and 2 * len(before) < self.page_bytes else 0)
            filled_bytes += leaf_bytes
            if before is after:
                unchanged_bytes += leaf_bytes
            else:
                is_dirty = True
                written_bytes += 0 if after is None else len(key) + len(after)
            if filled_bytes >= self.page_bytes:
                written_bytes += unchanged_bytes * is_dirty
                filled_bytes = unchanged_bytes = 0
                is_dirty = False
        return written_bytes + unchanged_bytes * is_dirty
