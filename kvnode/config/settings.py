"""Every setting of a node, with its unit, its trade-off and, where there is one, its formula.

Owns the names, the defaults, and what must hold between settings. Never reads a clock or the environment by itself:
`Config.load` is given both file and environment, and a `Config` built directly depends on nothing else, so that the
simulator may build thousands (`Config.randomized`). Invariants: a `Config` that exists is valid as a whole, and frozen.
"""

from __future__ import annotations

import os
import random
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    SecretStr,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from kvcommon.addresses import host_and_port
from kvnode.config.fields import (
    GIB,
    KIB,
    MIB,
    Address,
    AddressOrNone,
    Directory,
    Endpoint,
    Headers,
    Milliseconds,
    Name,
    Size,
)
from kvnode.config.sources import ConfigError, ConfigSources, ConflictingSettings, Tree, explain, read_layers
from kvnode.config.validation import contradictions
from kvnode.limits import ACKS_MAX, NODES_MAX, SHARDS_MAX

__all__ = ["Cluster", "Config", "ConfigError", "Node"]

# pydantic would look for plugins in the metadata of all that is installed, at every start.
os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")


TRANSPORT_DEFAULT: Literal["kvwire", "grpcio"] = "kvwire"

PRESETS: Mapping[str, Tree] = {
    "local": {
        "node": {"name": "n1", "data_dir": "kvnode-data"},
        "cluster": {"id": "local", "replication_factor": 1},
        "storage": {"ballast_size_bytes": 0},
        "log": {"format": "console"},
    },
}
"""Settings that go together. `local`: one node for trying things out, which replicates nothing."""


class Section(BaseModel):
    """What all sections share: they are frozen, and an unknown field is an error."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, hide_input_in_errors=True)

    @field_validator("*", mode="before")
    @classmethod
    def _truth_is_no_number(cls, value: object, info: ValidationInfo) -> object:
        if (
            isinstance(value, bool)
            and info.field_name
            and cls.model_fields[info.field_name].annotation is not bool
        ):
            raise ValueError("must be a number or text")
        return value


class Node(Section):
    """This node; the only section that differs between the nodes of a cluster."""

    name: Name
    """The member's name, a key of `cluster.members`. A name keeps its data directory: a lost disk makes a new node."""
    listen: Address = "127.0.0.1:7401"
    """"host:port" to listen on, for clients and peers alike."""
    advertise: str = Field(default="", validate_default=True)
    """"host:port" where the others reach this node; empty: `listen`. It is this node's address in `cluster.members`."""
    data_dir: Directory
    """Directory of the log and the store, created when it is missing. One process at a time may hold it."""
    transport: Literal["kvwire", "grpcio"] = TRANSPORT_DEFAULT
    """What carries gRPC, for clients and to peers. "kvwire" is this project's own, on asyncio: several times the calls for the
    same processor time. "grpcio" is the reference. Nodes and clients with different ones understand each other."""

    zone: str = Field(default="", max_length=63)
    """Where this node stands: a rack, a data centre, or the host that it shares with others. The copies of a shard are kept in
    different zones as long as there are enough. Empty: a place of its own."""

    @field_validator("advertise", mode="after")
    @classmethod
    def _advertise_follows_listen(cls, value: str, info: ValidationInfo) -> str:
        return host_and_port(value) if value else str(info.data.get("listen", ""))


class Cluster(Section):
    """The cluster; the same on every node."""

    id: Name
    """The cluster's identity, minted at its creation: peers with another one are refused."""
    shards: int = Field(default=8, ge=1, le=SHARDS_MAX)
    """Number of shards, fixed at creation. Each has a leader of its own, so shards >= 2 * nodes spreads the writes evenly;
    each costs a Raft group: memory, and 30 bytes in every heartbeat."""
    replication_factor: int = Field(default=3, ge=1, le=ACKS_MAX)
    """Copies of each shard that the cluster is founded with, or as many as its nodes can give: more come with more nodes
    (`kvctl node add`). 2f + 1 of them serve strong requests with f down; an even number adds cost, not safety."""
    members: dict[Name, Address] = Field(default_factory=dict, max_length=NODES_MAX)
    """Name and "host:port" of every node, this one included; empty: this node alone. They found the cluster together; once it
    exists, this only says whom to ask about it (`kvctl node list` shows who is a member)."""


class Security(Section):
    """Who is let in (docs/security.md). Beyond loopback a node needs `credentials`, or `allow_insecure`."""

    credentials: str = ""
    """Directory with ca.crt, tls.crt and tls.key, as `kvctl cert` writes it; read again when they change. Empty: no TLS."""
    trust_domain: str = Field(default="", pattern=r"^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)?$")
    """For an authority that signs for several clusters: the name, one lowercase DNS label, that certificates of this cluster
    have as `URI:kvnode:domain:NAME`. Empty: a certificate counts if the cluster's own authority has issued it directly."""
    trust_domain_required: bool = True
    """False while a running cluster adopts `trust_domain`: certificates that name no domain then count as they did before."""
    plain: Literal["refuse", "accept", "use"] = "refuse"
    """What a node with `credentials` does about connections without TLS; whoever is let in so may do everything. A running
    cluster goes from "use" (it calls its peers so) by "accept" to "refuse"."""
    allow_insecure: bool = False
    """Take plain connections beyond loopback: whoever reaches the port may read, change and delete everything."""
    audit_writes: bool = False
    """Have the keys of writes in the audit log, up to 200 lines a second. Writes then cost a task each."""
    waiting_per_user_max: int = Field(default=2_048, ge=1)
    """Operations of one user that may wait on this node for a session, a lock or a turn. More are rejected with OVERLOADED.
    Operations that the node is working on do not count, so this does not limit throughput."""


class FailureDetection(Section):
    """Who is alive. It chooses routes and starts elections early; no guarantee rests on its being right."""

    heartbeat_interval_ms: Milliseconds = 200
    """Between two heartbeats to each peer. Shorter finds failures sooner; cost: 2 * (nodes - 1) * 1000 / interval messages
    a second and node. A strong read waits for a quorum round, which a heartbeat may carry."""
    phi_suspected: float = Field(default=5.0, gt=0, le=100)
    """Suspicion at which others are asked to probe. phi = -log10 P(a heartbeat comes so late), so 5.0 errs once in 10^5
    intervals if they are distributed as before (Hayashibara et al. 2004)."""
    phi_failed: float = Field(default=8.0, gt=0, le=100)
    """Suspicion at which a node may be declared FAILED, when no probe reaches it either."""
    timeout_ms_min: Milliseconds = 600
    """Floor: a shorter silence is never suspicious, however regular the heartbeats were. It must outlast the pauses of a busy
    process (garbage collection, scheduling), and three heartbeats."""
    timeout_ms_max: Milliseconds = 3000
    """Ceiling: a longer silence is a failure, however irregular the heartbeats were. Bounds the time to detect."""
    probe_timeout_ms: Milliseconds = 300
    """How long an indirect probe may take (SWIM, Das et al. 2002, section 3.1); it delays the verdict by at most this."""
    indirect_probes: int = Field(default=2, ge=0, le=NODES_MAX)
    """How many others are asked to probe. 0: the own view decides alone, which one broken link misleads."""


class Gossip(Section):
    """How fast what members know of each other spreads: about log(nodes) / log(fanout + 1) intervals to everyone."""

    interval_ms: Milliseconds = 1000
    """Between two rounds. Cost: fanout * 1000 / interval messages a second and node."""
    fanout: int = Field(default=2, ge=1, le=NODES_MAX)
    """Peers in a round."""


class Election(Section):
    """When a shard's followers elect a new leader (Ongaro 2014, section 3.4)."""

    timeout_ms_min: Milliseconds = 800
    """A follower that heard no leader for a random time from this to `timeout_ms_max` campaigns. Shorter means a shorter
    outage after a crash; too short means needless elections under load. At least three heartbeats."""
    timeout_ms_max: Milliseconds = 1600
    """The upper end. The wider the range, the rarer are split votes: two of n followers collide with a probability of about
    n * round trip / (max - min)."""
    rebalance_after_ms: Milliseconds = 5000
    """How long a shard's preferred leader must be healthy and caught up before leadership is transferred back to it."""
    leader_lease: bool = False
    """Serve strong reads from a lease, without a quorum round. Saves a round trip for each batch of reads; correct only while
    no clock runs wrong by more than `clock_drift_max`."""
    clock_drift_max: float = Field(default=0.01, ge=0, lt=0.5)
    """How much faster or slower than true time a clock may run, as a fraction. A lease lasts
    timeout_ms_min * (1 - drift) / (1 + drift) from when its round was sent."""


class Replication(Section):
    """How leaders bring followers up to date."""

    entries_retained: int = Field(default=4096, ge=1, le=10_000_000)
    """Log entries a shard keeps in memory after a flush, for slow followers; one that is further behind gets a snapshot.
    Costs entries * their size for each shard; covers entries / (writes a second) seconds of absence."""


class Eventual(Section):
    """How eventual writes spread after their acknowledgement."""

    replicate_interval_ms: int = Field(default=5, ge=0, le=60_000)
    """How long writes are gathered before they are sent to the shard's leader, and before it gives them their places in its
    log. Longer makes bigger batches, and a longer time in which only one disk holds a write; 0 sends at once."""
    handoff_after_ms: Milliseconds = 500
    """After this long without a place in the log a write is handed on by whoever holds it, in its origin's stead. Its origin
    sends it to all replicas after a tenth of that, if the leader does not say that it has it."""


class Transactions(Section):
    """Transactions over several shards."""

    push_after_ms: Milliseconds = 1000
    """How long a shard waits for the decision of a transaction that it has voted for, before it has the anchor decide, which
    aborts whatever is undecided. It bounds for how long a dead coordinator's locks are in the way; a transaction that needs
    longer than this, to wait for its locks and to vote, is aborted and tried again."""


class Watch(Section):
    """What watches go on from."""

    history_size_bytes: Size = Field(default=64 * MIB, ge=64 * KIB, le=64 * GIB)
    """Memory for the latest changes of all shards, about 1 KB each beside their values; twice that while snapshots are read.
    A watch that is further behind gets the rows again."""


class Storage(Section):
    """The log and the store on disk. Sizes are bytes, or text as "64MiB"."""

    segment_size_bytes: Size = Field(default=64 * MIB, ge=64 * KIB, le=4 * GIB)
    """A segment file of the log. Space is given back a segment at a time; smaller ones mean more files and more syncs of the
    directory."""
    memtable_size_bytes: Size = Field(default=16 * MIB, ge=64 * KIB, le=4 * GIB)
    """Writes of all shards gathered in memory before a flush. Larger means fewer flushes (bytes written to disk go down with
    overwrites), more memory (up to twice this while one flushes), and a longer replay after a crash."""
    flush_interval_s: float = Field(default=30.0, gt=0, le=86_400)
    """A flush happens at least so often, in seconds, when there is anything to flush."""
    ballast_size_bytes: Size = Field(default=16 * MIB, ge=0, le=16 * GIB)
    """Space held back on disk, so that a full one can still take the writes that free it. 0: none."""
    quota_bytes: Size = Field(default=0, ge=0)
    """Space for the data directory. Writes that add data are rejected early enough for deletes to fit. 0: the whole disk."""
    scrub_bytes_per_s: Size = Field(default=MIB, ge=0, le=GIB)
    """How fast stored rows are read to find damage before a request does; a pass begins at most every ten minutes. 0: never."""
    store_size_bytes_max: Size = Field(default=64 * GIB, ge=MIB)
    """LMDB's map, which is reserved address space and no memory: the store cannot outgrow it."""


class Clock(Section):
    """The hybrid logical clock (Kulkarni et al. 2014)."""

    skew_ms_max: Milliseconds = 500
    """A peer's clock further ahead than this is refused and never advances ours. It bounds by how much last-writer-wins may
    mistake the order of eventual writes; clocks kept by NTP stay within 50 ms."""


class Faults(Section):
    """Fault injection for game days and tests (`kvctl fault`)."""

    enabled: bool = False
    """Serve `kvapi.v1.Fault`. Whoever reaches the node can then cut its links, fail its disk and turn its clock."""


class Log(Section):
    """What the process says on standard output. The replicated log is `storage`."""

    level: Literal["debug", "info", "warning", "error", "critical"] = "info"
    """The least level that is written. "debug" writes several lines a request."""
    format: Literal["json", "console"] = "json"
    """"json": one object a line, for machines. "console": for people."""


class Tracing(Section):
    """OpenTelemetry traces. A node keeps its latest spans in memory; a file and a collector get them where they are named.

    Spans are made after their request has ended, for those that are sampled, and for all that were slow, failed or superseded.
    """

    sample_ratio: float = Field(default=0.01, ge=0, le=1)
    """Share of requests traced among those whose caller did not decide. A traced request costs some 100 microseconds a node."""
    head_sample_base_rate_max: int = Field(default=1_000, ge=1)
    """Requests a second of which that share is taken: a busier node traces no more than that, unless the share is 1."""
    slow_ms: float = Field(default=100, ge=0)
    """A request that takes longer is kept, sampled or not; so is one slower than 99 % of its kind. 0: no such bound."""
    tail_samples_per_s_max: int = Field(default=20, ge=0, le=10_000)
    """Requests kept a second without having been sampled: when everything is slow, that must not make it slower."""
    otlp_endpoint: Endpoint = ""
    """Where spans go over OTLP/gRPC: "http://host:4317"; empty: nowhere."""
    otlp_headers: Headers = SecretStr("")
    """What the collector wants to see with each export, as "authorization=Bearer 123,tenant=orders". A secret: it is never
    shown, and best comes as a credential (systemd's LoadCredential) instead of from the file."""
    file: str = ""
    """A file that gets spans as OTLP JSON, one object a line; empty: none."""
    file_size_bytes_max: int = Field(default=64 * MIB, ge=64 * KIB)
    """A larger file becomes FILE.1, the one before FILE.2, and so on."""
    file_count_max: int = Field(default=4, ge=0, le=100)
    """How many of these stay, beside FILE."""


class Metrics(Section):
    """Metrics for Prometheus, over HTTP."""

    listen: AddressOrNone = ""
    """Where `/metrics` is served: "host:port"; port 0: any. Empty: nowhere. Whoever reaches it may read it: keep it inside."""


class Config(Section):
    """A node's whole configuration. Shared by value: frozen, and valid as a whole."""

    node: Node
    cluster: Cluster
    security: Security = Security()
    failure_detection: FailureDetection = FailureDetection()
    gossip: Gossip = Gossip()
    election: Election = Election()
    replication: Replication = Replication()
    eventual: Eventual = Eventual()
    transactions: Transactions = Transactions()
    watch: Watch = Watch()
    storage: Storage = Storage()
    clock: Clock = Clock()
    faults: Faults = Faults()
    log: Log = Log()
    tracing: Tracing = Tracing()
    metrics: Metrics = Metrics()

    @model_validator(mode="after")
    def _valid_as_a_whole(self) -> Self:
        if not self.cluster.members:
            alone = self.cluster.model_copy(update={"members": {self.node.name: self.node.advertise}})
            object.__setattr__(self, "cluster", alone)
        found = contradictions(self)
        if found:
            raise ConflictingSettings(found)
        return self

    @classmethod
    def load(
        cls, path: Path | str | None, flags: Mapping[str, str], environ: Mapping[str, str], preset: str = ""
    ) -> Config:
        """The configuration from `preset` < TOML file < credentials < `KVNODE_SECTION__FIELD` in `environ` < `flags`.

        `flags` map "section.field" to text; credentials are files of that name in `environ`'s CREDENTIALS_DIRECTORY.
        Raises ConfigError with one sentence for each mistake.
        """
        return cls.load_with_origins(path, flags, environ, preset)[0]

    @classmethod
    def load_with_origins(
        cls, path: Path | str | None, flags: Mapping[str, str], environ: Mapping[str, str], preset: str = ""
    ) -> tuple[Config, ConfigSources]:
        """As `load`, and with it where each value came from."""
        if preset and preset not in PRESETS:
            raise ConfigError([f"unknown preset {preset!r}; there are: {', '.join(PRESETS)}"])
        layers = read_layers(
            Config, (preset, PRESETS.get(preset, {})), Path(path) if path else None, flags, environ
        )
        try:
            return Config.model_validate(layers.tree), layers
        except ValidationError as error:
            raise explain(error, Config, layers) from None

    @classmethod
    def randomized(cls, rng: random.Random, *, node: Node, cluster: Cluster) -> Config:
        """A valid configuration with timings and sizes from sane ranges, so small that a short run turns every wheel."""
        heartbeat_ms = rng.choice((30, 50, 50, 100))
        timeout_ms_min = heartbeat_ms * rng.randint(3, 6)
        timeout_ms_min = max(heartbeat_ms * rng.randint(4, 10), timeout_ms_min)
        phi_suspected = rng.uniform(3.0, 6.0)
        return cls(
            node=node,
            cluster=cluster,
            failure_detection=FailureDetection(
                heartbeat_interval_ms=heartbeat_ms,
                phi_suspected=phi_suspected,
                phi_failed=phi_suspected + rng.uniform(1.0, 6.0),
                timeout_ms_min=timeout_ms_min,
                timeout_ms_max=timeout_ms_min * rng.randint(2, 8),
                probe_timeout_ms=heartbeat_ms * rng.randint(1, 4),
                indirect_probes=rng.randint(0, 3),
            ),
            gossip=Gossip(interval_ms=heartbeat_ms * rng.randint(2, 20), fanout=rng.randint(1, 3)),
            election=Election(
                timeout_ms_min=timeout_ms_min,
                timeout_ms_max=int(timeout_ms_min * rng.uniform(1.5, 3.0)),
                rebalance_after_ms=timeout_ms_min * rng.randint(1, 10),
                leader_lease=rng.random() < 0.25,
                clock_drift_max=rng.choice((0.001, 0.01, 0.05)),
            ),
            replication=Replication(entries_retained=rng.choice((1, 16, 256, 4096))),
            eventual=Eventual(
                replicate_interval_ms=rng.choice((0, 1, 5, 50)),
                handoff_after_ms=heartbeat_ms * rng.randint(1, 20),
            ),
            transactions=Transactions(push_after_ms=rng.choice((200, 500, 1000, 2000))),
            storage=Storage(
                segment_size_bytes=rng.choice((64 * KIB, 256 * KIB, MIB)),
                memtable_size_bytes=rng.choice((64 * KIB, 256 * KIB, MIB)),
                flush_interval_s=rng.choice((0.5, 2.0, 10.0, 60.0)),
                ballast_size_bytes=rng.choice((0, 64 * KIB)),
                store_size_bytes_max=64 * MIB,
            ),
            clock=Clock(skew_ms_max=rng.choice((50, 500, 2000))),
        )

    def to_toml(self, origins: ConfigSources | None = None) -> str:
        """The configuration as TOML that `load` reads back; with `origins` each value says where it came from."""
        lines: list[str] = []
        for section, values in self.model_dump(mode="json").items():
            tables = {name: value for name, value in values.items() if isinstance(value, dict)}
            plain = {name: value for name, value in values.items() if name not in tables}
            for table, items in (
                (section, plain),
                *((f"{section}.{name}", value) for name, value in tables.items()),
            ):
                lines += ["", f"[{table}]"]
                for name, value in items.items():
                    comment = f"  # {origins.origin(f'{table}.{name}')}" if origins else ""
                    hidden = "# a secret: " if value == _HIDDEN else ""
                    lines.append(f"{hidden}{_toml_key(name)} = {_toml_value(value)}{comment}")
        return "\n".join(lines[1:]) + "\n"


_HIDDEN = str(SecretStr("secret"))
"""What stands for every secret."""


def _toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _toml_value(name)


def _toml_value(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        escaped = value.replace("\\", "\\\\").replace('"', '\\"')
        return '"' + "".join(c if c.isprintable() else f"\\U{ord(c):08x}" for c in escaped) + '"'
    return repr(value)
