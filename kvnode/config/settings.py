"""All settings of a node, with their defaults, units and trade-offs, and the constraints between them.

A `Config` is immutable and always valid as a whole. It does not read the clock or the environment:
`Config.load` receives the file and the environment as arguments, so the simulator can build thousands of
independent configurations.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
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

from kvcommon.addresses import host_and_port, is_loopback
from kvcommon.hashing import automatic_shards
from kvnode.config.fields import (
    GIB,
    KIB,
    MIB,
    Address,
    Directory,
    Endpoint,
    Headers,
    Milliseconds,
    Name,
    OptionalAddress,
    Size,
)
from kvnode.config.sources import (
    DEFAULT,
    ConfigError,
    ConfigSources,
    ConflictingSettings,
    Tree,
    read_sources,
    to_config_error,
)
from kvnode.limits import ACKS_MAX, NODES_MAX, SHARDS_MAX
from kvnode.memory_budget import SIZE_BYTES_MIN, MemoryBudget
from kvnode.space.capacity import LOG_SIZE_BYTES_MIN, explain_minimum, layout_of

__all__ = ["Cluster", "Config", "ConfigError", "Node"]

# Otherwise pydantic scans the metadata of every installed package for plugins at each start.
os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")


TRANSPORT_DEFAULT: Literal["kvwire", "grpcio"] = "kvwire"
HEARTBEAT_TIMEOUT_MS_MIN = 1000
WILDCARD_HOSTS = ("0.0.0.0", "[::]")

PRESETS: Mapping[str, Tree] = {
    "local": {
        "node": {"name": "n1", "data_dir": "kvnode-data"},
        "cluster": {"id": "local", "replication_factor": 1},
        "storage": {"ballast_size_bytes": 0},
        "log": {"format": "console"},
    },
    "container": {
        "node": {
            "name": "n1",
            "listen": "0.0.0.0:7401",
            # The node cannot know on which host and port it is published, and a guess such as 127.0.0.1:7401
            # could lead clients to another cluster. This name never resolves (RFC 6761), so clients keep
            # using the address that they were given.
            "advertise": "container.invalid:7401",
            "data_dir": "/var/lib/kvnode/data",
        },
        "cluster": {"id": "container", "replication_factor": 1},
        "security": {"allow_insecure": True},
        "log": {"format": "console"},
        "metrics": {"listen": "0.0.0.0:9401"},
    },
}
"""Named groups of settings for a single node without replication.

`local` listens on loopback, for experiments. `container` is the default of the container image. It accepts
plaintext connections on all addresses, so it cannot be combined with other members.
"""


class Section(BaseModel):
    """The base class of all configuration sections. A section is immutable and rejects unknown fields."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, hide_input_in_errors=True)

    @field_validator("*", mode="before")
    @classmethod
    def _reject_bool_for_other_types(cls, value: object, info: ValidationInfo) -> object:
        if (
            isinstance(value, bool)
            and info.field_name
            and cls.model_fields[info.field_name].annotation is not bool
        ):
            raise ValueError("must be a number or a string")
        return value


class Node(Section):
    """Settings that identify this node. This is the only section that must differ between nodes."""

    name: Name
    """The node's name, which is a key of `cluster.members` or `cluster.seeds`.

    A member is tied to its data directory, so a node that has lost its disk must join as a new member.
    """
    listen: Address = "127.0.0.1:7401"
    """The "host:port" on which the node accepts both clients and peers."""
    advertise: str = Field(default="", validate_default=True)
    """The "host:port" at which other hosts reach this node.

    Defaults to `listen`. It must equal this node's address in `cluster.members`.
    """
    data_dir: Directory
    """The directory for the WAL and the store.

    It is created if missing, and only one process can use it at a time.
    """
    transport: Literal["kvwire", "grpcio"] = TRANSPORT_DEFAULT
    """The gRPC implementation, for both clients and peers. "kvwire" is this project's asyncio implementation
    and serves several times more calls per CPU second. "grpcio" is the reference implementation.

    The two interoperate.
    """

    memory_bytes: Size = Field(default=0, ge=0)
    """The memory from which the node sizes all its buffers, without the page cache. We advise 512 MiB.

    The node never plans for more than the limit of its control group, or three quarters of the host's memory.
    With 0, it plans for exactly that. Set it if other programs need that memory.
    """
    zone: str = Field(default="", max_length=63)
    """The node's failure domain, such as a rack, a data centre or a shared host.

    The replicas of a shard are placed in different zones if there are enough zones. If empty, the node is a
    zone of its own.
    """
    reset_when_removed: bool = False
    """Delete the data directory at startup if the node was removed from the cluster and has no replicas left.

    The node then exits with code 1, and waits to be added at its next start. Use this where volumes outlive
    their nodes, as in Kubernetes. The parent of `data_dir` must be writable and on the same file system.
    A directory that contains other files is never deleted.
    """

    def memory_budget(self, available_bytes: int) -> MemoryBudget:
        """Return the budget of a process to which the system offers `available_bytes`."""
        return MemoryBudget(min(self.memory_bytes or available_bytes, available_bytes))

    @field_validator("advertise", mode="after")
    @classmethod
    def _default_advertise_to_listen(cls, value: str, info: ValidationInfo) -> str:
        return host_and_port(value) if value else str(info.data.get("listen", ""))


class Cluster(Section):
    """Settings that describe the cluster. They should be the same on every node."""

    id: Name
    """The cluster's unique id, chosen when it is created. A node rejects peers that have a different id."""
    shards: int = Field(default=0, ge=0, le=SHARDS_MAX)
    """The number of shards in a new or restored cluster. An existing cluster keeps its number.

    0 means one shard if there are at most `replication_factor` members, and otherwise two for each member.
    `kvctl split` raises the number later, and the setting then stays as it is.
    Each shard has its own leader, but a transaction across shards needs two-phase commit.
    """
    replication_factor: int = Field(default=3, ge=1, le=ACKS_MAX)
    """The number of replicas of each shard in a new cluster.

    With fewer nodes than this, the missing replicas are created as nodes join (`kvctl node add`). 2f + 1
    replicas serve strong requests while f are down, so an even number adds cost but no fault tolerance.
    """
    members: dict[Name, Address] = Field(default_factory=dict, max_length=NODES_MAX)
    """The name and "host:port" of every node, including this one.

    If empty, this node forms a cluster by itself. These nodes bootstrap the cluster. Afterwards the list only
    provides seed addresses, and `kvctl node list` shows the actual members.
    """
    seeds: dict[Name, Address] = Field(default_factory=dict, max_length=NODES_MAX)
    """The name and "host:port" of nodes that are added after the bootstrap. They may include this one.

    An empty node contacts them in addition to `members`. The members bootstrap a cluster only if these nodes
    also respond and are empty, because they may hold the data of a cluster whose first members lost theirs.
    """

    @property
    def initial_shards(self) -> int:
        """The number of shards with which these settings create a cluster. Its map has the actual number."""
        return self.shards or automatic_shards(len(self.members), self.replication_factor)

    def is_shards_ignored(self, actual_shards: int, earlier_shards: Sequence[int]) -> bool:
        """Return True if `shards` is set to a number that the cluster neither has nor had before a split."""
        return self.shards not in (0, actual_shards, *earlier_shards)

    @property
    def addresses(self) -> dict[str, str]:
        """The "host:port" of every node in `members` and `seeds`, by name."""
        return self.members | self.seeds

    def setting_of(self, name: str) -> str:
        """Return the path of the table that lists a node."""
        return "cluster.seeds" if name in self.seeds else "cluster.members"


class Security(Section):
    """TLS, authentication and auditing (see docs/security.md).

    A node that listens on a non-loopback address needs either `credentials` or `allow_insecure`.
    """

    credentials: str = ""
    """The directory with ca.crt, tls.crt and tls.key, as written by `kvctl cert`.

    A relative path starts at the working directory. The files are reloaded when they change. If empty, TLS is
    off.
    """
    trust_domain: str = Field(default="", pattern=r"^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)?$")
    """The name, one lowercase DNS label, that this cluster's certificates carry as `URI:kvnode:domain:NAME`.

    Set it if one CA signs for several clusters. If empty, a certificate is accepted only if the cluster's own
    CA issued it directly.
    """
    trust_domain_required: bool = True
    """Set this to false while a running cluster adopts `trust_domain`.

    Certificates without a trust domain are then still accepted if the cluster's own CA issued them.
    """
    tls_mode: Literal["require", "prefer", "allow"] = "require"
    """The policy for plaintext connections on a node that has `credentials`.

    - "require": All connections use TLS.
    - "prefer": The node connects to its peers with TLS, and accepts both TLS and plaintext.
    - "allow": The node connects to its peers in plaintext, and accepts both TLS and plaintext.

    A plaintext client has full access. To enable TLS on a running cluster, move all nodes to "allow", then to
    "prefer", then to "require".
    """
    allow_insecure: bool = False
    """Accept plaintext connections on a non-loopback address.

    Anyone who can reach the port can then read, change and delete all data. The node logs a warning at
    startup.
    """
    audit_writes: bool = False
    """Record the keys of writes in the audit log, up to 200 lines per second.

    Each write then needs its own asyncio task, which is slower.
    """


class FailureDetection(Section):
    """The failure detector, which guides routing and starts elections early. Safety does not depend on it."""

    heartbeat_interval_ms: Milliseconds = 200
    """The time between heartbeats to each peer.

    A shorter interval detects failures sooner, and costs each node 2 * (nodes - 1) * 1000 / interval messages
    per second. Heartbeats can also carry the quorum rounds of strong reads.
    """
    phi_suspected: float = Field(default=5.0, gt=0, le=100)
    """The phi at which a peer becomes suspected and other nodes are asked to probe it. phi = -log10 P(a
    heartbeat arrives this late), so 5.0 gives one false suspicion in 10^5 intervals if their distribution is
    stable (Hayashibara et al. 2004).
    """
    phi_failed: float = Field(default=8.0, gt=0, le=100)
    """The phi at which a peer is declared FAILED, provided that no indirect probe reaches it."""
    timeout_ms_min: Milliseconds = 600
    """A peer that has been silent for less than this is never suspected, however regular its heartbeats were.

    It must be at least three heartbeat intervals, and should exceed the garbage collection and scheduling
    pauses of a busy process. The connection to a silent peer is replaced two heartbeat intervals before this
    time or `election.timeout_ms_min` has passed, but not within the first second.
    """
    timeout_ms_max: Milliseconds = 3000
    """A peer that has been silent for longer than this has failed, however irregular its heartbeats were.

    This bounds the detection time.
    """
    probe_timeout_ms: Milliseconds = 300
    """The timeout of an indirect probe (SWIM, Das et al. 2002, section 3.1).

    Probing delays the detection of a failure by at most this time.
    """
    indirect_probes: int = Field(default=2, ge=0, le=NODES_MAX)
    """The number of nodes that are asked to probe a suspected peer.

    With 0, a single broken link can make a healthy peer appear to have failed.
    """
    degraded_disk_ms: int = Field(default=10, ge=0, le=60_000)
    """A node is degraded if its disk writes take this much longer than twice those of its peers.

    A degraded node gives up its leaderships. 0 disables this check.
    """
    degraded_event_loop_ms: int = Field(default=10, ge=0, le=60_000)
    """The same threshold for the time by which a node's timers are late while it gets little CPU time."""
    degraded_network_ms: int = Field(default=10, ge=0, le=60_000)
    """The same threshold for a node's round trip to a majority.

    Raise it on a node that is far from the others on purpose.
    """


class Gossip(Section):
    """Gossip of node states and suspicions, which only `kvctl status` shows.

    An update reaches all nodes in about log(nodes) / log(fanout + 1) intervals.
    """

    interval_ms: Milliseconds = 1000
    """The time between gossip rounds. Each node sends fanout * 1000 / interval messages per second."""
    fanout: int = Field(default=2, ge=1, le=NODES_MAX)
    """The number of peers that a node contacts in each round."""


class Election(Section):
    """Raft leader election (Ongaro 2014, section 3.4)."""

    timeout_ms_min: Milliseconds = 800
    """The lower bound of the random election timeout, after which a follower without a leader campaigns.

    A shorter timeout shortens the outage after a crash, but can cause needless elections under load. It must
    be at least three heartbeat intervals.
    """
    timeout_ms_max: Milliseconds = 1600
    """The upper bound of the random election timeout.

    A wider range makes split votes rarer: two of n followers collide with a probability of about n * round
    trip / (max - min).
    """
    rebalance_after_ms: Milliseconds = 5000
    """The time for which a shard's preferred leader must be healthy and caught up to get leadership back."""
    leader_lease: bool = False
    """Serve strong reads under a leader lease, which saves a quorum round trip for each batch of reads.

    This is correct only while every clock stays within `clock.drift_max`, and all nodes have the same
    `timeout_ms_min` and `clock.drift_max`. A lease lasts timeout_ms_min * (1 - drift) from the time its
    quorum round was sent.
    """


class Replication(Section):
    """Raft log replication."""

    entries_retained: int = Field(default=1024, ge=1, le=10_000_000)
    """The number of log entries that each shard keeps in memory after a flush, for lagging followers.

    A follower that lags further is served from the WAL on disk. A shard keeps fewer large entries.
    """
    wal_retention_bytes: Size = Field(default=2 * GIB, ge=0)
    """The disk space for flushed WAL segments that lagging followers still need.

    A follower that lags further receives a snapshot. The node retains little more than the size of its store,
    and at most a quarter of its spare disk space. It deletes these segments whenever it needs the space.
    With 0, every follower that lags beyond `entries_retained` receives a snapshot.
    """


class Eventual(Section):
    """Replication of eventual writes after they have been acknowledged."""

    replicate_interval_ms: int = Field(default=5, ge=0, le=60_000)
    """The time eventual writes are batched before they are sent to the shard's leader, and again before the
    leader appends them to its log.

    A longer interval makes larger batches, but a write stays on a single disk for longer. 0 sends at once.
    """
    handoff_after_ms: Milliseconds = 500
    """If an eventual write has not reached the shard's log after this time, any replica that has it hands it
    off on behalf of its origin.

    After a tenth of this time without confirmation from the leader, the origin sends the write to all
    replicas.
    """
    tombstone_retention_s: float = Field(default=7 * 86_400, gt=0, le=3_650 * 86_400)
    """The longest time for which a shard remembers a deletion because a member is absent.

    The member's eventual writes need that memory. Those that outlive it are quarantined.
    """
    tombstone_size_bytes_max: Size = Field(default=GIB, ge=0, le=1024 * GIB)
    """The disk space that a node may use for those deletions, which its replicas share equally.

    A deletion takes about 250 bytes. A node uses at most a sixteenth of its store for them.
    """


class Transactions(Section):
    """Transactions that span several shards."""

    push_after_ms: Milliseconds = 1000
    """The time a shard that has prepared a transaction waits for the decision before it forces one. The
    transaction then commits if all its shards have voted, and aborts otherwise.

    This bounds how long a dead coordinator's locks block others. A transaction that needs longer to acquire
    its locks is aborted and retried.
    """


class Watch(Section):
    """The buffer of recent events, from which watches resume."""

    history_size_bytes: Size = Field(default=16 * MIB, ge=64 * KIB, le=64 * GIB)
    """The memory for the recent events of all shards.

    An event takes about 250 bytes, its key, and its old and new value. A watch that lags beyond the buffer
    receives the current rows again. The node uses at most a 28th of `node.memory_bytes`, and twice as much
    while watches read snapshots.
    """


class Storage(Section):
    """The WAL and the store on disk. A size is a number of bytes or a string such as "64MiB"."""

    segment_size_bytes: Size = Field(default=32 * MIB, ge=64 * KIB, le=4 * GIB)
    """The size of a WAL segment file.

    A data directory needs about 14 segments and the ballast, so lower this size for a small disk.
    """
    log_size_bytes: Size = Field(default=0, ge=0, le=GIB)
    """The maximum size of the log entries that the node has not flushed. A third of it may be in flight.

    The WAL takes three times this size and three segments. With 0, the node chooses at each start: a 24th of
    the data directory, between 1 and 24 segments, and no more than its memory allows. In either case, the
    node uses at most an eighth of `store_size_bytes_max`.
    """
    memtable_size_bytes: Size = Field(default=16 * MIB, ge=64 * KIB, le=4 * GIB)
    """The size at which the memtable of all shards is flushed to the store.

    A larger memtable flushes less often and writes fewer bytes if keys are overwritten. It also needs a
    longer replay after a crash. The node uses at most a 37th of `node.memory_bytes`.
    """
    flush_interval_s: float = Field(default=30.0, gt=0, le=86_400)
    """The maximum time between flushes, if there is anything to flush."""
    ballast_size_bytes: Size = Field(default=16 * MIB, ge=0, le=16 * GIB)
    """The size of the ballast file.

    It reserves disk space, so that a full disk can still accept the writes that free space. 0 disables it.
    """
    quota_bytes: Size = Field(default=0, ge=0)
    """The maximum size of the data directory.

    Writes that add data are rejected early enough to leave room for deletes. 0 allows the whole disk.
    """
    scrub_bytes_per_s: Size = Field(default=MIB, ge=0, le=GIB)
    """The rate at which the scrubber reads stored rows to find corruption before a request does.

    A pass starts at most every ten minutes. 0 disables scrubbing.
    """
    store_size_bytes_max: Size = Field(default=64 * GIB, ge=MIB)
    """The maximum size of the store. This is LMDB's map size, which reserves address space but no memory."""


class Clock(Section):
    """Bounds on the error of the nodes' clocks."""

    skew_ms_max: Milliseconds = 500
    """The maximum amount by which a peer's hybrid logical clock (Kulkarni et al. 2014) may be ahead.

    Timestamps that are further ahead are rejected and never advance this node's clock. This bounds how far
    last-writer-wins can misorder eventual writes. Clocks synchronised by NTP stay within 50 ms.
    """
    drift_max: float = Field(default=0.01, ge=0, lt=0.5)
    """The maximum fraction by which a clock may run faster or slower than true time.

    Client leases, locks and `election.leader_lease` are safe only within this bound.
    """


class Faults(Section):
    """Fault injection for game days and tests (`kvctl fault`)."""

    enabled: bool = False
    """Serve `kvapi.v1.Fault`.

    Its clients can then cut the node's network links, fail its disk, shift its clock and expire keys early.
    """


class Log(Section):
    """Logging to standard output. For the write-ahead log, see `storage`."""

    level: Literal["debug", "info", "warning", "error", "critical"] = "info"
    """The lowest level that is logged. "debug" logs several lines per request."""
    format: Literal["json", "console"] = "json"
    """The log format: "json" writes one object per line, and "console" is human-readable."""


class Tracing(Section):
    """OpenTelemetry tracing.

    A node keeps recent spans in memory and a selection in its history. It can export them to a file or a
    collector.

    Spans are built after a request has completed, if it was sampled, slow, failed or superseded.
    OpenTelemetry's standard `OTEL_*` variables apply where these settings are not given. See
    docs/opentelemetry.md.
    """

    sample_ratio: float = Field(default=0.01, ge=0, le=1)
    """The fraction of requests that are traced if the client made no sampling decision.

    A traced request costs about 100 microseconds on each node.
    """
    parent_based: bool = True
    """Whether a request with a trace context follows its caller's sampling decision.

    If false, the node samples the fraction `sample_ratio` of all trace ids, at any request rate.
    """
    head_sample_base_rate_max: int = Field(default=1_000, ge=1)
    """The maximum request rate, per second, to which `sample_ratio` applies.

    A busier node samples no more requests than it would at this rate, unless the ratio is 1.
    """
    slow_ms: float = Field(default=100, ge=0)
    """Requests that take longer than this are traced even if they were not sampled.

    So are the slowest 1 % of each request type. 0 disables the fixed threshold.
    """
    tail_samples_per_s_max: int = Field(default=20, ge=0, le=10_000)
    """The maximum number of unsampled requests that are traced per second.

    This keeps tracing from adding load to a node that is already slow.
    """
    otlp_endpoint: Endpoint = ""
    """The URL of the collector that receives spans. If it is empty, OTEL_EXPORTER_OTLP_ENDPOINT applies.

    A URL such as "http://host:4317" selects OTLP/gRPC. A URL with a path or with port 4318, such as
    "https://host/v1/traces", selects OTLP/HTTP. The systemd unit blocks public addresses unless a drop-in
    lists them in `IPAddressAllow=`.
    """
    otlp_headers: Headers = SecretStr("")
    """Headers to send with each export, such as "authorization=Bearer 123,tenant=orders".

    The value is a secret and is never printed. Prefer a systemd credential (LoadCredential) to the
    configuration file.
    """
    file: str = ""
    """The file to which spans are written as OTLP JSON, one object per line. If empty, there is none."""
    file_size_bytes_max: int = Field(default=64 * MIB, ge=64 * KIB)
    """The size at which the span file is rotated: FILE becomes FILE.1, FILE.1 becomes FILE.2, and so on."""
    file_count_max: int = Field(default=4, ge=0, le=100)
    """The number of rotated span files to keep in addition to FILE."""


class History(Section):
    """The node's record of its past measurements and traces. See docs/history.md."""

    size_bytes_max: int = Field(default=64 * MIB, ge=0, le=1024 * MIB)
    """The disk space of the directory `history` in the data directory. A larger one keeps more detail.

    The history uses less if space is short. With less than 8 MiB, a short history is kept in memory instead.
    """


class Health(Section):
    """The delays from which a node counts as slow, even if its peers are equally slow.

    `kvctl health` warns of such a delay, and fails at five times the threshold. 0 disables a check.
    """

    slow_disk_ms: int = Field(default=20, ge=0, le=60_000)
    """The threshold for the median duration of a WAL write with its fsync."""
    slow_event_loop_ms: int = Field(default=20, ge=0, le=60_000)
    """The threshold for the average time by which timers are late. 0 also ignores a CPU quota."""
    slow_network_ms: int = Field(default=40, ge=0, le=60_000)
    """The threshold for the round trip to a peer. Raise it if the nodes are far apart on purpose."""


class Metrics(Section):
    """The HTTP endpoint for Prometheus metrics and for liveness and readiness probes."""

    listen: OptionalAddress = ""
    """The "host:port" on which `/metrics`, `/livez` and `/readyz` are served.

    Port 0 picks a free port, and an empty value disables the endpoint. It has no authentication, so keep it
    on a private network.
    """


class Etcd(Section):
    """The ports that serve etcd's v3 API. There are none by default. See docs/etcd.md."""

    listen: dict[Name, Address] = {}
    """The "host:port" on which each keyspace is served, by the keyspace's name.

    A port serves gRPC and the JSON gateway, with the node's TLS settings unless it has a `cert_file`. Create
    the keyspace with `kvctl etcd create`.
    """
    advertise: dict[Name, Address] = {}
    """The "host:port" at which clients reach each of these ports. etcd's member list shows it.

    It defaults to the address in `listen`. A wildcard host is replaced by the host of `node.advertise`.
    """
    cert_file: dict[Name, str] = {}
    """The port's own server certificate in PEM, like etcd's `--cert-file`.

    Such a port requires TLS, and accepts none of the cluster's own users. Its files are reloaded when they
    change.
    """
    key_file: dict[Name, str] = {}
    """The private key of `cert_file`, like etcd's `--key-file`."""
    client_ca_file: dict[Name, str] = {}
    """The CAs of the port's clients, like etcd's `--trusted-ca-file`.

    Every client then needs a certificate from one of them. Without this setting, the port asks for none.
    """
    access: dict[Name, Literal["users", "any-certificate", "anyone"]] = {}
    """Who may use a port that has a `cert_file`. No choice gives access to anything outside the keyspace.

    - "users" (the default): The keyspace's users, by their password or their certificate's common name.
    - "any-certificate": Every client with a certificate from `client_ca_file` may use the whole keyspace.
    - "anyone": Every client may use the whole keyspace.
    """

    def access_to(self, keyspace: str) -> str:
        """Return who may use a port that has its own certificate."""
        return self.access.get(keyspace, "users")


class Config(Section):
    """The complete configuration of a node. It is immutable and valid as a whole."""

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
    history: History = History()
    health: Health = Health()
    metrics: Metrics = Metrics()
    etcd: Etcd = Etcd()

    @model_validator(mode="after")
    def _validate(self) -> Self:
        if not self.cluster.members:
            single_node = self.cluster.model_copy(update={"members": {self.node.name: self.node.advertise}})
            object.__setattr__(self, "cluster", single_node)
        conflicts = [
            *_check_members(self),
            *_check_security(self),
            *_check_timings(self),
            *_check_sizes(self),
            *_check_etcd(self),
        ]
        if conflicts:
            raise ConflictingSettings(conflicts)
        return self

    @classmethod
    def load(
        cls, path: Path | str | None, flags: Mapping[str, str], environ: Mapping[str, str], preset: str = ""
    ) -> Config:
        """Load the configuration from all sources.

        Later sources override earlier ones: preset, TOML file, systemd credentials, environment, flags.

        Args:
            path: The TOML file, or None.
            flags: Values from the command line, by "section.field".
            environ: The environment. It provides the `KVNODE_SECTION__FIELD` variables and
                CREDENTIALS_DIRECTORY, in which a file named "section.field" holds that setting's value.
            preset: A key of `PRESETS`, or empty.

        Raises:
            ConfigError: The configuration is invalid. The error has one message for each mistake.
        """
        return cls.load_with_origins(path, flags, environ, preset)[0]

    @classmethod
    def load_with_origins(
        cls, path: Path | str | None, flags: Mapping[str, str], environ: Mapping[str, str], preset: str = ""
    ) -> tuple[Config, ConfigSources]:
        """Load the configuration like `load`, and also return the source of each value."""
        if preset and preset not in PRESETS:
            raise ConfigError([f"unknown preset {preset!r}; valid presets: {', '.join(PRESETS)}"])
        sources = read_sources(Config, preset, PRESETS.get(preset, {}), path, flags, environ)
        if preset == "container":
            _check_container_preset(sources)
        try:
            return Config.model_validate(sources.tree), sources
        except ValidationError as error:
            raise to_config_error(error, Config, sources) from None

    @property
    def peer_addresses(self) -> dict[str, str]:
        """The "host:port" of every other node in `cluster.members` and `cluster.seeds`, by name."""
        return {name: address for name, address in self.cluster.addresses.items() if name != self.node.name}

    @property
    def heartbeat_timeout_s(self) -> float:
        """The time after which an unanswered heartbeat causes its connection to be replaced.

        Replacing a connection fails the calls on it, so the transport waits for almost as long as the
        settings tolerate silence. Two intervals remain for a heartbeat on the new connection.
        """
        detection = self.failure_detection
        silence_ms = min(detection.timeout_ms_min, self.election.timeout_ms_min)
        return max(HEARTBEAT_TIMEOUT_MS_MIN, silence_ms - 2 * detection.heartbeat_interval_ms) / 1000

    def etcd_address(self, keyspace: str) -> str:
        """Return the "host:port" at which clients reach the port of a keyspace in `etcd.listen`."""
        host, _, port = self.etcd.listen[keyspace].rpartition(":")
        if host in WILDCARD_HOSTS:
            host = self.node.advertise.rpartition(":")[0]
        return self.etcd.advertise.get(keyspace, f"{host}:{port}")

    def summary(self) -> str:
        """Return a line such as "node n1 of cluster orders, 3 members, 1 shard if the cluster is new"."""
        count = len(self.cluster.members)
        members = f"{count} member{'s' if count > 1 else ''}"
        count = self.cluster.initial_shards
        shards = f"{count} shard{'s' if count > 1 else ''} if the cluster is new"
        return f"node {self.node.name} of cluster {self.cluster.id}, {members}, {shards}"

    def to_toml(self, origins: ConfigSources | None = None) -> str:
        """Return the configuration as TOML that `load` accepts. With `origins`, comments name the sources."""
        tables: dict[str, Tree] = {}
        for section, values in self.model_dump(mode="json").items():
            tables[section] = {name: value for name, value in values.items() if not isinstance(value, dict)}
            tables |= {
                f"{section}.{name}": value for name, value in values.items() if isinstance(value, dict)
            }
        lines: list[str] = []
        for table, items in tables.items():
            lines += ["", f"[{table}]"]
            for name, value in items.items():
                comment = f"  # {origins.origin(f'{table}.{name}')}" if origins else ""
                hidden = "# a secret: " if value == _MASKED_SECRET else ""
                lines.append(f"{hidden}{_toml_key(name)} = {_toml_value(value)}{comment}")
        return "\n".join(lines[1:]) + "\n"


def _check_container_preset(sources: ConfigSources) -> None:
    """Keep a configured cluster from inheriting `allow_insecure` from the image's default command."""
    if (origin := sources.origin("cluster.members")) != DEFAULT:
        problem = (
            f"cluster.members: cannot be set (from {origin}) with the preset container, which runs a single "
            "node and allows plaintext. Give the container the command `run`, without --preset"
        )
        raise ConfigError([problem])


def _check_security(config: Config) -> Iterator[tuple[str, str]]:
    security = config.security
    listen = config.node.listen
    insecure = (
        "security.allow_insecure = true, which lets anyone who can reach the port read, change and delete "
        "all data"
    )
    if not is_loopback(listen) and not security.allow_insecure:
        if not security.credentials:
            message = (
                f"{listen} is reachable from other hosts, but TLS is off. Set security.credentials to a "
                f"directory from `kvctl cert new`, or set {insecure}"
            )
            yield "node.listen", message
        elif security.tls_mode != "require":
            message = (
                f"{security.tls_mode!r} accepts plaintext connections on {listen}. Use 'require', or set "
                f"{insecure}"
            )
            yield "security.tls_mode", message
    if security.credentials and security.tls_mode != "require" and config.node.transport == "grpcio":
        message = (
            'grpcio cannot accept both TLS and plaintext on one port; set node.transport = "kvwire" until '
            "TLS is required"
        )
        yield "security.tls_mode", message


def _check_etcd(config: Config) -> Iterator[tuple[str, str]]:
    security = config.security
    is_guarded = security.allow_insecure or (security.credentials and security.tls_mode == "require")
    owners = {config.node.listen: "node.listen", config.metrics.listen: "metrics.listen"}
    for name, listen in config.etcd.listen.items():
        setting = f"etcd.listen.{name}"
        if owners.setdefault(listen, setting) != setting:
            yield setting, f"is the same address as {owners[listen]}; each keyspace needs its own port"
        if name in config.etcd.cert_file:
            yield from _check_port_access(config, name)
        elif not is_loopback(listen) and not is_guarded:
            message = (
                f"{listen} is reachable from other hosts, but TLS is not required. Set security.credentials, "
                "or set security.allow_insecure = true, which lets anyone who can reach the port read, "
                "change and delete the keyspace's data"
            )
            yield setting, message
    for field, needed in (
        ("advertise", "listen"),
        ("cert_file", "listen"),
        ("cert_file", "key_file"),
        ("key_file", "cert_file"),
        ("client_ca_file", "cert_file"),
        ("access", "cert_file"),
    ):
        for name in sorted(getattr(config.etcd, field).keys() - getattr(config.etcd, needed).keys()):
            yield f"etcd.{field}.{name}", f"has no effect without etcd.{needed}.{name}"


def _check_port_access(config: Config, name: str) -> Iterator[tuple[str, str]]:
    security = config.security
    access = config.etcd.access_to(name)
    has_client_ca = name in config.etcd.client_ca_file
    setting = f"etcd.access.{name}"
    if access == "any-certificate" and not has_client_ca:
        yield setting, f"is 'any-certificate', which needs etcd.client_ca_file.{name}"
    if access == "anyone":
        if has_client_ca:
            yield setting, f"is 'anyone', but etcd.client_ca_file.{name} is set; use 'any-certificate'"
        elif not is_loopback(config.etcd.listen[name]) and not security.allow_insecure:
            message = (
                "is 'anyone', which lets anyone who can reach the port read, change and delete the "
                "keyspace's data; to confirm that, set security.allow_insecure = true"
            )
            yield setting, message
    elif not is_loopback(config.node.listen) and not (
        security.credentials and security.tls_mode == "require"
    ):
        message = (
            f"would not protect the keyspace, because {config.node.listen} serves all keys to clients "
            "without credentials. Set security.credentials, and leave security.tls_mode at 'require'"
        )
        yield f"etcd.cert_file.{name}", message


def _check_members(config: Config) -> Iterator[tuple[str, str]]:
    node = config.node
    cluster = config.cluster
    members = cluster.addresses
    for name in sorted(cluster.members.keys() & cluster.seeds.keys()):
        yield f"cluster.seeds.{name}", "is also in cluster.members; list each node only once"
    if node.advertise.rpartition(":")[0] in WILDCARD_HOSTS:
        message = f"other hosts cannot reach {node.advertise}; set it to an address of this host"
        yield "node.advertise", message
    if node.name not in members:
        yield "cluster.members", f"must include this node, {node.name!r}, but lists only {', '.join(members)}"
    elif members[node.name] != node.advertise:
        table = cluster.setting_of(node.name)
        message = f"is {node.advertise!r}, but {table} lists {node.name!r} at {members[node.name]!r}"
        yield "node.advertise", message
    owners: dict[str, str] = {}
    for name, address in members.items():
        if owners.setdefault(address, name) != name:
            yield (
                f"{cluster.setting_of(name)}.{name}",
                f"has the same address as {owners[address]!r}: {address}",
            )


def _check_timings(config: Config) -> Iterator[tuple[str, str]]:
    detection = config.failure_detection
    heartbeats_ms = 3 * detection.heartbeat_interval_ms
    for name, section in (("failure_detection", detection), ("election", config.election)):
        if section.timeout_ms_min < heartbeats_ms:
            rule = f"at least three times failure_detection.heartbeat_interval_ms ({heartbeats_ms} ms)"
            yield f"{name}.timeout_ms_min", f"is {section.timeout_ms_min}, but must be {rule}"
        if section.timeout_ms_min >= section.timeout_ms_max:
            rule = f"below timeout_ms_max ({section.timeout_ms_max})"
            yield f"{name}.timeout_ms_min", f"is {section.timeout_ms_min}, but must be {rule}"
    if detection.phi_suspected >= detection.phi_failed:
        rule = f"below phi_failed ({detection.phi_failed})"
        yield "failure_detection.phi_suspected", f"is {detection.phi_suspected}, but must be {rule}"


def _check_sizes(config: Config) -> Iterator[tuple[str, str]]:
    if 0 < config.node.memory_bytes < SIZE_BYTES_MIN:
        rule = f"0 or at least {SIZE_BYTES_MIN // MIB} MiB"
        yield "node.memory_bytes", f"is {config.node.memory_bytes}, but must be {rule}"
    storage = config.storage
    layout = layout_of(storage, 0)
    if 0 < storage.quota_bytes < layout.directory_bytes_min:
        rule = f"0 or at least {explain_minimum(layout)}, or raise the quota"
        yield "storage.quota_bytes", f"is {storage.quota_bytes}, but must be {rule}"
    if 0 < storage.log_size_bytes < LOG_SIZE_BYTES_MIN:
        rule = f"0 or at least {LOG_SIZE_BYTES_MIN // KIB} KiB"
        yield "storage.log_size_bytes", f"is {storage.log_size_bytes}, but must be {rule}"
    if storage.store_size_bytes_max < 2 * storage.memtable_size_bytes:
        rule = f"at least 2 * memtable_size_bytes ({2 * storage.memtable_size_bytes}) to hold two flushes"
        yield "storage.store_size_bytes_max", f"is {storage.store_size_bytes_max}, but must be {rule}"


_MASKED_SECRET = str(SecretStr("secret"))
"""The text that pydantic prints in place of any secret."""


def _toml_key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _toml_value(name)


def _toml_value(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        escaped = value.replace("\\", "\\\\").replace('"', '\\"')
        return '"' + "".join(c if c.isprintable() else f"\\U{ord(c):08x}" for c in escaped) + '"'
    return repr(value)
