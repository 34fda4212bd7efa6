"""The files of a playground: `cluster.json`, and each node's configuration, log and data directory.

The playground directory contains `cluster.json`, `.lock`, and one directory per node with `kvnode.toml`,
`log.jsonl` and `data/`. `cluster.json` is replaced atomically and only under the directory lock, so that two
concurrent kvctl processes cannot both start the same node.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from kvcommon import portable
from kvcommon.hashing import automatic_shards

FORMAT = 1
HOST = "127.0.0.1"
KEYSPACE = "default"
"""The keyspace that a playground serves through etcd's API."""
ETCD_PORTS = range(10_000, 15_000)
"""The ports for etcd's API. They are apart from those of `free_base_port` and from the ephemeral ports."""
NODES_MAX = 9
ZONE_SIZE_MAX = 63
"""The longest zone name that kvnode accepts, in characters."""
REPLICATION_FACTOR = 3
"""The default number of replicas of each shard, once the cluster has enough nodes."""
MANAGED_SETTINGS = (
    "node.name",
    "node.listen",
    "node.data_dir",
    "node.transport",
    "node.zone",
    "cluster.id",
    "cluster.members",
    "cluster.shards",
)
"""Settings that the playground manages and that --set cannot override."""


CRASH_LOG_SIZE_BYTES_MAX = 1 << 20
_ERROR_LINE_PATTERNS = tuple(
    re.compile(rf'"level": ?"{level}"|\[{level} *\]') for level in ("critical", "error")
)
"""Patterns for critical and error lines in the JSON and console log formats, most severe first."""


class PlaygroundError(Exception):
    """A playground operation failed. The error carries a hint and may carry an excerpt of a node's log."""

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        log_tail: str = "",
        usage: bool = False,
        in_progress: bool = False,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.log_tail = log_tail
        self.usage = usage
        """True if the caller's arguments were invalid."""
        self.in_progress = in_progress
        """True if only the wait has ended, and the operation may still complete."""


def require_posix() -> None:
    """Raise PlaygroundError on a system that cannot run nodes."""
    if not portable.IS_POSIX:
        raise PlaygroundError(
            "nodes run only on a POSIX system, such as Linux or macOS",
            hint="on Windows, run this command in WSL, or connect to a cluster with --endpoints",
            usage=True,
        )


@dataclass(frozen=True)
class ProcessId:
    """Identifies a process uniquely, even if its pid is reused later."""

    pid: int
    start_ticks: int
    """The start time in hundredths of a second: since the boot on Linux, since 1970 on other systems."""
    boot_id: str
    """Start times are comparable only within one boot."""
    lock_path: str = ""
    """On a system without a boot id, the file that the process keeps locked for as long as it exists."""


@dataclass
class NodeRecord:
    """A node's entry in `cluster.json`. `process` is None after the node was stopped or killed."""

    address: str
    zone: str
    """The node's simulated zone, or an empty string if it has none."""
    process: ProcessId | None = None
    config_digest: str = ""
    """The hash of the last generated configuration. Manual edits are kept until this hash changes."""
    log_offset: int = 0
    """The size of the log in bytes when the current process was started."""
    etcd_address: str = ""
    """The "host:port" for etcd's API, or an empty string if the node does not serve it."""


@dataclass
class ClusterRecord:
    """The contents of `cluster.json`."""

    cluster_id: str
    base_port: int
    shards: int
    """The number of shards with which the cluster was created. A split does not change it."""
    transport: str
    """The gRPC implementation, or an empty string for kvnode's default."""
    nodes: dict[str, NodeRecord]
    zones: int
    """The number of zones (z1, z2, ...) that the nodes are spread over, or 0 for no zones."""
    settings: dict[str, Any] = field(default_factory=dict)
    """Extra settings for all nodes, keyed by "section.field"."""
    command: list[str] | None = None
    """The command to run instead of the installed kvnode. `{config}` stands for the configuration file."""
    etcd: bool = False
    """True if every node serves `KEYSPACE` through etcd's API."""


def flatten(settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested settings as a flat dict keyed by "section.field"."""
    flat: dict[str, Any] = {}
    for name, value in settings.items():
        if isinstance(value, Mapping):
            flat |= flatten(value, f"{prefix}{name}.")
        else:
            flat[f"{prefix}{name}"] = value
    return flat


def parse_setting(text: str) -> tuple[str, Any]:
    """Parse "section.field=value" into a name and a value.

    The value is parsed as TOML if possible, and is a string otherwise. An empty value becomes None, which
    removes the setting.

    Raises:
        PlaygroundError: The text does not have this form.
    """
    name, equals, value = text.partition("=")
    name = name.strip()
    if not equals or name.count(".") < 1 or not all(name.split(".")):
        raise PlaygroundError(
            f"--set {text}: expected section.field=value",
            hint="for example --set election.timeout_ms_min=500",
            usage=True,
        )
    if not value.strip():
        return name, None
    import tomllib  # Most commands load this module only to find the nodes' addresses.

    try:
        return name, tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return name, value


def check_settings(settings: Mapping[str, Any]) -> None:
    """Raise PlaygroundError if a setting is managed by the playground or cannot be written as TOML."""
    for name, value in settings.items():
        if any(name == managed or name.startswith(managed + ".") for managed in MANAGED_SETTINGS):
            raise PlaygroundError(
                f"cannot set {name}: the playground manages this setting",
                hint="see kvctl cluster up --help",
                usage=True,
            )
        if name.count(".") != 1:
            raise PlaygroundError(f"invalid setting name {name}: expected section.field", usage=True)
        if value is not None:
            _toml_value(name, value)


def _toml_value(name: str, value: Any) -> str:
    if isinstance(value, bool | str):
        return json.dumps(value)  # JSON booleans and string escapes are also valid in TOML.
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, list | tuple):
        return "[" + ", ".join(_toml_value(name, item) for item in value) + "]"
    raise PlaygroundError(f"setting {name}: a {type(value).__name__} cannot be written as TOML")


def _unusable_directory_error(directory: Path, error: OSError) -> PlaygroundError:
    """Return the error for a directory that cannot be used for a playground."""
    existing = next((path for path in (directory, *directory.parents) if os.path.exists(path)), directory)
    reason = (error.strerror or str(error)).lower()
    if not os.path.isdir(existing):
        reason = f"{existing} is not a directory"
    return PlaygroundError(
        f"cannot use {directory} for a playground: {reason}", hint="specify another directory with --dir DIR"
    )


def record_of(record: ClusterRecord, name: str) -> NodeRecord:
    """Return a node's record. Raise PlaygroundError if there is no such node."""
    if name not in record.nodes:
        raise PlaygroundError(f"there is no node {name}", hint=f"the nodes are {', '.join(record.nodes)}")
    return record.nodes[name]


def default_shards(nodes: int, settings: Mapping[str, Any]) -> int:
    """Return the number of shards that kvnode would choose for a new playground with these flat settings."""
    factor = str(settings.get("cluster.replication_factor"))
    # `check_config` reports an invalid factor later, in kvnode's words.
    return automatic_shards(nodes, int(factor) if factor.isdecimal() else REPLICATION_FACTOR)


def new_record(nodes: int, base_port: int, shards: int, zones: int = 0) -> ClusterRecord:
    """Return the record of a new cluster, with consecutive ports and zones assigned round-robin.

    Raises:
        PlaygroundError: The number of nodes or the port range is invalid.
    """
    if not 1 <= nodes <= NODES_MAX:
        raise PlaygroundError(f"cannot create {nodes} nodes: a playground has 1 to {NODES_MAX} nodes")
    if not 1 <= base_port <= 65535 - nodes + 1:
        raise PlaygroundError(
            f"invalid base port {base_port}: the ports of all {nodes} nodes must be between 1 and 65535"
        )
    record = ClusterRecord(uuid.uuid4().hex, base_port, shards, "", {}, zones=zones)
    for i in range(1, nodes + 1):
        record.nodes[f"n{i}"] = NodeRecord(f"{HOST}:{base_port + i - 1}", zone=emptiest_zone(record))
    return record


def emptiest_zone(record: ClusterRecord) -> str:
    """Return the first zone with the fewest nodes, or an empty string if the playground has no zones."""
    if not record.zones:
        return ""
    nodes = Counter({f"z{i}": 0 for i in range(1, record.zones + 1)})
    nodes.update(node.zone for node in record.nodes.values() if node.zone)
    return min(nodes, key=nodes.__getitem__)


def next_node(record: ClusterRecord, zone: str | None = None) -> tuple[str, NodeRecord]:
    """Return the name and record for a new node, using the first free name and port.

    `zone` defaults to the zone with the fewest nodes.

    Raises:
        PlaygroundError: The zone name is too long, or the playground is full.
    """
    if len(zone or "") > ZONE_SIZE_MAX:
        raise PlaygroundError(f"the zone name {zone} is longer than {ZONE_SIZE_MAX} characters", usage=True)
    if len(record.nodes) >= NODES_MAX:
        raise PlaygroundError(f"cannot add a node: a playground has at most {NODES_MAX} nodes")
    taken = [node.address for node in record.nodes.values()]
    number = next(
        n
        for n in range(1, 1000)
        if f"n{n}" not in record.nodes and f"{HOST}:{record.base_port + n - 1}" not in taken
    )
    node_zone = emptiest_zone(record) if zone is None else zone
    return f"n{number}", NodeRecord(f"{HOST}:{record.base_port + number - 1}", zone=node_zone)


def etcd_addresses_for(record: ClusterRecord, name: str) -> Iterator[str]:
    """Yield the addresses at which a node may serve etcd's API, in the order of preference.

    The first one follows from the node's own port, so that different playgrounds prefer different ports.
    """
    port = int(record.nodes[name].address.rpartition(":")[2])
    taken = {node.etcd_address for other, node in record.nodes.items() if other != name}
    taken |= {f"{HOST}:{record.base_port + offset}" for offset in range(NODES_MAX)}
    for offset in range(len(ETCD_PORTS)):
        # The step skips the ports that the following nodes prefer.
        address = f"{HOST}:{ETCD_PORTS[(port + offset * NODES_MAX) % len(ETCD_PORTS)]}"
        if address not in taken:
            yield address


def check_unchanged(directory: Path, record: ClusterRecord, wanted: Mapping[str, int | None]) -> None:
    """Raise PlaygroundError if a value in `wanted` differs from that of the existing cluster."""
    actual = {
        "nodes": len(record.nodes),
        "base_port": record.base_port,
        "shards": record.shards,
        "zones": record.zones,
    }
    for option, value in wanted.items():
        if value is not None and value != actual[option]:
            split = f"omit --shards and run kvctl split {value}, " * (
                option == "shards" and value > record.shards
            )
            raise PlaygroundError(
                f"{directory} already contains a cluster with --{option.replace('_', '-')} {actual[option]}, "
                f"which cannot be changed to {value}",
                hint=f"{split}use another --dir, or delete this cluster: "
                f"kvctl cluster down --purge --dir {directory}",
            )


class PlaygroundFiles:
    """Reads and writes the files in a playground's directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.record_path = directory / "cluster.json"

    def node_directory(self, name: str) -> Path:
        """Return the directory that contains all files of a node."""
        return self.directory / name

    def config_path(self, name: str) -> Path:
        """Return the path of a node's configuration file."""
        return self.directory / name / "kvnode.toml"

    def log_path(self, name: str) -> Path:
        """Return the path of the file that receives a node's standard output and standard error."""
        return self.directory / name / "log.jsonl"

    def traces_path(self, name: str) -> Path:
        """Return the path of a node's span file, which `kvctl trace` reads."""
        return self.node_directory(name) / "traces.jsonl"

    def data_path(self, name: str) -> Path:
        """Return the path of a node's data directory."""
        return self.directory / name / "data"

    def delete_generated(self, name: str) -> None:
        """Delete a node's configuration, log, traces and data, and also its directory if it is then empty."""
        shutil.rmtree(self.data_path(name), ignore_errors=True)
        for path in (self.config_path(name), self.log_path(name), self.traces_path(name)):
            path.unlink(missing_ok=True)
        with suppress(OSError):
            self.node_directory(name).rmdir()

    def exists(self) -> bool:
        """Return True if the directory contains a playground."""
        return self.record_path.is_file()

    def load(self) -> ClusterRecord:
        """Read `cluster.json`. Raise PlaygroundError if it is missing, unreadable or invalid."""
        try:
            raw = json.loads(self.record_path.read_text())
            if raw["format"] != FORMAT:
                raise PlaygroundError(
                    f"{self.record_path} has format {raw['format']}, but this kvctl supports only {FORMAT}",
                    hint="use the kvctl version that created it, or start a new playground in another --dir",
                )
            del raw["format"]
            for name, node in raw["nodes"].items():
                node["process"] = ProcessId(**node["process"]) if node["process"] else None
                raw["nodes"][name] = NodeRecord(**node)
            return ClusterRecord(**raw)
        except FileNotFoundError:
            raise PlaygroundError(
                f"there is no playground in {self.directory}",
                hint=f"start one: kvctl cluster up --dir {self.directory}",
            ) from None
        except OSError as error:
            raise _unusable_directory_error(self.directory, error) from None
        except (ValueError, KeyError, TypeError) as error:
            raise PlaygroundError(
                f"{self.record_path} is not a valid playground file: {error}",
                hint="start a new playground in another --dir",
            ) from None

    def save(self, record: ClusterRecord) -> None:
        """Replace `cluster.json` atomically."""
        draft = self.record_path.with_suffix(".json.new")
        # The kvctl of 0.1 rejects unknown fields, and must still be able to start and stop its playgrounds.
        fields = asdict(
            record, dict_factory=lambda items: dict(item for item in items if item != ("lock_path", ""))
        )
        draft.write_text(json.dumps({"format": FORMAT, **fields}, indent=2) + "\n")
        os.replace(draft, self.record_path)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the directory's exclusive lock. Raise PlaygroundError if the directory is not writable."""
        require_posix()
        import fcntl  # The remote commands import this module on Windows too.

        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            lock = (self.directory / ".lock").open("a")
        except OSError as error:
            raise _unusable_directory_error(self.directory, error) from None
        with lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def remove_if_empty(self) -> None:
        """Delete the lock file, and also the directory if it is then empty."""
        (self.directory / ".lock").unlink(missing_ok=True)
        if not any(self.directory.iterdir()):
            self.directory.rmdir()

    @contextmanager
    def edit(self) -> Iterator[ClusterRecord]:
        """Lock the directory, yield its record, and save the record afterwards.

        The record is saved even if the block raises, so that processes started in the block are not lost.
        """
        with self.locked():
            record = self.load()
            try:
                yield record
            finally:
                self.save(record)

    def write_config(self, record: ClusterRecord, name: str) -> None:
        """Write a node's configuration file, and store its hash in `record`.

        An existing file is left alone if the generated text has not changed, which preserves manual edits.
        """
        import hashlib

        node = record.nodes[name]
        node.etcd_address = (
            (node.etcd_address or next(etcd_addresses_for(record, name))) if record.etcd else ""
        )
        text = self.config_text(record, name)
        digest = hashlib.sha256(text.encode()).hexdigest()[:16]
        if record.nodes[name].config_digest == digest and self.config_path(name).exists():
            return
        self.node_directory(name).mkdir(parents=True, exist_ok=True)
        self.config_path(name).write_text(text)
        record.nodes[name].config_digest = digest

    def config_text(self, record: ClusterRecord, name: str) -> str:
        """Return a node's configuration as TOML."""
        sections: dict[str, dict[str, Any]] = {
            "node": {
                "name": name,
                "listen": record.nodes[name].address,
                "data_dir": str(self.data_path(name)),
                **({"transport": record.transport} if record.transport else {}),
                **({"zone": record.nodes[name].zone} if record.nodes[name].zone else {}),
            },
            "cluster": {
                "id": record.cluster_id,
                "shards": record.shards,
                "replication_factor": REPLICATION_FACTOR,
            },
            "tracing": {"file": str(self.traces_path(name))},
        }
        if not any(path.startswith("storage.") for path in record.settings):
            # The nodes share one machine, so each reserves less than half of the default WAL.
            sections["storage"] = {"segment_size_bytes": "8MiB", "log_size_bytes": "48MiB"}
        for path, value in record.settings.items():
            section, _, field_name = path.partition(".")
            sections.setdefault(section, {})[field_name] = value
        lines = [f"# Node {name} of a playground; written by kvctl cluster up."]
        for section, fields in sections.items():
            lines += ["", f"[{section}]"]
            lines += [f"{key} = {_toml_value(key, value)}" for key, value in fields.items()]
        if etcd_address := record.nodes[name].etcd_address:
            lines += ["", "[etcd.listen]", f'{KEYSPACE} = "{etcd_address}"']
        lines += ["", "[cluster.members]"]
        lines += [f'{member} = "{node.address}"' for member, node in record.nodes.items()]
        return "\n".join(lines) + "\n"

    def log_size_bytes(self, name: str) -> int:
        """Return the size of a node's log, or 0 if it does not exist."""
        try:
            return self.log_path(name).stat().st_size
        except FileNotFoundError:
            return 0

    def crash_log(self, name: str, lines_max: int = 15) -> str:
        """Return the log lines that best explain why a node's latest process exited.

        The excerpt starts with the first critical line, or else the first error, followed by the last lines.
        Output from earlier processes of the node is excluded.
        """
        begin = record_of(self.load(), name).log_offset
        lines = self._log_lines(name, CRASH_LOG_SIZE_BYTES_MAX, begin)
        cause = next((line for level in _ERROR_LINE_PATTERNS for line in lines if level.search(line)), None)
        tail = lines[-lines_max:]
        return "\n".join(tail if cause is None else [cause, *(line for line in tail if line != cause)])

    def log_tail(self, name: str, lines_max: int = 15) -> str:
        """Return the last lines of a node's log."""
        return "\n".join(self._log_lines(name, 64 * 1024)[-lines_max:])

    def _log_lines(self, name: str, size_bytes_max: int, begin: int = 0) -> list[str]:
        """Return the lines in the last bytes of a node's log, from offset `begin` unless it was truncated."""
        try:
            with self.log_path(name).open("rb") as file:
                size_bytes = file.seek(0, os.SEEK_END)
                file.seek(max(begin if begin <= size_bytes else 0, size_bytes - size_bytes_max))
                return file.read().decode(errors="replace").splitlines()
        except FileNotFoundError:
            return []
