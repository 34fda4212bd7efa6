"""Names the files of a continuous backup, and finds the cut to restore in a directory or below a prefix.

A *cut* is a consistent state of the cluster that can be restored. It is either a full backup, which a
continuous backup calls a *base*, or a base with the *deltas* that follow it. Each base has a folder, which
also gets the deltas that are taken after that base has begun:

    20260301T120000.000Z_orders_00c0ffee00c0ffee_1_9f3a5c21/
        base.kvb
        base.verified
        2_1_20260301T120005.012Z_5be07a13.kvd
        3_2_20260301T120010.009Z_c4d2e8f0.kvd

The cuts of one cluster and generation are numbered. A delta's name has its own number and that of the cut
after which it has all changes, so the names show what can be restored, even without a key for decryption.
Times only label the cuts. `backup_merge` checks the names against the contents (invariant 43).
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import zip_longest
from typing import NamedTuple

from kvapi.v1.backup_pb2 import BackupHeader
from kvcommon.backup_series import VERIFIED, BackupSeries, origin_of
from kvcommon.backup_storage import Storage, StorageError, locate
from kvcommon.times import time_text

CUT_AGE_MS_MAX = 15_000
"""A cut of a continuous backup stands for this much time after it. A later time lies in a gap."""
BASE = "base"
POSITION = "position.json"
"""Names the last stored cut. It reveals lost last files, and a restarted writer continues from it."""
_TIME_FORMAT = "%Y%m%dT%H%M%S.%fZ"
_TIME = r"(?P<time>\d{8}T\d{6}\.\d{3}Z)"
_FOLDER = re.compile(rf"{_TIME}_(?P<origin>.+_[0-9a-f]{{16}})_(?P<number>\d+)_[0-9a-f]{{8}}")
_DELTA = re.compile(rf"(?P<number>\d+)_(?P<since>\d+)_{_TIME}_[0-9a-f]{{8}}\.kvd(\.age)?")
_BASE_NAMES = {f"{BASE}.kvb", f"{BASE}.kvb.age"}


def folder_name(header: BackupHeader, number: int) -> str:
    """Return a new name for the folder of a base."""
    return f"{_time_name(header.taken_ms)}_{origin_of(header)}_{number}_{os.urandom(4).hex()}"


def base_name(is_encrypted: bool) -> str:
    """Return the name of a base in its folder."""
    return f"{BASE}.kvb{'.age' * is_encrypted}"


def delta_name(header: BackupHeader, number: int, since: int, is_encrypted: bool) -> str:
    """Return a new name for the delta that has the changes after the cut with the number `since`."""
    return f"{number}_{since}_{_time_name(header.taken_ms)}_{os.urandom(4).hex()}.kvd{'.age' * is_encrypted}"


def _time_name(unix_ms: int) -> str:
    return time_text(unix_ms).replace("-", "").replace(":", "")


def _time_ms(name: str) -> int:
    return round(datetime.strptime(name, _TIME_FORMAT).replace(tzinfo=UTC).timestamp() * 1000)


class Folder(NamedTuple):
    """The folder of a base."""

    number: int
    time_ms: int
    origin: str
    name: str


@dataclass(eq=False, slots=True)
class Cut:
    """A state that can be restored, and the last file that it needs."""

    storage: Storage
    name: str
    time_ms: int = 0
    """The time in the file's name. It is 0 if the user has named the file."""
    origin: str = ""
    number: int = 0
    """The cut's number in a continuous backup. It is 0 for a single backup."""
    previous: Cut | None = field(default=None, repr=False)
    """The cut to which this delta applies. It is None for a full backup."""
    missing: str = ""
    """Describes the file that is missing between this cut and the next one, if one is."""

    @property
    def path(self) -> str:
        """The path or URL of the file."""
        return self.storage.path_of(self.name)

    def chain(self) -> list[Cut]:
        """Return the base and the deltas up to this cut."""
        cuts = [self]
        while (previous := cuts[-1].previous) is not None:
            cuts.append(previous)
        return cuts[::-1]

    def covers(self, time_ms: int) -> bool:
        """Return True if this cut stands for a time before the next one."""
        if time_ms == self.time_ms or not self.number:
            return True
        return time_ms - self.time_ms <= CUT_AGE_MS_MAX and not self.missing


def folders_of(storage: Storage) -> list[Folder]:
    """Return the folders of all bases, in the order of their numbers."""
    return sorted(
        Folder(int(found["number"]), _time_ms(found["time"]), found["origin"], found[0])
        for found in map(_FOLDER.fullmatch, storage.folders())
        if found
    )


def prune(storage: Storage, origin: str, keep_ms: int, now_ms: int = 0) -> list[str]:
    """Delete the folders that the cuts of the last `keep_ms` do not need, and return their paths.

    The period counts back from the newest cut, and only the time that cuts stand for. Neither a gap nor a
    clock that jumps therefore deletes a cut early. The newest verified base is always kept.

    With `now_ms`, the time since the newest cut counts too. That frees a full disk, which gets no new cuts.
    """
    own = [folder for folder in folders_of(storage) if folder.origin == origin]
    covered_ms = 0
    next_ms = 0
    while own:
        folder = own.pop()
        names = storage.folder(folder.name).names()
        deltas = sorted(filter(None, map(_DELTA.fullmatch, names)), key=lambda found: -int(found["number"]))
        for time_ms in [*(_time_ms(found["time"]) for found in deltas), folder.time_ms]:
            covered_ms += max(0, min(next_ms - time_ms, CUT_AGE_MS_MAX) if next_ms else now_ms - time_ms)
            next_ms = time_ms
        if covered_ms >= keep_ms and _verified_base(names):
            break
    for folder in own:
        storage.folder(folder.name).delete(BASE + VERIFIED)
        storage.delete_folder(folder.name)
    return [storage.path_of(folder.name) for folder in own]


def _last_stored(storage: Storage) -> dict[str, int]:
    """Return the number of the last cut that the writer has stored, by its origin."""
    try:
        position = json.loads(storage.read_small(POSITION))
        return {position["origin"]: int(position["number"])}
    except ValueError, TypeError, KeyError:
        return {}


def _verified_base(names: set[str]) -> str:
    return min(names & _BASE_NAMES, default="") if BASE + VERIFIED in names else ""


class Catalog:
    """The cuts of a backup file, a directory or a prefix, at the time when this object was created.

    Attributes:
        place: The path or URL of the source.
        cuts: The restorable cuts. Those of each continuous backup are in the order in which they were taken.
        last_numbers: The highest number in the names of each origin, even if its cut cannot be restored.
    """

    def __init__(self, storage: Storage, name: str = "") -> None:
        self.place = storage.path_of(name)
        self.last_numbers: dict[str, int] = {}
        if name:
            self.cuts = [Cut(storage, name)]
            return
        self.cuts = [Cut(storage, *backup) for backup in BackupSeries(storage).verified()]
        # The position is read first, so that a running writer has stored its cut before the listing.
        stored = _last_stored(storage)
        folders = folders_of(storage)
        for origin in dict.fromkeys(folder.origin for folder in folders):
            own = [folder for folder in folders if folder.origin == origin]
            self.cuts += self._linked(storage, own, stored.get(origin, 0))

    @classmethod
    def of(cls, source: str) -> Catalog:
        """Return the catalog of a path or URL."""
        return cls(*locate(source))

    def _linked(self, storage: Storage, folders: list[Folder], last_stored: int) -> list[Cut]:
        origin = folders[0].origin
        files: list[tuple[Cut, int]] = []
        """Each base with 0, and each delta with the number of the cut that it follows."""
        unfinished: set[int] = set()
        for folder in folders:
            inside = storage.folder(folder.name)
            names = inside.names()
            if base := _verified_base(names):
                files.append((Cut(inside, base, folder.time_ms, origin, folder.number), 0))
            elif BASE + VERIFIED in names:  # The base follows itself, so nothing leads to it.
                files.append(
                    (Cut(inside, base_name(False), folder.time_ms, origin, folder.number), folder.number)
                )
            else:
                unfinished.add(folder.number)
            for found in filter(None, map(_DELTA.fullmatch, names)):
                cut = Cut(inside, found[0], _time_ms(found["time"]), origin, int(found["number"]))
                files.append((cut, int(found["since"])))
        files.sort(key=lambda file: (file[0].number, file[0].time_ms))
        self.last_numbers[origin] = max(folders[-1].number, files[-1][0].number if files else 0)
        known = unfinished | {cut.number for cut, since in files if since != cut.number}
        cuts: list[Cut] = []
        for cut, since in files:
            last = cuts[-1] if cuts else None
            if not since or (last is not None and since <= last.number):
                cut.previous = last if since else None
                if cut.previous is not None:
                    cut.previous.missing = ""  # This delta has the changes of the missing file too.
                cuts.append(cut)
            elif last is not None and since not in known and not last.missing:
                is_base = since == cut.number
                last.missing = (
                    f"{cut.path} is missing"
                    if is_base
                    else (f"the file with the number {since} is missing before {cut.path}")
                )
        lost = ({since for _, since in files} | {last_stored}) - known
        for last, after in zip_longest(cuts, cuts[1:]):
            if not last.missing and (after is None or after.previous is None):
                end = math.inf if after is None else after.number
                if numbers := [number for number in lost if last.number < number < end]:
                    last.missing = f"the file with the number {min(numbers)} is missing after {last.path}"
        return cuts

    def gaps(self) -> Iterator[tuple[Cut, Cut]]:
        """Yield the cuts on both sides of each gap in a continuous backup."""
        for before, after in zip(self.cuts, self.cuts[1:], strict=False):
            if before.number and before.origin == after.origin and not before.covers(after.time_ms):
                yield before, after

    def first_from(self, time_ms: int, origin: str) -> Cut | None:
        """Return the earliest cut of a cluster and generation at or after a time, if there is one."""
        later = (cut for cut in self.cuts if cut.origin == origin and cut.time_ms >= time_ms)
        return min(later, key=lambda cut: cut.time_ms, default=None)

    def find(self, at_ms: int | None = None) -> Cut:
        """Return the last cut at or before a time, or the newest one. Raise `StorageError` if none is right.

        The newest cut is never chosen among several clusters or generations, because it may be that of a
        cluster which has started empty after it lost all its disks.
        """
        if not self.cuts:
            raise StorageError(
                "NOT_FOUND", f"{self.place} has no verified backup", "check the path, or name a backup"
            )
        # Numbers order the cuts of one kind, because a clock can be wrong.
        last = {
            (cut.origin, not cut.number): cut for cut in self.cuts if at_ms is None or cut.time_ms <= at_ms
        }
        last |= {(cut.origin, False): cut for cut in self.cuts if cut.number and cut.time_ms == at_ms}
        by_origin = {cut.origin: cut for cut in sorted(last.values(), key=lambda cut: cut.time_ms)}
        if not by_origin:
            oldest = time_text(min(cut.time_ms for cut in self.cuts))
            message = f"{self.place} has no cut at or before {time_text(at_ms or 0)}"
            raise StorageError("NOT_FOUND", message, f"the oldest is from {oldest}")
        newest = max(by_origin.values(), key=lambda cut: cut.time_ms)
        if at_ms is None and newest.missing:
            hint = (
                f"put the file back, or pass --at {time_text(newest.time_ms)} for the last cut before it; "
                f"a copy of a running backup needs {POSITION} to be copied first"
            )
            raise StorageError("GAP", f"the newest cut cannot be restored: {newest.missing}", hint)
        if at_ms is not None and not newest.covers(at_ms):
            raise self._gap_error(newest, at_ms)
        fitting = list(by_origin.values())
        if at_ms is not None:  # A single backup says nothing about a time that a continuous one covers.
            fitting = [cut for cut in fitting if cut.covers(at_ms) and (cut.number or not newest.number)]
        if len(fitting) > 1:
            choices = (f"--at {time_text(cut.time_ms)}" if cut.number else cut.path for cut in fitting)
            raise StorageError(
                "USAGE",
                f"{self.place} has backups of several clusters or generations, and the newest may be empty",
                f"name one of the backups; the newest of each are {', '.join(choices)}",
            )
        return newest

    def _gap_error(self, before: Cut, at_ms: int) -> StorageError:
        after = self.first_from(at_ms, before.origin)
        times = " or ".join(f"--at {time_text(cut.time_ms)}" for cut in (before, after) if cut is not None)
        cause = before.missing or "the continuous backup has stored no restorable cut then"
        return StorageError(
            "GAP",
            f"{time_text(at_ms)} lies {'in a gap' if after else 'after the end'} of {self.place}: {cause}",
            f"choose the nearest cut with {times}",
        )
