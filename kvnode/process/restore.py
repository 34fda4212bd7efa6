"""`kvnode restore` and `kvnode salvage`: files, directories and words around `kvnode.backup`."""

from __future__ import annotations

import os
import random
import shutil
import sys
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvcommon.backup_format import BackupFile, InvalidBackup, encoded
from kvnode.backup import restore as restoring
from kvnode.backup.salvage import Salvage, SurvivingDataDir
from kvnode.config.fields import MIB
from kvnode.config.settings import Config, ConfigError
from kvnode.errors import Corrupt, KvnodeError, UnusableDirectory
from kvnode.membership import generation
from kvnode.process.exit_codes import OK, UNUSABLE_CONFIG, UNUSABLE_DATA, USAGE, exit_code
from kvnode.process.recover import LOST_LOCKS, access_advice
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.wal_replay import MAP_RECORD, replay
from kvnode.storage import data_format
from kvnode.storage.directory import STORE_NAME, own_files, take
from kvnode.storage.disk import DiskFailed, OutOfSpace, ReadOnlyDisk, RealDisk, claim
from kvnode.storage.records import NodeRecord, Record
from kvnode.storage.store import LmdbStore
from kvnode.storage.wal import Wal

FindPeers = Callable[[Config], list[str]]
"""Returns the other configured nodes that answer as members of a cluster with this id."""
_TROUBLES = (KvnodeError, UnusableDirectory, DiskFailed, OutOfSpace, OSError)


def restore(
    config: Config, file: str, serves_alone: bool, trust_users: bool, running_peers: FindPeers | None
) -> int:
    """Run the command and return its exit code. The file "-" is standard input. `running_peers` is set for --on-every-node."""
    if running_peers is not None and (reason := _why_not_here(config, running_peers)):
        while file == "-" and sys.stdin.buffer.read(MIB):  # The writer of the pipe would fail otherwise.
            pass
        print(f"Nothing to do: {reason}.")
        return OK
    began = time.monotonic()
    now_ms = time.time_ns() // 1_000_000
    try:
        with nullcontext(sys.stdin.buffer) if file == "-" else open(file, "rb") as source:
            backup = BackupFile(source)
            header = backup.header
            restoring.check(config, header)
            history = random.getrandbits(64) or 1
            cluster_map = restoring.first_map(
                config, header, uuid.uuid4().hex, history, now_ms, serves_alone, trust_users
            )
            _restore(config, backup, cluster_map, now_ms)
    except InvalidBackup as bad:
        return _fail(f"{'the input' if file == '-' else file} {bad}. Nothing was restored", UNUSABLE_DATA)
    except ConfigError as error:
        return _fail(error.problems[0], UNUSABLE_CONFIG)
    except _TROUBLES as error:
        return _fail(f"{error}. Nothing was restored", exit_code(error))
    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(header.taken_ms / 1000))
    print(
        f"Restored {backup.keys:,} keys of {header.cluster_id}, as of {taken}, in {time.monotonic() - began:.1f} s."
    )
    print(*_next_steps(config, header, cluster_map, now_ms), sep="\n")
    return OK


def _why_not_here(config: Config, running_peers: FindPeers) -> str:
    """Return why this node does nothing when all nodes run the same command; empty if it is the one to restore."""
    first = min(config.cluster.members)
    if config.node.name != first:
        return f"{first} restores the backup, and {config.node.name} gets its copy from there when both run"
    if _belongs_to_cluster(Path(config.node.data_dir)):
        return f"{config.node.data_dir} has data already"
    if running := running_peers(config):
        return f"{config.cluster.id} runs on {', '.join(running)}. If {first} has lost its disk: kvctl node replace {first}"
    return ""


def _belongs_to_cluster(directory: Path) -> bool:
    """Return True if the directory's log has a cluster map, which a restore writes last."""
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


def _next_steps(config: Config, header: BackupHeader, cluster_map: ClusterMap, now_ms: int) -> Iterator[str]:
    others = ", ".join(cluster_map.restored_members[1:])
    yield f"Start {config.node.name}" + (
        f"; and {others} with empty data directories: restore nothing there." if others else "."
    )
    if cluster_map.restoring:
        yield "Writes are taken once all copies are there; kvctl node list shows how far that is."
    yield LOST_LOCKS
    if barred := ", ".join(restoring.barred_nodes(config, header)):
        yield f"Not invited, because they had been removed: {barred}. To take one in again: kvctl node add."
    if header.access.epoch:
        yield access_advice(cluster_map.access)
    if generation.is_clock_behind(header.taken_ms, now_ms):
        yield "Warning: the backup's date is ahead of this host's clock. If this clock is wrong, set it and restore again."


def _restore(config: Config, backup: BackupFile, cluster_map: ClusterMap, now_ms: int) -> None:
    directory = Path(config.node.data_dir)
    with ExitStack() as stack:
        stack.callback(os.close, take(directory))
        if _has_data(directory):
            raise UnusableDirectory(
                f"{directory} is not empty: move it aside, since it may be worth something"
            )
        try:
            disk = RealDisk(directory, config.storage.quota_bytes, 0)
            with closing(LmdbStore(directory / STORE_NAME, config.storage.store_size_bytes_max)) as store:
                restoring.restore(config, cluster_map, backup.header, _counted(backup), disk, store, now_ms)
        except BaseException:
            for path, is_directory in own_files(str(directory)):
                shutil.rmtree(path) if is_directory else os.remove(path)
            raise


def salvage(directories: Sequence[str], confirmed: str) -> int:
    """Runs the command and returns its exit code; `confirmed`: the cluster's id, as typed."""
    try:
        with ExitStack() as stack:
            found = Salvage(
                [_remains(path, stack) for path in dict.fromkeys(map(os.path.realpath, directories))]
            )
            print(*found.header.losses, sep="\n", file=sys.stderr)
            if confirmed != found.header.cluster_id or sys.stdout.isatty():
                return _fail(
                    f"nothing was written. To do it: kvnode salvage … --yes {found.header.cluster_id} > FILE",
                    USAGE,
                )
            sys.stdout.buffer.writelines(encoded(found.header, _counted(found.chunks())))
            sys.stdout.buffer.flush()
    except _TROUBLES as error:
        return _fail(str(error), exit_code(error))
    print("Written; the directories are as they were. Next: kvnode restore FILE --config …", file=sys.stderr)
    return OK


def _remains(path: str, stack: ExitStack) -> SurvivingDataDir:
    stack.callback(os.close, claim(path))
    disk = ReadOnlyDisk(path)
    stack.callback(disk.close_all)
    data_format.check(data_format.version_of(disk, path), path)
    troubles: list[str] = []
    recovered = replay(_as_far_as_whole(Wal(disk).recover(), path, troubles))
    if recovered.identity is None or recovered.cluster_map is None:
        raise UnusableDirectory(f"{path} belongs to no cluster, as far as its log can be read: leave it out")
    store = stack.enter_context(closing(LmdbStore(os.path.join(path, STORE_NAME), MIB, is_read_only=True)))
    store.skipped = {}
    for shard in range(recovered.identity.shards):
        deque(store.scan(shard, b"", None), maxlen=0)
    return SurvivingDataDir(
        recovered.identity, recovered.cluster_map, recovered, store, store.skipped, troubles
    )


def _as_far_as_whole(records: Iterator[Record], path: str, troubles: list[str]) -> Iterator[Record]:
    try:
        yield from records
    except Corrupt as error:
        troubles.append(f"{path}: {error.message.partition(': ')[0]}; what its log has behind that is lost.")


def _counted(chunks: Iterable[BackupChunk]) -> Iterator[BackupChunk]:
    """On a terminal it says how far it is."""
    keys = 0
    is_shown = sys.stderr.isatty()
    for chunk in chunks:
        keys += len(chunk.keys)
        if is_shown:
            print(f"{keys:,} keys …", end="\r", file=sys.stderr)
        yield chunk


def _fail(why: str, code: int) -> int:
    print(f"kvnode: {why}", file=sys.stderr)
    return code
