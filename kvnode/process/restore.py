"""The `kvnode restore` and `kvnode salvage` commands: file handling and output around `kvnode.backup`."""

from __future__ import annotations

import os
import random
import shutil
import sys
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvcommon.backup_encryption import read_identities
from kvcommon.backup_format import InvalidBackup, encode_backup
from kvcommon.backup_merge import Backup, open_source
from kvcommon.backup_storage import StorageError
from kvcommon.times import time_text
from kvnode.backup import restore as restoring
from kvnode.backup.salvage import Salvage, SurvivingDataDir, guess_sides
from kvnode.cluster_version import UPGRADE_GUIDE
from kvnode.codec.messages import KeyspaceInfo
from kvnode.config.fields import MIB
from kvnode.config.settings import Config, ConfigError
from kvnode.errors import Corrupt, UnusableDirectory
from kvnode.membership import generation
from kvnode.process.crashes import crash_of
from kvnode.process.exit_codes import (
    EXPECTED_ERRORS,
    FAILED,
    OK,
    UNUSABLE_CONFIG,
    UNUSABLE_DATA,
    USAGE,
    exit_code,
    fail,
)
from kvnode.process.force_new_cluster import LOST_LOCKS_ADVICE, access_advice
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.wal_replay import MAP_RECORD, replay
from kvnode.storage import data_format
from kvnode.storage.directory import STORE_NAME, lock_data_dir, own_files
from kvnode.storage.disk import ReadOnlyDisk, RealDisk, lock_directory
from kvnode.storage.records import NodeRecord, Record
from kvnode.storage.store import LmdbStore
from kvnode.storage.wal import Wal
from kvnode.types import Index, Shard

PROGRESS_LOG_INTERVAL_S = 10.0

FindPeers = Callable[[Config], list[str]]
"""A function that returns the other configured nodes that are running as members of this cluster."""


def restore(
    config: Config,
    file: str,
    at_ms: int | None,
    identity: str | None,
    allow_underreplicated: bool,
    trust_users: bool,
    running_peers: FindPeers | None,
) -> int:
    """Run `kvnode restore` and return its exit code.

    Args:
        config: The configuration of this node.
        file: The path or URL of a backup, a directory or a prefix, or "-" for standard input.
        at_ms: The time in Unix milliseconds whose last cut is restored, or None for the newest cut.
        identity: The file with the private key of an encrypted backup.
        allow_underreplicated: Accept writes before the other nodes have their replicas.
        trust_users: Do not suspend the restored users.
        running_peers: Set only for --on-every-node.
    """
    if running_peers is not None and (reason := _skip_reason(config, running_peers)):
        while file == "-" and sys.stdin.buffer.read(MIB):  # Drain the pipe, or its writer would fail.
            pass
        print(f"Nothing to do: {reason}.")
        return OK
    started = time.monotonic()
    try:
        progress = _ProgressLine()
        source = sys.stdin.buffer if file == "-" else file
        with open_source(
            source,
            read_identities(identity),
            at_ms,
            lambda done, total: progress.show(f"{done:,} of {total:,} deltas"),
        ) as (path, backup):
            now_ms = time.time_ns() // 1_000_000
            header = backup.header
            restoring.check(config, header)
            generation_id = random.getrandbits(64) or 1
            cluster_map = restoring.first_map(
                config, header, uuid.uuid4().hex, generation_id, now_ms, allow_underreplicated, trust_users
            )
            keyspaces = _restore(config, backup, cluster_map, now_ms)
    except InvalidBackup as bad:
        return fail(f"{bad.path} {bad}. Nothing was restored", UNUSABLE_DATA)
    except StorageError as error:
        code = FAILED if error.reason == "UNAVAILABLE" else UNUSABLE_CONFIG
        return fail(f"{error.message}. Nothing was restored: {error.hint}", code)
    except ConfigError as error:
        return fail(error.problems[0], UNUSABLE_CONFIG)
    except EXPECTED_ERRORS as error:
        return fail(f"{error}. Nothing was restored", exit_code(error))
    if path != file and file != "-":
        chosen = "newest verified backup" if at_ms is None else f"last cut up to {time_text(at_ms)}"
        print(f"The {chosen} is {path}.")
    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(header.taken_ms / 1000))
    print(
        f"Restored {backup.keys:,} keys of {header.cluster_id}, as of {taken}, in "
        f"{time.monotonic() - started:.1f} s."
    )
    _maybe_warn_about_revisions(header, keyspaces)
    print(*_next_steps(config, header, cluster_map, now_ms), sep="\n")
    return OK


def _skip_reason(config: Config, running_peers: FindPeers) -> str:
    """Return why --on-every-node does nothing on this node, or "" if this node must restore."""
    first = min(config.cluster.members)
    if config.node.name != first:
        return f"{first} restores the backup, and replicates it to {config.node.name} when both are running"
    if _belongs_to_cluster(Path(config.node.data_dir)):
        return f"{config.node.data_dir} already contains data"
    if running := running_peers(config):
        return (
            f"{config.cluster.id} is running on {', '.join(running)}. If {first} has lost its disk, run: "
            f"kvctl node replace {first}"
        )
    return ""


def _belongs_to_cluster(directory: Path) -> bool:
    """Return True if the directory's WAL contains a cluster map, which a restore writes last."""
    if not directory.is_dir():
        return False
    disk = ReadOnlyDisk(str(directory))
    try:
        return any(
            isinstance(record, NodeRecord) and record.kind == MAP_RECORD for record in Wal(disk).recover()
        )
    except Corrupt:
        return False  # The restore then refuses the directory, as it is not empty.
    finally:
        disk.close_all()


def _has_data(directory: Path) -> bool:
    return any(Path(path).name != data_format.FORMAT_NAME for path, _ in own_files(str(directory)))


def _maybe_warn_about_revisions(header: BackupHeader, keyspaces: list[KeyspaceInfo]) -> None:
    """Warn if invariant 25 depends on what release 0.1 did after the backup, which no backup can show."""
    names = sorted(info.name for info in keyspaces if not generation.was_restored_by_0_1(info))
    if names and header.release.startswith("0.1."):
        print(
            "Warning: if kvnode 0.1 has restored or recovered the cluster, and clients have seen revisions "
            f"of 16 digits, the revisions of these keyspaces have now fallen: {', '.join(names)}. In that "
            "case, do not start this node: restore this backup with 0.1, take a new backup there, and "
            f"restore that one here. See {UPGRADE_GUIDE}."
        )


def _next_steps(config: Config, header: BackupHeader, cluster_map: ClusterMap, now_ms: int) -> Iterator[str]:
    others = ", ".join(cluster_map.restored_members[1:])
    yield f"Start {config.node.name}" + (
        f". Start {others} with empty data directories, and do not restore there." if others else "."
    )
    if len(cluster_map.shards) < len(header.cut):
        yield (
            f"The backup has {len(header.cut)} shards, but the configuration gives this cluster "
            f"{len(cluster_map.shards)}. Set cluster.shards and restore again, or run kvctl split later."
        )
    if cluster_map.restoring:
        yield "The cluster accepts writes once all replicas are in place; kvctl node list shows the progress."
    yield LOST_LOCKS_ADVICE
    if barred := ", ".join(restoring.barred_nodes(config, header)):
        yield (
            f"These nodes had been removed from the cluster and cannot join by themselves: {barred}. To add "
            "one again, run: kvctl node add."
        )
    if header.access.epoch:
        yield access_advice(cluster_map.access)
    if generation.is_clock_behind(header.taken_ms, now_ms):
        yield (
            "Warning: the backup's date is ahead of this host's clock. If this clock is wrong, set it and "
            "restore again."
        )


def _restore(config: Config, backup: Backup, cluster_map: ClusterMap, now_ms: int) -> list[KeyspaceInfo]:
    directory = Path(config.node.data_dir)
    with ExitStack() as stack:
        stack.callback(os.close, lock_data_dir(directory))
        if _has_data(directory):
            raise UnusableDirectory(
                f"{directory} is not empty: move it aside instead of deleting it, since its data may still "
                "be needed"
            )
        try:
            disk = RealDisk(directory, config.storage.quota_bytes, 0)
            with closing(LmdbStore(directory / STORE_NAME, config.storage.store_size_bytes_max)) as store:
                return restoring.restore(
                    config, cluster_map, backup.header, _with_progress(backup), disk, store, now_ms
                )
        except BaseException:
            for path, is_directory in own_files(str(directory)):
                shutil.rmtree(path) if is_directory else os.remove(path)
            raise


def salvage(directories: Sequence[str], confirmed: str, stop_before: Mapping[Shard, Index]) -> int:
    """Run `kvnode salvage` and return its exit code. `confirmed` is the cluster id passed to --yes."""
    paths = dict.fromkeys(map(os.path.realpath, directories))
    try:
        with ExitStack() as stack:
            for path in paths:
                if crash := crash_of(partial(_open_data_dir, path, stack)):
                    raise UnusableDirectory(
                        f"reading {path} crashed with {crash}, so its store is probably corrupt: "
                        "omit this directory, or restore a backup if it is the only one"
                    )
            sources = [_open_data_dir(path, stack) for path in paths]
            found = Salvage(sources, stop_before, _show_entry if sys.stderr.isatty() else None)
            print(*found.header.losses, sep="\n", file=sys.stderr)
            if confirmed != found.header.cluster_id or sys.stdout.isatty():
                command = f"kvnode salvage … --yes {found.header.cluster_id} > FILE"
                return fail(f"nothing was written. To proceed: {command}", USAGE)
            sys.stdout.buffer.writelines(encode_backup(found.header, _with_progress(found.chunks())))
            sys.stdout.buffer.flush()
    except EXPECTED_ERRORS as error:
        return fail(str(error), exit_code(error))
    print(
        "The backup was written, and the directories are unchanged. Next: kvnode restore FILE --config …",
        file=sys.stderr,
    )
    return OK


def _open_data_dir(path: str, stack: ExitStack) -> SurvivingDataDir:
    stack.callback(os.close, lock_directory(path))
    disk = ReadOnlyDisk(path)
    stack.callback(disk.close_all)
    data_format.check(data_format.version_of(disk, path), path)
    losses: list[str] = []
    recovered = replay(_until_corruption(Wal(disk).recover(), path, losses))
    if recovered.identity is None or recovered.cluster_map is None:
        raise UnusableDirectory(
            f"{path} belongs to no cluster, judging by the readable part of its WAL: omit this directory"
        )
    store = LmdbStore(os.path.join(path, STORE_NAME), MIB, is_read_only=True, may_lack_sides=True)
    stack.callback(store.close)
    store.skip_corrupt_rows()
    recovered.follow_store(store)
    shards = len(recovered.cluster_map.shards)
    losses += guess_sides(store, shards, path)
    skipped = store.skip_corrupt_rows()
    for shard in range(shards):
        with store.snapshot(shard) as rows:
            deque(rows, maxlen=0)
    return SurvivingDataDir(recovered.identity, recovered.cluster_map, recovered, store, skipped, losses)


def _until_corruption(records: Iterator[Record], path: str, losses: list[str]) -> Iterator[Record]:
    try:
        yield from records
    except Corrupt as error:
        losses.append(f"{path}: {error.message.partition(': ')[0]}; the rest of its WAL is lost.")


def _show_entry(shard: Shard, index: Index) -> None:
    """Show the entry that is being applied. If the entry gets the process killed, the line remains."""
    text = f"applying entry {shard}:{index} … " if index else ""
    print(f"\r{text}\x1b[K", end="", file=sys.stderr, flush=True)


class _ProgressLine:
    """Shows progress on a terminal. Without one, it prints an occasional line."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._shown_at = time.monotonic()

    def show(self, text: str) -> None:
        if self._is_terminal or time.monotonic() >= self._shown_at + PROGRESS_LOG_INTERVAL_S:
            self._shown_at = time.monotonic()
            print(f"{text} …", end="\x1b[K\r" if self._is_terminal else "\n", file=sys.stderr)


def _with_progress(chunks: Iterable[BackupChunk]) -> Iterator[BackupChunk]:
    """Yield the chunks, and show the number of keys so far."""
    keys = 0
    progress = _ProgressLine()
    for chunk in chunks:
        keys += len(chunk.keys)
        progress.show(f"{keys:,} keys")
        yield chunk
