from kvapi.v1 import keyspaces_pb2 as _keyspaces_pb2
from kvapi.v1 import kv_pb2 as _kv_pb2
from kvapi.v1 import members_pb2 as _members_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from kvapi.v1 import two_phase_commit_pb2 as _two_phase_commit_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class EntryKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ENTRY_KIND_UNSPECIFIED: _ClassVar[EntryKind]
    ENTRY_KIND_COMMAND: _ClassVar[EntryKind]
    ENTRY_KIND_CONFIGURATION: _ClassVar[EntryKind]
ENTRY_KIND_UNSPECIFIED: EntryKind
ENTRY_KIND_COMMAND: EntryKind
ENTRY_KIND_CONFIGURATION: EntryKind

class LogEntry(_message.Message):
    __slots__ = ("term", "kind", "data")
    TERM_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    term: int
    kind: EntryKind
    data: bytes
    def __init__(self, term: _Optional[int] = ..., kind: _Optional[_Union[EntryKind, str]] = ..., data: _Optional[bytes] = ...) -> None: ...

class ShardAppend(_message.Message):
    __slots__ = ("shard", "term", "previous_index", "previous_term", "commit", "entries")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_INDEX_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    previous_index: int
    previous_term: int
    commit: int
    entries: _containers.RepeatedCompositeFieldContainer[LogEntry]
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., previous_index: _Optional[int] = ..., previous_term: _Optional[int] = ..., commit: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[LogEntry, _Mapping]]] = ...) -> None: ...

class AppendRequest(_message.Message):
    __slots__ = ("message", "appends")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    APPENDS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    appends: _containers.RepeatedCompositeFieldContainer[ShardAppend]
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., appends: _Optional[_Iterable[_Union[ShardAppend, _Mapping]]] = ...) -> None: ...

class ShardAppendResult(_message.Message):
    __slots__ = ("shard", "term", "success", "index", "hint_index", "hint_term", "applied", "eventual_floor", "out_of_space", "unplaced_life", "watched", "wants_snapshot", "room_bytes")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_TERM_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    EVENTUAL_FLOOR_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_SPACE_FIELD_NUMBER: _ClassVar[int]
    UNPLACED_LIFE_FIELD_NUMBER: _ClassVar[int]
    WATCHED_FIELD_NUMBER: _ClassVar[int]
    WANTS_SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    success: bool
    index: int
    hint_index: int
    hint_term: int
    applied: int
    eventual_floor: int
    out_of_space: bool
    unplaced_life: int
    watched: bool
    wants_snapshot: bool
    room_bytes: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., success: bool = ..., index: _Optional[int] = ..., hint_index: _Optional[int] = ..., hint_term: _Optional[int] = ..., applied: _Optional[int] = ..., eventual_floor: _Optional[int] = ..., out_of_space: bool = ..., unplaced_life: _Optional[int] = ..., watched: bool = ..., wants_snapshot: bool = ..., room_bytes: _Optional[int] = ...) -> None: ...

class AppendTiming(_message.Message):
    __slots__ = ("total_us", "wal_queue_us", "wal_write_us", "fsync_us", "was_throttled")
    TOTAL_US_FIELD_NUMBER: _ClassVar[int]
    WAL_QUEUE_US_FIELD_NUMBER: _ClassVar[int]
    WAL_WRITE_US_FIELD_NUMBER: _ClassVar[int]
    FSYNC_US_FIELD_NUMBER: _ClassVar[int]
    WAS_THROTTLED_FIELD_NUMBER: _ClassVar[int]
    total_us: int
    wal_queue_us: int
    wal_write_us: int
    fsync_us: int
    was_throttled: bool
    def __init__(self, total_us: _Optional[int] = ..., wal_queue_us: _Optional[int] = ..., wal_write_us: _Optional[int] = ..., fsync_us: _Optional[int] = ..., was_throttled: bool = ...) -> None: ...

class AppendResponse(_message.Message):
    __slots__ = ("message", "results", "timing")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    TIMING_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    results: _containers.RepeatedCompositeFieldContainer[ShardAppendResult]
    timing: AppendTiming
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., results: _Optional[_Iterable[_Union[ShardAppendResult, _Mapping]]] = ..., timing: _Optional[_Union[AppendTiming, _Mapping]] = ...) -> None: ...

class InstallSnapshotRequest(_message.Message):
    __slots__ = ("message", "shard", "term", "last_index", "last_term", "offset", "data", "crc32c", "done", "others_index", "events")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    CRC32C_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    OTHERS_INDEX_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    shard: int
    term: int
    last_index: int
    last_term: int
    offset: int
    data: bytes
    crc32c: int
    done: bool
    others_index: int
    events: bytes
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., shard: _Optional[int] = ..., term: _Optional[int] = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ..., offset: _Optional[int] = ..., data: _Optional[bytes] = ..., crc32c: _Optional[int] = ..., done: bool = ..., others_index: _Optional[int] = ..., events: _Optional[bytes] = ...) -> None: ...

class InstallSnapshotResponse(_message.Message):
    __slots__ = ("message", "success")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    success: bool
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., success: bool = ...) -> None: ...

class ReadIndexRequest(_message.Message):
    __slots__ = ("message", "shard", "term")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    shard: int
    term: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., shard: _Optional[int] = ..., term: _Optional[int] = ...) -> None: ...

class ReadIndexResponse(_message.Message):
    __slots__ = ("message", "index")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    index: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., index: _Optional[int] = ...) -> None: ...

class PutCommand(_message.Message):
    __slots__ = ("key", "value", "if_revision", "lease", "ttl_ms", "sequential", "keep_ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SEQUENTIAL_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    if_revision: int
    lease: int
    ttl_ms: int
    sequential: bool
    keep_ttl: bool
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., if_revision: _Optional[int] = ..., lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., sequential: bool = ..., keep_ttl: bool = ...) -> None: ...

class BatchCommand(_message.Message):
    __slots__ = ("writes",)
    WRITES_FIELD_NUMBER: _ClassVar[int]
    writes: _containers.RepeatedCompositeFieldContainer[BatchedWrite]
    def __init__(self, writes: _Optional[_Iterable[_Union[BatchedWrite, _Mapping]]] = ...) -> None: ...

class BatchedWrite(_message.Message):
    __slots__ = ("key", "value", "ttl_ms", "request", "after")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    ttl_ms: int
    request: _kv_pb2.RequestId
    after: _containers.RepeatedCompositeFieldContainer[_kv_pb2.OriginPosition]
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., request: _Optional[_Union[_kv_pb2.RequestId, _Mapping]] = ..., after: _Optional[_Iterable[_Union[_kv_pb2.OriginPosition, _Mapping]]] = ...) -> None: ...

class DeleteCommand(_message.Message):
    __slots__ = ("key", "if_revision")
    KEY_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    if_revision: int
    def __init__(self, key: _Optional[bytes] = ..., if_revision: _Optional[int] = ...) -> None: ...

class DeletePrefixCommand(_message.Message):
    __slots__ = ("prefix", "start", "limit", "overtakes")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    OVERTAKES_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    start: bytes
    limit: int
    overtakes: bool
    def __init__(self, prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., limit: _Optional[int] = ..., overtakes: bool = ...) -> None: ...

class EventualWrite(_message.Message):
    __slots__ = ("node", "incarnation", "sequence", "hlc", "base", "key", "value", "deletion", "traceparent", "increment", "ttl_ms", "keep_ttl", "committed", "received", "received_term", "after", "skipped", "replaced_by", "is_pinned", "waited_ms", "place", "kept_ttl_ms", "seen_ttl")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    DELETION_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_TERM_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    REPLACED_BY_FIELD_NUMBER: _ClassVar[int]
    IS_PINNED_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    KEPT_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SEEN_TTL_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    sequence: int
    hlc: int
    base: int
    key: bytes
    value: bytes
    deletion: bool
    traceparent: str
    increment: int
    ttl_ms: int
    keep_ttl: bool
    committed: int
    received: int
    received_term: int
    after: _containers.RepeatedCompositeFieldContainer[_kv_pb2.OriginPosition]
    skipped: int
    replaced_by: int
    is_pinned: bool
    waited_ms: int
    place: int
    kept_ttl_ms: int
    seen_ttl: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., sequence: _Optional[int] = ..., hlc: _Optional[int] = ..., base: _Optional[int] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., deletion: bool = ..., traceparent: _Optional[str] = ..., increment: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., keep_ttl: bool = ..., committed: _Optional[int] = ..., received: _Optional[int] = ..., received_term: _Optional[int] = ..., after: _Optional[_Iterable[_Union[_kv_pb2.OriginPosition, _Mapping]]] = ..., skipped: _Optional[int] = ..., replaced_by: _Optional[int] = ..., is_pinned: bool = ..., waited_ms: _Optional[int] = ..., place: _Optional[int] = ..., kept_ttl_ms: _Optional[int] = ..., seen_ttl: _Optional[int] = ...) -> None: ...

class WriteOrder(_message.Message):
    __slots__ = ("sequence", "place", "seen", "overtaken", "overtaken_at", "replaced", "ttl_id", "gaps", "replaced_at", "merged_at", "expired_ms", "expired_value")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    OVERTAKEN_FIELD_NUMBER: _ClassVar[int]
    OVERTAKEN_AT_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    TTL_ID_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    REPLACED_AT_FIELD_NUMBER: _ClassVar[int]
    MERGED_AT_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_VALUE_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    place: int
    seen: int
    overtaken: _containers.RepeatedCompositeFieldContainer[_kv_pb2.OriginPosition]
    overtaken_at: int
    replaced: _containers.RepeatedCompositeFieldContainer[_kv_pb2.OriginPosition]
    ttl_id: int
    gaps: _containers.RepeatedCompositeFieldContainer[WriteGap]
    replaced_at: int
    merged_at: int
    expired_ms: int
    expired_value: bytes
    def __init__(self, sequence: _Optional[int] = ..., place: _Optional[int] = ..., seen: _Optional[int] = ..., overtaken: _Optional[_Iterable[_Union[_kv_pb2.OriginPosition, _Mapping]]] = ..., overtaken_at: _Optional[int] = ..., replaced: _Optional[_Iterable[_Union[_kv_pb2.OriginPosition, _Mapping]]] = ..., ttl_id: _Optional[int] = ..., gaps: _Optional[_Iterable[_Union[WriteGap, _Mapping]]] = ..., replaced_at: _Optional[int] = ..., merged_at: _Optional[int] = ..., expired_ms: _Optional[int] = ..., expired_value: _Optional[bytes] = ...) -> None: ...

class WriteGap(_message.Message):
    __slots__ = ("awaited", "place", "before", "before_place", "before_hlc", "added", "expires", "replaces_ttl", "used_ms", "restarted")
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    BEFORE_PLACE_FIELD_NUMBER: _ClassVar[int]
    BEFORE_HLC_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    REPLACES_TTL_FIELD_NUMBER: _ClassVar[int]
    USED_MS_FIELD_NUMBER: _ClassVar[int]
    RESTARTED_FIELD_NUMBER: _ClassVar[int]
    awaited: _kv_pb2.OriginPosition
    place: int
    before: _kv_pb2.OriginPosition
    before_place: int
    before_hlc: int
    added: int
    expires: int
    replaces_ttl: bool
    used_ms: int
    restarted: int
    def __init__(self, awaited: _Optional[_Union[_kv_pb2.OriginPosition, _Mapping]] = ..., place: _Optional[int] = ..., before: _Optional[_Union[_kv_pb2.OriginPosition, _Mapping]] = ..., before_place: _Optional[int] = ..., before_hlc: _Optional[int] = ..., added: _Optional[int] = ..., expires: _Optional[int] = ..., replaces_ttl: bool = ..., used_ms: _Optional[int] = ..., restarted: _Optional[int] = ...) -> None: ...

class SequenceCommand(_message.Message):
    __slots__ = ("writes",)
    WRITES_FIELD_NUMBER: _ClassVar[int]
    writes: _containers.RepeatedCompositeFieldContainer[EventualWrite]
    def __init__(self, writes: _Optional[_Iterable[_Union[EventualWrite, _Mapping]]] = ...) -> None: ...

class CollectCommand(_message.Message):
    __slots__ = ("horizon", "responses", "forget", "limit", "committed", "discard_quarantined", "sessions_bytes_max", "outcomes_bytes_max", "forced")
    HORIZON_FIELD_NUMBER: _ClassVar[int]
    RESPONSES_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    DISCARD_QUARANTINED_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    FORCED_FIELD_NUMBER: _ClassVar[int]
    horizon: int
    responses: bool
    forget: int
    limit: int
    committed: int
    discard_quarantined: int
    sessions_bytes_max: int
    outcomes_bytes_max: int
    forced: int
    def __init__(self, horizon: _Optional[int] = ..., responses: bool = ..., forget: _Optional[int] = ..., limit: _Optional[int] = ..., committed: _Optional[int] = ..., discard_quarantined: _Optional[int] = ..., sessions_bytes_max: _Optional[int] = ..., outcomes_bytes_max: _Optional[int] = ..., forced: _Optional[int] = ...) -> None: ...

class RetireCommand(_message.Message):
    __slots__ = ("node", "incarnation")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ...) -> None: ...

class GrantCommand(_message.Message):
    __slots__ = ("ttl_ms", "shard", "owner")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    shard: int
    owner: int
    def __init__(self, ttl_ms: _Optional[int] = ..., shard: _Optional[int] = ..., owner: _Optional[int] = ...) -> None: ...

class RevokeCommand(_message.Message):
    __slots__ = ("lease", "allowed_prefixes")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    ALLOWED_PREFIXES_FIELD_NUMBER: _ClassVar[int]
    lease: int
    allowed_prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, lease: _Optional[int] = ..., allowed_prefixes: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ExpireCommand(_message.Message):
    __slots__ = ("renew", "resume_at")
    RENEW_FIELD_NUMBER: _ClassVar[int]
    RESUME_AT_FIELD_NUMBER: _ClassVar[int]
    renew: _containers.RepeatedScalarFieldContainer[int]
    resume_at: bytes
    def __init__(self, renew: _Optional[_Iterable[int]] = ..., resume_at: _Optional[bytes] = ...) -> None: ...

class TermStartCommand(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TransactCommand(_message.Message):
    __slots__ = ("part", "shard", "clock_drift_ppm_max")
    PART_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CLOCK_DRIFT_PPM_MAX_FIELD_NUMBER: _ClassVar[int]
    part: _two_phase_commit_pb2.TransactionPart
    shard: int
    clock_drift_ppm_max: int
    def __init__(self, part: _Optional[_Union[_two_phase_commit_pb2.TransactionPart, _Mapping]] = ..., shard: _Optional[int] = ..., clock_drift_ppm_max: _Optional[int] = ...) -> None: ...

class PrepareCommand(_message.Message):
    __slots__ = ("transaction", "anchor", "participants", "part", "request", "layout")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    ANCHOR_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    transaction: _two_phase_commit_pb2.TransactionId
    anchor: int
    participants: _containers.RepeatedScalarFieldContainer[int]
    part: _two_phase_commit_pb2.TransactionPart
    request: _kv_pb2.RequestId
    layout: _two_phase_commit_pb2.ResponseLayout
    def __init__(self, transaction: _Optional[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]] = ..., anchor: _Optional[int] = ..., participants: _Optional[_Iterable[int]] = ..., part: _Optional[_Union[_two_phase_commit_pb2.TransactionPart, _Mapping]] = ..., request: _Optional[_Union[_kv_pb2.RequestId, _Mapping]] = ..., layout: _Optional[_Union[_two_phase_commit_pb2.ResponseLayout, _Mapping]] = ...) -> None: ...

class DecideCommand(_message.Message):
    __slots__ = ("transaction", "commit", "succeeded", "response", "forget", "committed_at")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    transaction: _two_phase_commit_pb2.TransactionId
    commit: bool
    succeeded: bool
    response: bytes
    forget: _containers.RepeatedCompositeFieldContainer[_two_phase_commit_pb2.TransactionId]
    committed_at: int
    def __init__(self, transaction: _Optional[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]] = ..., commit: bool = ..., succeeded: bool = ..., response: _Optional[bytes] = ..., forget: _Optional[_Iterable[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]]] = ..., committed_at: _Optional[int] = ...) -> None: ...

class ResolveCommand(_message.Message):
    __slots__ = ("transaction", "commit", "succeeded", "committed_at", "unless_voted", "early")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    UNLESS_VOTED_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    transaction: _two_phase_commit_pb2.TransactionId
    commit: bool
    succeeded: bool
    committed_at: int
    unless_voted: bool
    early: _two_phase_commit_pb2.EarlyCommit
    def __init__(self, transaction: _Optional[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]] = ..., commit: bool = ..., succeeded: bool = ..., committed_at: _Optional[int] = ..., unless_voted: bool = ..., early: _Optional[_Union[_two_phase_commit_pb2.EarlyCommit, _Mapping]] = ...) -> None: ...

class ForgetCommand(_message.Message):
    __slots__ = ("transactions",)
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    transactions: _containers.RepeatedCompositeFieldContainer[_two_phase_commit_pb2.TransactionId]
    def __init__(self, transactions: _Optional[_Iterable[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]]] = ...) -> None: ...

class ConfigureCommand(_message.Message):
    __slots__ = ("voters", "outgoing", "learners")
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    OUTGOING_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[str]
    outgoing: _containers.RepeatedScalarFieldContainer[str]
    learners: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, voters: _Optional[_Iterable[str]] = ..., outgoing: _Optional[_Iterable[str]] = ..., learners: _Optional[_Iterable[str]] = ...) -> None: ...

class Command(_message.Message):
    __slots__ = ("hlc", "term_start", "put", "delete", "sequence", "collect", "transact", "prepare", "decide", "resolve", "forget", "configure", "cluster", "retire", "grant", "revoke", "expire", "delete_prefix", "keyspace", "keyspace_collect", "keyspace_step", "batch", "request", "traceparent", "age_ms", "begins_history", "space_allowance", "after")
    HLC_FIELD_NUMBER: _ClassVar[int]
    TERM_START_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    COLLECT_FIELD_NUMBER: _ClassVar[int]
    TRANSACT_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    DECIDE_FIELD_NUMBER: _ClassVar[int]
    RESOLVE_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    CONFIGURE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    RETIRE_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_FIELD_NUMBER: _ClassVar[int]
    DELETE_PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_COLLECT_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_STEP_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    BEGINS_HISTORY_FIELD_NUMBER: _ClassVar[int]
    SPACE_ALLOWANCE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    hlc: int
    term_start: TermStartCommand
    put: PutCommand
    delete: DeleteCommand
    sequence: SequenceCommand
    collect: CollectCommand
    transact: TransactCommand
    prepare: PrepareCommand
    decide: DecideCommand
    resolve: ResolveCommand
    forget: ForgetCommand
    configure: ConfigureCommand
    cluster: _members_pb2.ClusterCommand
    retire: RetireCommand
    grant: GrantCommand
    revoke: RevokeCommand
    expire: ExpireCommand
    delete_prefix: DeletePrefixCommand
    keyspace: _keyspaces_pb2.KeyspaceRequest
    keyspace_collect: _keyspaces_pb2.KeyspaceCollectCommand
    keyspace_step: KeyspaceStepCommand
    batch: BatchCommand
    request: _kv_pb2.RequestId
    traceparent: str
    age_ms: int
    begins_history: bool
    space_allowance: int
    after: _containers.RepeatedCompositeFieldContainer[_kv_pb2.OriginPosition]
    def __init__(self, hlc: _Optional[int] = ..., term_start: _Optional[_Union[TermStartCommand, _Mapping]] = ..., put: _Optional[_Union[PutCommand, _Mapping]] = ..., delete: _Optional[_Union[DeleteCommand, _Mapping]] = ..., sequence: _Optional[_Union[SequenceCommand, _Mapping]] = ..., collect: _Optional[_Union[CollectCommand, _Mapping]] = ..., transact: _Optional[_Union[TransactCommand, _Mapping]] = ..., prepare: _Optional[_Union[PrepareCommand, _Mapping]] = ..., decide: _Optional[_Union[DecideCommand, _Mapping]] = ..., resolve: _Optional[_Union[ResolveCommand, _Mapping]] = ..., forget: _Optional[_Union[ForgetCommand, _Mapping]] = ..., configure: _Optional[_Union[ConfigureCommand, _Mapping]] = ..., cluster: _Optional[_Union[_members_pb2.ClusterCommand, _Mapping]] = ..., retire: _Optional[_Union[RetireCommand, _Mapping]] = ..., grant: _Optional[_Union[GrantCommand, _Mapping]] = ..., revoke: _Optional[_Union[RevokeCommand, _Mapping]] = ..., expire: _Optional[_Union[ExpireCommand, _Mapping]] = ..., delete_prefix: _Optional[_Union[DeletePrefixCommand, _Mapping]] = ..., keyspace: _Optional[_Union[_keyspaces_pb2.KeyspaceRequest, _Mapping]] = ..., keyspace_collect: _Optional[_Union[_keyspaces_pb2.KeyspaceCollectCommand, _Mapping]] = ..., keyspace_step: _Optional[_Union[KeyspaceStepCommand, _Mapping]] = ..., batch: _Optional[_Union[BatchCommand, _Mapping]] = ..., request: _Optional[_Union[_kv_pb2.RequestId, _Mapping]] = ..., traceparent: _Optional[str] = ..., age_ms: _Optional[int] = ..., begins_history: bool = ..., space_allowance: _Optional[int] = ..., after: _Optional[_Iterable[_Union[_kv_pb2.OriginPosition, _Mapping]]] = ...) -> None: ...

class KeyspaceStepCommand(_message.Message):
    __slots__ = ("keyspace",)
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    def __init__(self, keyspace: _Optional[str] = ...) -> None: ...

class KeyspaceDeletion(_message.Message):
    __slots__ = ("index", "ranges", "finished_ranges", "lease", "cause", "changes", "start", "end", "request", "response")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    FINISHED_RANGES_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    index: int
    ranges: _containers.RepeatedCompositeFieldContainer[KeyspaceDeletedRange]
    finished_ranges: int
    lease: int
    cause: int
    changes: int
    start: bytes
    end: bytes
    request: _kv_pb2.RequestId
    response: bytes
    def __init__(self, index: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[KeyspaceDeletedRange, _Mapping]]] = ..., finished_ranges: _Optional[int] = ..., lease: _Optional[int] = ..., cause: _Optional[int] = ..., changes: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., request: _Optional[_Union[_kv_pb2.RequestId, _Mapping]] = ..., response: _Optional[bytes] = ...) -> None: ...

class KeyspaceDeletedRange(_message.Message):
    __slots__ = ("start", "end", "deleted")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    deleted: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., deleted: _Optional[int] = ...) -> None: ...

class PreparedTransaction(_message.Message):
    __slots__ = ("command", "index", "matched")
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    MATCHED_FIELD_NUMBER: _ClassVar[int]
    command: PrepareCommand
    index: int
    matched: bool
    def __init__(self, command: _Optional[_Union[PrepareCommand, _Mapping]] = ..., index: _Optional[int] = ..., matched: bool = ...) -> None: ...

class EndedTransaction(_message.Message):
    __slots__ = ("transaction", "committed", "succeeded", "committed_at", "unresolved", "number", "early")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    UNRESOLVED_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    transaction: _two_phase_commit_pb2.TransactionId
    committed: bool
    succeeded: bool
    committed_at: int
    unresolved: _containers.RepeatedScalarFieldContainer[int]
    number: int
    early: _two_phase_commit_pb2.EarlyCommit
    def __init__(self, transaction: _Optional[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]] = ..., committed: bool = ..., succeeded: bool = ..., committed_at: _Optional[int] = ..., unresolved: _Optional[_Iterable[int]] = ..., number: _Optional[int] = ..., early: _Optional[_Union[_two_phase_commit_pb2.EarlyCommit, _Mapping]] = ...) -> None: ...

class ClientSession(_message.Message):
    __slots__ = ("session", "forgotten", "results", "active_at", "active_index", "after", "owner")
    class Result(_message.Message):
        __slots__ = ("sequence", "revision", "existed", "compare_failed", "message", "response", "sequence_offset", "keys_digest", "response_size_bytes")
        SEQUENCE_FIELD_NUMBER: _ClassVar[int]
        REVISION_FIELD_NUMBER: _ClassVar[int]
        EXISTED_FIELD_NUMBER: _ClassVar[int]
        COMPARE_FAILED_FIELD_NUMBER: _ClassVar[int]
        MESSAGE_FIELD_NUMBER: _ClassVar[int]
        RESPONSE_FIELD_NUMBER: _ClassVar[int]
        SEQUENCE_OFFSET_FIELD_NUMBER: _ClassVar[int]
        KEYS_DIGEST_FIELD_NUMBER: _ClassVar[int]
        RESPONSE_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
        sequence: int
        revision: int
        existed: bool
        compare_failed: int
        message: str
        response: bytes
        sequence_offset: int
        keys_digest: int
        response_size_bytes: int
        def __init__(self, sequence: _Optional[int] = ..., revision: _Optional[int] = ..., existed: bool = ..., compare_failed: _Optional[int] = ..., message: _Optional[str] = ..., response: _Optional[bytes] = ..., sequence_offset: _Optional[int] = ..., keys_digest: _Optional[int] = ..., response_size_bytes: _Optional[int] = ...) -> None: ...
    SESSION_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_AT_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_INDEX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    session: bytes
    forgotten: int
    results: _containers.RepeatedCompositeFieldContainer[ClientSession.Result]
    active_at: int
    active_index: int
    after: int
    owner: int
    def __init__(self, session: _Optional[bytes] = ..., forgotten: _Optional[int] = ..., results: _Optional[_Iterable[_Union[ClientSession.Result, _Mapping]]] = ..., active_at: _Optional[int] = ..., active_index: _Optional[int] = ..., after: _Optional[int] = ..., owner: _Optional[int] = ...) -> None: ...

class EventualBatch(_message.Message):
    __slots__ = ("shard", "node", "incarnation", "sequenced", "writes")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCED_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node: str
    incarnation: int
    sequenced: int
    writes: _containers.RepeatedCompositeFieldContainer[EventualWrite]
    def __init__(self, shard: _Optional[int] = ..., node: _Optional[str] = ..., incarnation: _Optional[int] = ..., sequenced: _Optional[int] = ..., writes: _Optional[_Iterable[_Union[EventualWrite, _Mapping]]] = ...) -> None: ...

class ReplicateEventualRequest(_message.Message):
    __slots__ = ("message", "batches")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    batches: _containers.RepeatedCompositeFieldContainer[EventualBatch]
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., batches: _Optional[_Iterable[_Union[EventualBatch, _Mapping]]] = ...) -> None: ...

class EventualHeld(_message.Message):
    __slots__ = ("shard", "node", "incarnation", "held", "sequenced")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCED_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node: str
    incarnation: int
    held: int
    sequenced: int
    def __init__(self, shard: _Optional[int] = ..., node: _Optional[str] = ..., incarnation: _Optional[int] = ..., held: _Optional[int] = ..., sequenced: _Optional[int] = ...) -> None: ...

class ReplicateEventualResponse(_message.Message):
    __slots__ = ("message", "held")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    held: _containers.RepeatedCompositeFieldContainer[EventualHeld]
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., held: _Optional[_Iterable[_Union[EventualHeld, _Mapping]]] = ...) -> None: ...

class RepairRequest(_message.Message):
    __slots__ = ("message", "shard")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    shard: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., shard: _Optional[int] = ...) -> None: ...

class RepairResponse(_message.Message):
    __slots__ = ("message",)
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ...) -> None: ...
