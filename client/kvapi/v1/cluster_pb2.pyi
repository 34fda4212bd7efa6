from kvapi.v1 import kv_pb2 as _kv_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from kvapi.v1 import observability_pb2 as _observability_pb2
from kvapi.v1 import two_phase_commit_pb2 as _two_phase_commit_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LeadershipCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEADERSHIP_CAUSE_UNSPECIFIED: _ClassVar[LeadershipCause]
    LEADERSHIP_CAUSE_START: _ClassVar[LeadershipCause]
    LEADERSHIP_CAUSE_NODE_FAILED: _ClassVar[LeadershipCause]
    LEADERSHIP_CAUSE_TIMEOUT: _ClassVar[LeadershipCause]
    LEADERSHIP_CAUSE_TRANSFER: _ClassVar[LeadershipCause]
    LEADERSHIP_CAUSE_SPLIT: _ClassVar[LeadershipCause]

class MemberPlan(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MEMBER_PLAN_UNSPECIFIED: _ClassVar[MemberPlan]
    MEMBER_PLAN_DRAIN: _ClassVar[MemberPlan]
    MEMBER_PLAN_REMOVE: _ClassVar[MemberPlan]
LEADERSHIP_CAUSE_UNSPECIFIED: LeadershipCause
LEADERSHIP_CAUSE_START: LeadershipCause
LEADERSHIP_CAUSE_NODE_FAILED: LeadershipCause
LEADERSHIP_CAUSE_TIMEOUT: LeadershipCause
LEADERSHIP_CAUSE_TRANSFER: LeadershipCause
LEADERSHIP_CAUSE_SPLIT: LeadershipCause
MEMBER_PLAN_UNSPECIFIED: MemberPlan
MEMBER_PLAN_DRAIN: MemberPlan
MEMBER_PLAN_REMOVE: MemberPlan

class LocateRequest(_message.Message):
    __slots__ = ("key", "key_text")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    key_text: str
    def __init__(self, key: _Optional[bytes] = ..., key_text: _Optional[str] = ...) -> None: ...

class LocateResponse(_message.Message):
    __slots__ = ("shard", "leader", "replicas", "epoch")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    shard: int
    leader: str
    replicas: _containers.RepeatedScalarFieldContainer[str]
    epoch: int
    def __init__(self, shard: _Optional[int] = ..., leader: _Optional[str] = ..., replicas: _Optional[_Iterable[str]] = ..., epoch: _Optional[int] = ...) -> None: ...

class TopologyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ShardPlacement(_message.Message):
    __slots__ = ("shard", "leader", "term", "replicas")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    leader: str
    term: int
    replicas: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, shard: _Optional[int] = ..., leader: _Optional[str] = ..., term: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ...) -> None: ...

class TopologyResponse(_message.Message):
    __slots__ = ("epoch", "cluster_id", "members", "shards", "key_hash", "hlc", "warnings", "copies", "hosts", "split_target", "earlier_shards", "generation")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    KEY_HASH_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    SPLIT_TARGET_FIELD_NUMBER: _ClassVar[int]
    EARLIER_SHARDS_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    cluster_id: str
    members: _containers.RepeatedCompositeFieldContainer[Member]
    shards: _containers.RepeatedCompositeFieldContainer[ShardPlacement]
    key_hash: str
    hlc: int
    warnings: _containers.RepeatedScalarFieldContainer[str]
    copies: int
    hosts: int
    split_target: int
    earlier_shards: _containers.RepeatedScalarFieldContainer[int]
    generation: int
    def __init__(self, epoch: _Optional[int] = ..., cluster_id: _Optional[str] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[ShardPlacement, _Mapping]]] = ..., key_hash: _Optional[str] = ..., hlc: _Optional[int] = ..., warnings: _Optional[_Iterable[str]] = ..., copies: _Optional[int] = ..., hosts: _Optional[int] = ..., split_target: _Optional[int] = ..., earlier_shards: _Optional[_Iterable[int]] = ..., generation: _Optional[int] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("name", "address", "state", "incarnation", "uid", "phi", "last_heard_ms", "advertised_address", "degraded", "recently_degraded", "cordoned")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    UID_FIELD_NUMBER: _ClassVar[int]
    PHI_FIELD_NUMBER: _ClassVar[int]
    LAST_HEARD_MS_FIELD_NUMBER: _ClassVar[int]
    ADVERTISED_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    DEGRADED_FIELD_NUMBER: _ClassVar[int]
    RECENTLY_DEGRADED_FIELD_NUMBER: _ClassVar[int]
    CORDONED_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    state: _message_pb2.NodeState
    incarnation: int
    uid: str
    phi: float
    last_heard_ms: int
    advertised_address: str
    degraded: str
    recently_degraded: bool
    cordoned: bool
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., state: _Optional[_Union[_message_pb2.NodeState, str]] = ..., incarnation: _Optional[int] = ..., uid: _Optional[str] = ..., phi: _Optional[float] = ..., last_heard_ms: _Optional[int] = ..., advertised_address: _Optional[str] = ..., degraded: _Optional[str] = ..., recently_degraded: bool = ..., cordoned: bool = ...) -> None: ...

class MembersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MembersResponse(_message.Message):
    __slots__ = ("members", "epoch")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[Member]
    epoch: int
    def __init__(self, members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., epoch: _Optional[int] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ShardStatus(_message.Message):
    __slots__ = ("shard", "role", "term", "leader", "last_index", "commit_index", "applied_index", "flushed_index", "first_index", "state_hash", "pending_eventual", "superseded", "keys", "lag", "archived_tombstones", "archived_tombstones_size_bytes", "tombstone_retention_ratio", "awaited_members", "quarantined")
    class LagEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    SHARD_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    FLUSHED_INDEX_FIELD_NUMBER: _ClassVar[int]
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    PENDING_EVENTUAL_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    ARCHIVED_TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    ARCHIVED_TOMBSTONES_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONE_RETENTION_RATIO_FIELD_NUMBER: _ClassVar[int]
    AWAITED_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    QUARANTINED_FIELD_NUMBER: _ClassVar[int]
    shard: int
    role: _kv_pb2.Role
    term: int
    leader: str
    last_index: int
    commit_index: int
    applied_index: int
    flushed_index: int
    first_index: int
    state_hash: int
    pending_eventual: int
    superseded: int
    keys: int
    lag: _containers.ScalarMap[str, int]
    archived_tombstones: int
    archived_tombstones_size_bytes: int
    tombstone_retention_ratio: float
    awaited_members: _containers.RepeatedScalarFieldContainer[str]
    quarantined: int
    def __init__(self, shard: _Optional[int] = ..., role: _Optional[_Union[_kv_pb2.Role, str]] = ..., term: _Optional[int] = ..., leader: _Optional[str] = ..., last_index: _Optional[int] = ..., commit_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., flushed_index: _Optional[int] = ..., first_index: _Optional[int] = ..., state_hash: _Optional[int] = ..., pending_eventual: _Optional[int] = ..., superseded: _Optional[int] = ..., keys: _Optional[int] = ..., lag: _Optional[_Mapping[str, int]] = ..., archived_tombstones: _Optional[int] = ..., archived_tombstones_size_bytes: _Optional[int] = ..., tombstone_retention_ratio: _Optional[float] = ..., awaited_members: _Optional[_Iterable[str]] = ..., quarantined: _Optional[int] = ...) -> None: ...

class EtcdPortStatus(_message.Message):
    __slots__ = ("address", "access", "requires_certificate")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    REQUIRES_CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    address: str
    access: str
    requires_certificate: bool
    def __init__(self, address: _Optional[str] = ..., access: _Optional[str] = ..., requires_certificate: bool = ...) -> None: ...

class GossipedPeer(_message.Message):
    __slots__ = ("suspected_by", "state")
    SUSPECTED_BY_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    suspected_by: str
    state: _message_pb2.NodeState
    def __init__(self, suspected_by: _Optional[str] = ..., state: _Optional[_Union[_message_pb2.NodeState, str]] = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("node", "unreachable_peers", "broken_links", "gossiped_peers", "etcd_ports", "accepts_anonymous", "version", "uptime_ms", "shards", "log_size_bytes", "store_size_bytes", "free_bytes", "memory_bytes", "out_of_space", "transport", "certificate_expires_s", "damaged_shards", "restoring", "split_restore", "certificate_warning", "certificate_critical", "store_used_bytes", "store_limit_bytes", "store_full", "store_full_reason", "compaction", "compiled", "snapshots", "handoff_eventual", "episodes", "last_backup_s", "last_cut_s")
    class UnreachablePeersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class GossipedPeersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: GossipedPeer
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[GossipedPeer, _Mapping]] = ...) -> None: ...
    class EtcdPortsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: EtcdPortStatus
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[EtcdPortStatus, _Mapping]] = ...) -> None: ...
    NODE_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_PEERS_FIELD_NUMBER: _ClassVar[int]
    BROKEN_LINKS_FIELD_NUMBER: _ClassVar[int]
    GOSSIPED_PEERS_FIELD_NUMBER: _ClassVar[int]
    ETCD_PORTS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_ANONYMOUS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    LOG_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORE_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_SPACE_FIELD_NUMBER: _ClassVar[int]
    TRANSPORT_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    RESTORING_FIELD_NUMBER: _ClassVar[int]
    SPLIT_RESTORE_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_WARNING_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_CRITICAL_FIELD_NUMBER: _ClassVar[int]
    STORE_USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORE_LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORE_FULL_FIELD_NUMBER: _ClassVar[int]
    STORE_FULL_REASON_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_FIELD_NUMBER: _ClassVar[int]
    COMPILED_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOTS_FIELD_NUMBER: _ClassVar[int]
    HANDOFF_EVENTUAL_FIELD_NUMBER: _ClassVar[int]
    EPISODES_FIELD_NUMBER: _ClassVar[int]
    LAST_BACKUP_S_FIELD_NUMBER: _ClassVar[int]
    LAST_CUT_S_FIELD_NUMBER: _ClassVar[int]
    node: Member
    unreachable_peers: _containers.ScalarMap[str, str]
    broken_links: _containers.RepeatedScalarFieldContainer[str]
    gossiped_peers: _containers.MessageMap[str, GossipedPeer]
    etcd_ports: _containers.MessageMap[str, EtcdPortStatus]
    accepts_anonymous: bool
    version: str
    uptime_ms: int
    shards: _containers.RepeatedCompositeFieldContainer[ShardStatus]
    log_size_bytes: int
    store_size_bytes: int
    free_bytes: int
    memory_bytes: int
    out_of_space: bool
    transport: str
    certificate_expires_s: int
    damaged_shards: _containers.RepeatedScalarFieldContainer[int]
    restoring: bool
    split_restore: str
    certificate_warning: str
    certificate_critical: bool
    store_used_bytes: int
    store_limit_bytes: int
    store_full: bool
    store_full_reason: str
    compaction: CompactionStatus
    compiled: bool
    snapshots: _containers.RepeatedCompositeFieldContainer[SnapshotStatus]
    handoff_eventual: int
    episodes: _containers.RepeatedCompositeFieldContainer[_observability_pb2.Episode]
    last_backup_s: int
    last_cut_s: int
    def __init__(self, node: _Optional[_Union[Member, _Mapping]] = ..., unreachable_peers: _Optional[_Mapping[str, str]] = ..., broken_links: _Optional[_Iterable[str]] = ..., gossiped_peers: _Optional[_Mapping[str, GossipedPeer]] = ..., etcd_ports: _Optional[_Mapping[str, EtcdPortStatus]] = ..., accepts_anonymous: bool = ..., version: _Optional[str] = ..., uptime_ms: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[ShardStatus, _Mapping]]] = ..., log_size_bytes: _Optional[int] = ..., store_size_bytes: _Optional[int] = ..., free_bytes: _Optional[int] = ..., memory_bytes: _Optional[int] = ..., out_of_space: bool = ..., transport: _Optional[str] = ..., certificate_expires_s: _Optional[int] = ..., damaged_shards: _Optional[_Iterable[int]] = ..., restoring: bool = ..., split_restore: _Optional[str] = ..., certificate_warning: _Optional[str] = ..., certificate_critical: bool = ..., store_used_bytes: _Optional[int] = ..., store_limit_bytes: _Optional[int] = ..., store_full: bool = ..., store_full_reason: _Optional[str] = ..., compaction: _Optional[_Union[CompactionStatus, _Mapping]] = ..., compiled: bool = ..., snapshots: _Optional[_Iterable[_Union[SnapshotStatus, _Mapping]]] = ..., handoff_eventual: _Optional[int] = ..., episodes: _Optional[_Iterable[_Union[_observability_pb2.Episode, _Mapping]]] = ..., last_backup_s: _Optional[int] = ..., last_cut_s: _Optional[int] = ...) -> None: ...

class SnapshotStatus(_message.Message):
    __slots__ = ("shard", "follower", "sent_rows", "total_rows", "sent_bytes", "elapsed_ms", "remaining_ms", "installing", "waiting", "queued")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FOLLOWER_FIELD_NUMBER: _ClassVar[int]
    SENT_ROWS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_ROWS_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_MS_FIELD_NUMBER: _ClassVar[int]
    INSTALLING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    QUEUED_FIELD_NUMBER: _ClassVar[int]
    shard: int
    follower: str
    sent_rows: int
    total_rows: int
    sent_bytes: int
    elapsed_ms: int
    remaining_ms: int
    installing: bool
    waiting: bool
    queued: bool
    def __init__(self, shard: _Optional[int] = ..., follower: _Optional[str] = ..., sent_rows: _Optional[int] = ..., total_rows: _Optional[int] = ..., sent_bytes: _Optional[int] = ..., elapsed_ms: _Optional[int] = ..., remaining_ms: _Optional[int] = ..., installing: bool = ..., waiting: bool = ..., queued: bool = ...) -> None: ...

class CompactRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CompactResponse(_message.Message):
    __slots__ = ("incarnation",)
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    def __init__(self, incarnation: _Optional[int] = ...) -> None: ...

class CompactionStatus(_message.Message):
    __slots__ = ("running", "copied_bytes", "total_bytes", "before_bytes", "error")
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    BEFORE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    running: bool
    copied_bytes: int
    total_bytes: int
    before_bytes: int
    error: str
    def __init__(self, running: bool = ..., copied_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., before_bytes: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class TransferLeadershipRequest(_message.Message):
    __slots__ = ("shard", "to")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    shard: int
    to: str
    def __init__(self, shard: _Optional[int] = ..., to: _Optional[str] = ...) -> None: ...

class TransferLeadershipResponse(_message.Message):
    __slots__ = ("leader", "term")
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    leader: str
    term: int
    def __init__(self, leader: _Optional[str] = ..., term: _Optional[int] = ...) -> None: ...

class SupersededRequest(_message.Message):
    __slots__ = ("shard", "limit")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    limit: int
    def __init__(self, shard: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class SupersededWrite(_message.Message):
    __slots__ = ("operation_id", "key", "revision", "reason", "superseded_by", "shard", "hlc")
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_BY_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    operation_id: str
    key: bytes
    revision: int
    reason: _kv_pb2.SupersededReason
    superseded_by: int
    shard: int
    hlc: int
    def __init__(self, operation_id: _Optional[str] = ..., key: _Optional[bytes] = ..., revision: _Optional[int] = ..., reason: _Optional[_Union[_kv_pb2.SupersededReason, str]] = ..., superseded_by: _Optional[int] = ..., shard: _Optional[int] = ..., hlc: _Optional[int] = ...) -> None: ...

class SupersededResponse(_message.Message):
    __slots__ = ("total", "writes")
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    total: int
    writes: _containers.RepeatedCompositeFieldContainer[SupersededWrite]
    def __init__(self, total: _Optional[int] = ..., writes: _Optional[_Iterable[_Union[SupersededWrite, _Mapping]]] = ...) -> None: ...

class EventsRequest(_message.Message):
    __slots__ = ("node", "limit")
    NODE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    node: str
    limit: int
    def __init__(self, node: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class NodeEvent(_message.Message):
    __slots__ = ("node", "to", "at_ms", "why", "incarnation", "silent_ms", "last_alive_ms", "removed")
    NODE_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_ALIVE_MS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    node: str
    to: _message_pb2.NodeState
    at_ms: int
    why: str
    incarnation: int
    silent_ms: int
    last_alive_ms: int
    removed: bool
    def __init__(self, node: _Optional[str] = ..., to: _Optional[_Union[_message_pb2.NodeState, str]] = ..., at_ms: _Optional[int] = ..., why: _Optional[str] = ..., incarnation: _Optional[int] = ..., silent_ms: _Optional[int] = ..., last_alive_ms: _Optional[int] = ..., removed: bool = ..., **kwargs) -> None: ...

class EventsResponse(_message.Message):
    __slots__ = ("events",)
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[NodeEvent]
    def __init__(self, events: _Optional[_Iterable[_Union[NodeEvent, _Mapping]]] = ...) -> None: ...

class TransactionsRequest(_message.Message):
    __slots__ = ("shard", "transaction_id", "ended", "limit")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_ID_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    transaction_id: str
    ended: bool
    limit: int
    def __init__(self, shard: _Optional[int] = ..., transaction_id: _Optional[str] = ..., ended: bool = ..., limit: _Optional[int] = ...) -> None: ...

class TransactionInfo(_message.Message):
    __slots__ = ("transaction_id", "shard", "state", "anchor", "participants", "age_ms", "index", "write_keys", "read_keys", "read_prefixes", "waiting_eventual", "unresolved", "leader")
    TRANSACTION_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ANCHOR_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    WRITE_KEYS_FIELD_NUMBER: _ClassVar[int]
    READ_KEYS_FIELD_NUMBER: _ClassVar[int]
    READ_PREFIXES_FIELD_NUMBER: _ClassVar[int]
    WAITING_EVENTUAL_FIELD_NUMBER: _ClassVar[int]
    UNRESOLVED_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    transaction_id: str
    shard: int
    state: _two_phase_commit_pb2.TransactionState
    anchor: int
    participants: _containers.RepeatedScalarFieldContainer[int]
    age_ms: int
    index: int
    write_keys: _containers.RepeatedScalarFieldContainer[bytes]
    read_keys: _containers.RepeatedScalarFieldContainer[bytes]
    read_prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    waiting_eventual: int
    unresolved: _containers.RepeatedScalarFieldContainer[int]
    leader: bool
    def __init__(self, transaction_id: _Optional[str] = ..., shard: _Optional[int] = ..., state: _Optional[_Union[_two_phase_commit_pb2.TransactionState, str]] = ..., anchor: _Optional[int] = ..., participants: _Optional[_Iterable[int]] = ..., age_ms: _Optional[int] = ..., index: _Optional[int] = ..., write_keys: _Optional[_Iterable[bytes]] = ..., read_keys: _Optional[_Iterable[bytes]] = ..., read_prefixes: _Optional[_Iterable[bytes]] = ..., waiting_eventual: _Optional[int] = ..., unresolved: _Optional[_Iterable[int]] = ..., leader: bool = ...) -> None: ...

class TransactionsResponse(_message.Message):
    __slots__ = ("transactions", "hot_keys")
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    HOT_KEYS_FIELD_NUMBER: _ClassVar[int]
    transactions: _containers.RepeatedCompositeFieldContainer[TransactionInfo]
    hot_keys: _containers.RepeatedCompositeFieldContainer[HotKey]
    def __init__(self, transactions: _Optional[_Iterable[_Union[TransactionInfo, _Mapping]]] = ..., hot_keys: _Optional[_Iterable[_Union[HotKey, _Mapping]]] = ...) -> None: ...

class HotKey(_message.Message):
    __slots__ = ("shard", "key", "in_line", "for_locks", "turn_ms")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    IN_LINE_FIELD_NUMBER: _ClassVar[int]
    FOR_LOCKS_FIELD_NUMBER: _ClassVar[int]
    TURN_MS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    key: bytes
    in_line: int
    for_locks: int
    turn_ms: int
    def __init__(self, shard: _Optional[int] = ..., key: _Optional[bytes] = ..., in_line: _Optional[int] = ..., for_locks: _Optional[int] = ..., turn_ms: _Optional[int] = ...) -> None: ...

class ResolveTransactionRequest(_message.Message):
    __slots__ = ("transaction_id",)
    TRANSACTION_ID_FIELD_NUMBER: _ClassVar[int]
    transaction_id: str
    def __init__(self, transaction_id: _Optional[str] = ...) -> None: ...

class ResolveTransactionResponse(_message.Message):
    __slots__ = ("state",)
    STATE_FIELD_NUMBER: _ClassVar[int]
    state: _two_phase_commit_pb2.TransactionState
    def __init__(self, state: _Optional[_Union[_two_phase_commit_pb2.TransactionState, str]] = ...) -> None: ...

class LeadershipEvent(_message.Message):
    __slots__ = ("shard", "term", "leader", "previous", "at_ms", "leaderless_ms", "cause")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    LEADERLESS_MS_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    leader: str
    previous: str
    at_ms: int
    leaderless_ms: int
    cause: LeadershipCause
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., leader: _Optional[str] = ..., previous: _Optional[str] = ..., at_ms: _Optional[int] = ..., leaderless_ms: _Optional[int] = ..., cause: _Optional[_Union[LeadershipCause, str]] = ...) -> None: ...

class AvailabilityRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AvailabilityResponse(_message.Message):
    __slots__ = ("node", "at_ms", "started_ms", "events", "leaderships", "outcomes", "without_leader")
    NODE_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    LEADERSHIPS_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_LEADER_FIELD_NUMBER: _ClassVar[int]
    node: str
    at_ms: int
    started_ms: int
    events: _containers.RepeatedCompositeFieldContainer[NodeEvent]
    leaderships: _containers.RepeatedCompositeFieldContainer[LeadershipEvent]
    outcomes: _containers.RepeatedCompositeFieldContainer[_observability_pb2.OutcomeCount]
    without_leader: _containers.RepeatedCompositeFieldContainer[_observability_pb2.ShardWithoutLeader]
    def __init__(self, node: _Optional[str] = ..., at_ms: _Optional[int] = ..., started_ms: _Optional[int] = ..., events: _Optional[_Iterable[_Union[NodeEvent, _Mapping]]] = ..., leaderships: _Optional[_Iterable[_Union[LeadershipEvent, _Mapping]]] = ..., outcomes: _Optional[_Iterable[_Union[_observability_pb2.OutcomeCount, _Mapping]]] = ..., without_leader: _Optional[_Iterable[_Union[_observability_pb2.ShardWithoutLeader, _Mapping]]] = ...) -> None: ...

class AddNode(_message.Message):
    __slots__ = ("name", "address")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class ReplaceNode(_message.Message):
    __slots__ = ("name", "by")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    name: str
    by: str
    def __init__(self, name: _Optional[str] = ..., by: _Optional[str] = ...) -> None: ...

class DrainNode(_message.Message):
    __slots__ = ("name", "copies")
    NAME_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    name: str
    copies: int
    def __init__(self, name: _Optional[str] = ..., copies: _Optional[int] = ...) -> None: ...

class RemoveNode(_message.Message):
    __slots__ = ("name", "copies", "lost")
    NAME_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    name: str
    copies: int
    lost: bool
    def __init__(self, name: _Optional[str] = ..., copies: _Optional[int] = ..., lost: bool = ...) -> None: ...

class CordonNode(_message.Message):
    __slots__ = ("name", "cordoned")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CORDONED_FIELD_NUMBER: _ClassVar[int]
    name: str
    cordoned: bool
    def __init__(self, name: _Optional[str] = ..., cordoned: bool = ...) -> None: ...

class FinishUpgrade(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ChangeMembersRequest(_message.Message):
    __slots__ = ("add", "replace", "drain", "remove", "copies", "finish_upgrade", "cordon", "leader_zone", "shards", "cancel_split")
    ADD_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    DRAIN_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    FINISH_UPGRADE_FIELD_NUMBER: _ClassVar[int]
    CORDON_FIELD_NUMBER: _ClassVar[int]
    LEADER_ZONE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    CANCEL_SPLIT_FIELD_NUMBER: _ClassVar[int]
    add: AddNode
    replace: ReplaceNode
    drain: DrainNode
    remove: RemoveNode
    copies: int
    finish_upgrade: FinishUpgrade
    cordon: CordonNode
    leader_zone: str
    shards: int
    cancel_split: bool
    def __init__(self, add: _Optional[_Union[AddNode, _Mapping]] = ..., replace: _Optional[_Union[ReplaceNode, _Mapping]] = ..., drain: _Optional[_Union[DrainNode, _Mapping]] = ..., remove: _Optional[_Union[RemoveNode, _Mapping]] = ..., copies: _Optional[int] = ..., finish_upgrade: _Optional[_Union[FinishUpgrade, _Mapping]] = ..., cordon: _Optional[_Union[CordonNode, _Mapping]] = ..., leader_zone: _Optional[str] = ..., shards: _Optional[int] = ..., cancel_split: bool = ...) -> None: ...

class ChangeMembersResponse(_message.Message):
    __slots__ = ("epoch", "decided", "warnings")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    DECIDED_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    decided: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, epoch: _Optional[int] = ..., decided: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class NodesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class NodeShards(_message.Message):
    __slots__ = ("member", "zone", "plan", "shards", "leads", "arriving", "leaving", "waits_for")
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    LEADS_FIELD_NUMBER: _ClassVar[int]
    ARRIVING_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    member: Member
    zone: str
    plan: MemberPlan
    shards: _containers.RepeatedScalarFieldContainer[int]
    leads: _containers.RepeatedScalarFieldContainer[int]
    arriving: _containers.RepeatedScalarFieldContainer[int]
    leaving: _containers.RepeatedScalarFieldContainer[int]
    waits_for: str
    def __init__(self, member: _Optional[_Union[Member, _Mapping]] = ..., zone: _Optional[str] = ..., plan: _Optional[_Union[MemberPlan, str]] = ..., shards: _Optional[_Iterable[int]] = ..., leads: _Optional[_Iterable[int]] = ..., arriving: _Optional[_Iterable[int]] = ..., leaving: _Optional[_Iterable[int]] = ..., waits_for: _Optional[str] = ...) -> None: ...

class NodesResponse(_message.Message):
    __slots__ = ("epoch", "nodes", "copies", "moving", "waits_for", "level", "level_max", "leader_zone", "warnings", "split_target")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    MOVING_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    LEVEL_MAX_FIELD_NUMBER: _ClassVar[int]
    LEADER_ZONE_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    SPLIT_TARGET_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    nodes: _containers.RepeatedCompositeFieldContainer[NodeShards]
    copies: int
    moving: int
    waits_for: str
    level: int
    level_max: int
    leader_zone: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    split_target: int
    def __init__(self, epoch: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[NodeShards, _Mapping]]] = ..., copies: _Optional[int] = ..., moving: _Optional[int] = ..., waits_for: _Optional[str] = ..., level: _Optional[int] = ..., level_max: _Optional[int] = ..., leader_zone: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ..., split_target: _Optional[int] = ...) -> None: ...

class SplitStatusRequest(_message.Message):
    __slots__ = ("shards",)
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    shards: int
    def __init__(self, shards: _Optional[int] = ...) -> None: ...

class SplitProgress(_message.Message):
    __slots__ = ("node", "keys", "copied_keys", "needed_bytes", "free_bytes", "waits_for", "error")
    NODE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    COPIED_KEYS_FIELD_NUMBER: _ClassVar[int]
    NEEDED_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    node: str
    keys: int
    copied_keys: int
    needed_bytes: int
    free_bytes: int
    waits_for: str
    error: str
    def __init__(self, node: _Optional[str] = ..., keys: _Optional[int] = ..., copied_keys: _Optional[int] = ..., needed_bytes: _Optional[int] = ..., free_bytes: _Optional[int] = ..., waits_for: _Optional[str] = ..., error: _Optional[str] = ...) -> None: ...

class SplitStatusResponse(_message.Message):
    __slots__ = ("shards", "target", "nodes", "error", "epoch")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    shards: int
    target: int
    nodes: _containers.RepeatedCompositeFieldContainer[SplitProgress]
    error: str
    epoch: int
    def __init__(self, shards: _Optional[int] = ..., target: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[SplitProgress, _Mapping]]] = ..., error: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class QuarantinedRequest(_message.Message):
    __slots__ = ("shard", "after", "limit")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    after: int
    limit: int
    def __init__(self, shard: _Optional[int] = ..., after: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class QuarantinedWrite(_message.Message):
    __slots__ = ("number", "key", "value", "deletion", "hlc", "ttl_left_ms")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    DELETION_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    TTL_LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    number: int
    key: bytes
    value: bytes
    deletion: bool
    hlc: int
    ttl_left_ms: int
    def __init__(self, number: _Optional[int] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., deletion: bool = ..., hlc: _Optional[int] = ..., ttl_left_ms: _Optional[int] = ...) -> None: ...

class QuarantinedResponse(_message.Message):
    __slots__ = ("writes", "count", "last_number")
    WRITES_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LAST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    writes: _containers.RepeatedCompositeFieldContainer[QuarantinedWrite]
    count: int
    last_number: int
    def __init__(self, writes: _Optional[_Iterable[_Union[QuarantinedWrite, _Mapping]]] = ..., count: _Optional[int] = ..., last_number: _Optional[int] = ...) -> None: ...

class DiscardQuarantinedRequest(_message.Message):
    __slots__ = ("shard", "up_to")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    UP_TO_FIELD_NUMBER: _ClassVar[int]
    shard: int
    up_to: int
    def __init__(self, shard: _Optional[int] = ..., up_to: _Optional[int] = ...) -> None: ...

class DiscardQuarantinedResponse(_message.Message):
    __slots__ = ("remaining",)
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    remaining: int
    def __init__(self, remaining: _Optional[int] = ...) -> None: ...
