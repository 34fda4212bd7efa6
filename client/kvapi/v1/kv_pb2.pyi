from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSISTENCY_UNSPECIFIED: _ClassVar[Consistency]
    CONSISTENCY_EVENTUAL: _ClassVar[Consistency]
    CONSISTENCY_STRONG: _ClassVar[Consistency]
    CONSISTENCY_SESSION: _ClassVar[Consistency]
    CONSISTENCY_BOUNDED: _ClassVar[Consistency]

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_UNSPECIFIED: _ClassVar[Role]
    ROLE_FOLLOWER: _ClassVar[Role]
    ROLE_CANDIDATE: _ClassVar[Role]
    ROLE_LEADER: _ClassVar[Role]
    ROLE_LEARNER: _ClassVar[Role]

class CompareOperator(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMPARE_OPERATOR_UNSPECIFIED: _ClassVar[CompareOperator]
    COMPARE_OPERATOR_EQUAL: _ClassVar[CompareOperator]
    COMPARE_OPERATOR_NOT_EQUAL: _ClassVar[CompareOperator]
    COMPARE_OPERATOR_GREATER: _ClassVar[CompareOperator]
    COMPARE_OPERATOR_LESS: _ClassVar[CompareOperator]

class OperationState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OPERATION_STATE_UNSPECIFIED: _ClassVar[OperationState]
    OPERATION_STATE_PENDING: _ClassVar[OperationState]
    OPERATION_STATE_APPLIED: _ClassVar[OperationState]
    OPERATION_STATE_SUPERSEDED: _ClassVar[OperationState]
    OPERATION_STATE_SETTLED: _ClassVar[OperationState]
    OPERATION_STATE_UNKNOWN: _ClassVar[OperationState]

class SupersededReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SUPERSEDED_REASON_UNSPECIFIED: _ClassVar[SupersededReason]
    SUPERSEDED_REASON_STRONG_WRITE: _ClassVar[SupersededReason]
    SUPERSEDED_REASON_LATER_WRITE: _ClassVar[SupersededReason]
    SUPERSEDED_REASON_HORIZON: _ClassVar[SupersededReason]
    SUPERSEDED_REASON_NOT_A_NUMBER: _ClassVar[SupersededReason]

class EventKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    EVENT_KIND_UNSPECIFIED: _ClassVar[EventKind]
    EVENT_KIND_PUT: _ClassVar[EventKind]
    EVENT_KIND_DELETE: _ClassVar[EventKind]
    EVENT_KIND_SUPERSEDED: _ClassVar[EventKind]
    EVENT_KIND_UNCHANGED: _ClassVar[EventKind]

class EventCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    EVENT_CAUSE_UNSPECIFIED: _ClassVar[EventCause]
    EVENT_CAUSE_WRITE: _ClassVar[EventCause]
    EVENT_CAUSE_TRANSACTION: _ClassVar[EventCause]
    EVENT_CAUSE_EVENTUAL: _ClassVar[EventCause]
    EVENT_CAUSE_EXPIRED: _ClassVar[EventCause]
    EVENT_CAUSE_REVOKED: _ClassVar[EventCause]

class WatchState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WATCH_STATE_UNSPECIFIED: _ClassVar[WatchState]
    WATCH_STATE_EVENTS: _ClassVar[WatchState]
    WATCH_STATE_MARK: _ClassVar[WatchState]
    WATCH_STATE_RESET: _ClassVar[WatchState]
    WATCH_STATE_ROWS: _ClassVar[WatchState]
    WATCH_STATE_SYNCED: _ClassVar[WatchState]
    WATCH_STATE_ENDED: _ClassVar[WatchState]
CONSISTENCY_UNSPECIFIED: Consistency
CONSISTENCY_EVENTUAL: Consistency
CONSISTENCY_STRONG: Consistency
CONSISTENCY_SESSION: Consistency
CONSISTENCY_BOUNDED: Consistency
ROLE_UNSPECIFIED: Role
ROLE_FOLLOWER: Role
ROLE_CANDIDATE: Role
ROLE_LEADER: Role
ROLE_LEARNER: Role
COMPARE_OPERATOR_UNSPECIFIED: CompareOperator
COMPARE_OPERATOR_EQUAL: CompareOperator
COMPARE_OPERATOR_NOT_EQUAL: CompareOperator
COMPARE_OPERATOR_GREATER: CompareOperator
COMPARE_OPERATOR_LESS: CompareOperator
OPERATION_STATE_UNSPECIFIED: OperationState
OPERATION_STATE_PENDING: OperationState
OPERATION_STATE_APPLIED: OperationState
OPERATION_STATE_SUPERSEDED: OperationState
OPERATION_STATE_SETTLED: OperationState
OPERATION_STATE_UNKNOWN: OperationState
SUPERSEDED_REASON_UNSPECIFIED: SupersededReason
SUPERSEDED_REASON_STRONG_WRITE: SupersededReason
SUPERSEDED_REASON_LATER_WRITE: SupersededReason
SUPERSEDED_REASON_HORIZON: SupersededReason
SUPERSEDED_REASON_NOT_A_NUMBER: SupersededReason
EVENT_KIND_UNSPECIFIED: EventKind
EVENT_KIND_PUT: EventKind
EVENT_KIND_DELETE: EventKind
EVENT_KIND_SUPERSEDED: EventKind
EVENT_KIND_UNCHANGED: EventKind
EVENT_CAUSE_UNSPECIFIED: EventCause
EVENT_CAUSE_WRITE: EventCause
EVENT_CAUSE_TRANSACTION: EventCause
EVENT_CAUSE_EVENTUAL: EventCause
EVENT_CAUSE_EXPIRED: EventCause
EVENT_CAUSE_REVOKED: EventCause
WATCH_STATE_UNSPECIFIED: WatchState
WATCH_STATE_EVENTS: WatchState
WATCH_STATE_MARK: WatchState
WATCH_STATE_RESET: WatchState
WATCH_STATE_ROWS: WatchState
WATCH_STATE_SYNCED: WatchState
WATCH_STATE_ENDED: WatchState

class Served(_message.Message):
    __slots__ = ("node", "role", "consistency", "shard", "revision", "hlc", "staleness_ms", "session", "epoch", "degraded", "sequenced", "sequence", "incarnation", "shards")
    NODE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    DEGRADED_FIELD_NUMBER: _ClassVar[int]
    SEQUENCED_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    node: str
    role: Role
    consistency: Consistency
    shard: int
    revision: int
    hlc: int
    staleness_ms: int
    session: bytes
    epoch: int
    degraded: bool
    sequenced: int
    sequence: int
    incarnation: int
    shards: int
    def __init__(self, node: _Optional[str] = ..., role: _Optional[_Union[Role, str]] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., shard: _Optional[int] = ..., revision: _Optional[int] = ..., hlc: _Optional[int] = ..., staleness_ms: _Optional[int] = ..., session: _Optional[bytes] = ..., epoch: _Optional[int] = ..., degraded: bool = ..., sequenced: _Optional[int] = ..., sequence: _Optional[int] = ..., incarnation: _Optional[int] = ..., shards: _Optional[int] = ...) -> None: ...

class OriginPosition(_message.Message):
    __slots__ = ("node", "incarnation", "sequence", "keys")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    sequence: int
    keys: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., sequence: _Optional[int] = ..., keys: _Optional[int] = ...) -> None: ...

class AwaitedWrite(_message.Message):
    __slots__ = ("key", "write")
    KEY_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    write: OriginPosition
    def __init__(self, key: _Optional[bytes] = ..., write: _Optional[_Union[OriginPosition, _Mapping]] = ...) -> None: ...

class SessionPosition(_message.Message):
    __slots__ = ("shard", "revision", "origins", "hlc", "history", "ordinal", "synced", "generation", "voted", "voted_ordinal", "awaited", "shards")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ORIGINS_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    ORDINAL_FIELD_NUMBER: _ClassVar[int]
    SYNCED_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    VOTED_FIELD_NUMBER: _ClassVar[int]
    VOTED_ORDINAL_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    revision: int
    origins: _containers.RepeatedCompositeFieldContainer[OriginPosition]
    hlc: int
    history: int
    ordinal: int
    synced: int
    generation: int
    voted: int
    voted_ordinal: int
    awaited: _containers.RepeatedCompositeFieldContainer[AwaitedWrite]
    shards: int
    def __init__(self, shard: _Optional[int] = ..., revision: _Optional[int] = ..., origins: _Optional[_Iterable[_Union[OriginPosition, _Mapping]]] = ..., hlc: _Optional[int] = ..., history: _Optional[int] = ..., ordinal: _Optional[int] = ..., synced: _Optional[int] = ..., generation: _Optional[int] = ..., voted: _Optional[int] = ..., voted_ordinal: _Optional[int] = ..., awaited: _Optional[_Iterable[_Union[AwaitedWrite, _Mapping]]] = ..., shards: _Optional[int] = ...) -> None: ...

class SessionToken(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[SessionPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[SessionPosition, _Mapping]]] = ...) -> None: ...

class RequestId(_message.Message):
    __slots__ = ("session", "sequence", "acknowledged", "started", "owner", "keys_digest")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    STARTED_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    KEYS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    session: bytes
    sequence: int
    acknowledged: int
    started: int
    owner: int
    keys_digest: int
    def __init__(self, session: _Optional[bytes] = ..., sequence: _Optional[int] = ..., acknowledged: _Optional[int] = ..., started: _Optional[int] = ..., owner: _Optional[int] = ..., keys_digest: _Optional[int] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("key", "value", "consistency", "key_text", "value_text", "text", "if_revision", "acks", "session", "request", "lease", "ttl_ms", "sequential", "keep_ttl", "keep_value", "extend_only", "new_lease", "seen")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    VALUE_TEXT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SEQUENTIAL_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    KEEP_VALUE_FIELD_NUMBER: _ClassVar[int]
    EXTEND_ONLY_FIELD_NUMBER: _ClassVar[int]
    NEW_LEASE_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    consistency: Consistency
    key_text: str
    value_text: str
    text: bool
    if_revision: int
    acks: int
    session: bytes
    request: RequestId
    lease: int
    ttl_ms: int
    sequential: bool
    keep_ttl: bool
    keep_value: bool
    extend_only: bool
    new_lease: NewLease
    seen: SessionPosition
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., key_text: _Optional[str] = ..., value_text: _Optional[str] = ..., text: bool = ..., if_revision: _Optional[int] = ..., acks: _Optional[int] = ..., session: _Optional[bytes] = ..., request: _Optional[_Union[RequestId, _Mapping]] = ..., lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., sequential: bool = ..., keep_ttl: bool = ..., keep_value: bool = ..., extend_only: bool = ..., new_lease: _Optional[_Union[NewLease, _Mapping]] = ..., seen: _Optional[_Union[SessionPosition, _Mapping]] = ...) -> None: ...

class NewLease(_message.Message):
    __slots__ = ("ttl_ms", "owner")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    owner: int
    def __init__(self, ttl_ms: _Optional[int] = ..., owner: _Optional[int] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("revision", "operation_id", "acks", "key", "found", "lease", "clock_drift_ppm_max", "served")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    CLOCK_DRIFT_PPM_MAX_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    revision: int
    operation_id: str
    acks: int
    key: bytes
    found: bool
    lease: int
    clock_drift_ppm_max: int
    served: Served
    def __init__(self, revision: _Optional[int] = ..., operation_id: _Optional[str] = ..., acks: _Optional[int] = ..., key: _Optional[bytes] = ..., found: bool = ..., lease: _Optional[int] = ..., clock_drift_ppm_max: _Optional[int] = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class Turn(_message.Message):
    __slots__ = ("transaction", "waited_ms", "wait", "over", "within_ms")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    WITHIN_MS_FIELD_NUMBER: _ClassVar[int]
    transaction: bytes
    waited_ms: int
    wait: bool
    over: bool
    within_ms: int
    def __init__(self, transaction: _Optional[bytes] = ..., waited_ms: _Optional[int] = ..., wait: bool = ..., over: bool = ..., within_ms: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key", "consistency", "key_text", "text", "session", "max_staleness_ms", "turn", "seen")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    consistency: Consistency
    key_text: str
    text: bool
    session: bytes
    max_staleness_ms: int
    turn: Turn
    seen: SessionPosition
    def __init__(self, key: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., key_text: _Optional[str] = ..., text: bool = ..., session: _Optional[bytes] = ..., max_staleness_ms: _Optional[int] = ..., turn: _Optional[_Union[Turn, _Mapping]] = ..., seen: _Optional[_Union[SessionPosition, _Mapping]] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("found", "value", "revision", "create_revision", "version", "hlc", "tentative", "key_text", "value_text", "ttl_ms", "lease", "served")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    TENTATIVE_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    VALUE_TEXT_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    found: bool
    value: bytes
    revision: int
    create_revision: int
    version: int
    hlc: int
    tentative: bool
    key_text: str
    value_text: str
    ttl_ms: int
    lease: int
    served: Served
    def __init__(self, found: bool = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., create_revision: _Optional[int] = ..., version: _Optional[int] = ..., hlc: _Optional[int] = ..., tentative: bool = ..., key_text: _Optional[str] = ..., value_text: _Optional[str] = ..., ttl_ms: _Optional[int] = ..., lease: _Optional[int] = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "consistency", "key_text", "text", "if_revision", "acks", "session", "request", "previous", "seen", "overtakes")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    IF_REVISION_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    OVERTAKES_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    consistency: Consistency
    key_text: str
    text: bool
    if_revision: int
    acks: int
    session: bytes
    request: RequestId
    previous: bool
    seen: SessionPosition
    overtakes: bool
    def __init__(self, key: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., key_text: _Optional[str] = ..., text: bool = ..., if_revision: _Optional[int] = ..., acks: _Optional[int] = ..., session: _Optional[bytes] = ..., request: _Optional[_Union[RequestId, _Mapping]] = ..., previous: bool = ..., seen: _Optional[_Union[SessionPosition, _Mapping]] = ..., overtakes: bool = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("found", "revision", "operation_id", "acks", "previous", "found_unknown", "served")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    FOUND_UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    found: bool
    revision: int
    operation_id: str
    acks: int
    previous: GetResponse
    found_unknown: bool
    served: Served
    def __init__(self, found: bool = ..., revision: _Optional[int] = ..., operation_id: _Optional[str] = ..., acks: _Optional[int] = ..., previous: _Optional[_Union[GetResponse, _Mapping]] = ..., found_unknown: bool = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class DeletePrefixRequest(_message.Message):
    __slots__ = ("prefix", "prefix_text", "all_keys", "paged", "page_token", "session", "request", "seen")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    PREFIX_TEXT_FIELD_NUMBER: _ClassVar[int]
    ALL_KEYS_FIELD_NUMBER: _ClassVar[int]
    PAGED_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    prefix_text: str
    all_keys: bool
    paged: bool
    page_token: bytes
    session: bytes
    request: RequestId
    seen: _containers.RepeatedCompositeFieldContainer[SessionPosition]
    def __init__(self, prefix: _Optional[bytes] = ..., prefix_text: _Optional[str] = ..., all_keys: bool = ..., paged: bool = ..., page_token: _Optional[bytes] = ..., session: _Optional[bytes] = ..., request: _Optional[_Union[RequestId, _Mapping]] = ..., seen: _Optional[_Iterable[_Union[SessionPosition, _Mapping]]] = ...) -> None: ...

class DeletePrefixResponse(_message.Message):
    __slots__ = ("deleted", "next_page_token", "inexact", "served")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    INEXACT_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    next_page_token: bytes
    inexact: bool
    served: Served
    def __init__(self, deleted: _Optional[int] = ..., next_page_token: _Optional[bytes] = ..., inexact: bool = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class IncrementRequest(_message.Message):
    __slots__ = ("key", "key_text", "by", "min", "max", "consistency", "acks", "session", "request", "ttl_ms", "keep_ttl", "seen")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    MIN_FIELD_NUMBER: _ClassVar[int]
    MAX_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    key_text: str
    by: int
    min: int
    max: int
    consistency: Consistency
    acks: int
    session: bytes
    request: RequestId
    ttl_ms: int
    keep_ttl: bool
    seen: SessionPosition
    def __init__(self, key: _Optional[bytes] = ..., key_text: _Optional[str] = ..., by: _Optional[int] = ..., min: _Optional[int] = ..., max: _Optional[int] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., acks: _Optional[int] = ..., session: _Optional[bytes] = ..., request: _Optional[_Union[RequestId, _Mapping]] = ..., ttl_ms: _Optional[int] = ..., keep_ttl: bool = ..., seen: _Optional[_Union[SessionPosition, _Mapping]] = ...) -> None: ...

class IncrementResponse(_message.Message):
    __slots__ = ("value", "out_of_bounds", "revision", "operation_id", "acks", "ttl_ms", "served")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_BOUNDS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    value: int
    out_of_bounds: bool
    revision: int
    operation_id: str
    acks: int
    ttl_ms: int
    served: Served
    def __init__(self, value: _Optional[int] = ..., out_of_bounds: bool = ..., revision: _Optional[int] = ..., operation_id: _Optional[str] = ..., acks: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class RangeRequest(_message.Message):
    __slots__ = ("prefix", "start", "end", "consistency", "limit", "page_token", "keys_only", "count_only", "prefix_text", "start_text", "end_text", "text", "session", "max_staleness_ms", "shard", "reverse", "seen")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    PREFIX_TEXT_FIELD_NUMBER: _ClassVar[int]
    START_TEXT_FIELD_NUMBER: _ClassVar[int]
    END_TEXT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    start: bytes
    end: bytes
    consistency: Consistency
    limit: int
    page_token: bytes
    keys_only: bool
    count_only: bool
    prefix_text: str
    start_text: str
    end_text: str
    text: bool
    session: bytes
    max_staleness_ms: int
    shard: int
    reverse: bool
    seen: _containers.RepeatedCompositeFieldContainer[SessionPosition]
    def __init__(self, prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., limit: _Optional[int] = ..., page_token: _Optional[bytes] = ..., keys_only: bool = ..., count_only: bool = ..., prefix_text: _Optional[str] = ..., start_text: _Optional[str] = ..., end_text: _Optional[str] = ..., text: bool = ..., session: _Optional[bytes] = ..., max_staleness_ms: _Optional[int] = ..., shard: _Optional[int] = ..., reverse: bool = ..., seen: _Optional[_Iterable[_Union[SessionPosition, _Mapping]]] = ...) -> None: ...

class KeyValue(_message.Message):
    __slots__ = ("key", "value", "revision", "create_revision", "version", "hlc", "tentative", "key_text", "value_text", "ttl_ms", "lease")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    TENTATIVE_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    VALUE_TEXT_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    revision: int
    create_revision: int
    version: int
    hlc: int
    tentative: bool
    key_text: str
    value_text: str
    ttl_ms: int
    lease: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., create_revision: _Optional[int] = ..., version: _Optional[int] = ..., hlc: _Optional[int] = ..., tentative: bool = ..., key_text: _Optional[str] = ..., value_text: _Optional[str] = ..., ttl_ms: _Optional[int] = ..., lease: _Optional[int] = ...) -> None: ...

class RangeResponse(_message.Message):
    __slots__ = ("items", "next_page_token", "count", "served", "reverse")
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[KeyValue]
    next_page_token: bytes
    count: int
    served: _containers.RepeatedCompositeFieldContainer[Served]
    reverse: bool
    def __init__(self, items: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., next_page_token: _Optional[bytes] = ..., count: _Optional[int] = ..., served: _Optional[_Iterable[_Union[Served, _Mapping]]] = ..., reverse: bool = ...) -> None: ...

class BatchOperation(_message.Message):
    __slots__ = ("put", "get", "delete", "range", "increment", "traceparent")
    PUT_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    put: PutRequest
    get: GetRequest
    delete: DeleteRequest
    range: RangeRequest
    increment: IncrementRequest
    traceparent: str
    def __init__(self, put: _Optional[_Union[PutRequest, _Mapping]] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., range: _Optional[_Union[RangeRequest, _Mapping]] = ..., increment: _Optional[_Union[IncrementRequest, _Mapping]] = ..., traceparent: _Optional[str] = ...) -> None: ...

class BatchRequest(_message.Message):
    __slots__ = ("operations",)
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    operations: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    def __init__(self, operations: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ...) -> None: ...

class OperationError(_message.Message):
    __slots__ = ("code", "message", "reason", "metadata", "retry_after_ms")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    reason: str
    metadata: _containers.ScalarMap[str, str]
    retry_after_ms: int
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., reason: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., retry_after_ms: _Optional[int] = ...) -> None: ...

class BatchResult(_message.Message):
    __slots__ = ("put", "get", "delete", "range", "error", "increment")
    PUT_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    put: PutResponse
    get: GetResponse
    delete: DeleteResponse
    range: RangeResponse
    error: OperationError
    increment: IncrementResponse
    def __init__(self, put: _Optional[_Union[PutResponse, _Mapping]] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., range: _Optional[_Union[RangeResponse, _Mapping]] = ..., error: _Optional[_Union[OperationError, _Mapping]] = ..., increment: _Optional[_Union[IncrementResponse, _Mapping]] = ...) -> None: ...

class BatchResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[BatchResult]
    def __init__(self, results: _Optional[_Iterable[_Union[BatchResult, _Mapping]]] = ...) -> None: ...

class Compare(_message.Message):
    __slots__ = ("key", "key_text", "operator", "value", "value_text", "revision", "exists", "number")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VALUE_TEXT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    key_text: str
    operator: CompareOperator
    value: bytes
    value_text: str
    revision: int
    exists: bool
    number: int
    def __init__(self, key: _Optional[bytes] = ..., key_text: _Optional[str] = ..., operator: _Optional[_Union[CompareOperator, str]] = ..., value: _Optional[bytes] = ..., value_text: _Optional[str] = ..., revision: _Optional[int] = ..., exists: bool = ..., number: _Optional[int] = ...) -> None: ...

class TxnRequest(_message.Message):
    __slots__ = ("compare", "then", "otherwise", "request", "text", "session", "turn", "seen")
    COMPARE_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    compare: _containers.RepeatedCompositeFieldContainer[Compare]
    then: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    otherwise: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    request: RequestId
    text: bool
    session: bytes
    turn: bytes
    seen: _containers.RepeatedCompositeFieldContainer[SessionPosition]
    def __init__(self, compare: _Optional[_Iterable[_Union[Compare, _Mapping]]] = ..., then: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ..., request: _Optional[_Union[RequestId, _Mapping]] = ..., text: bool = ..., session: _Optional[bytes] = ..., turn: _Optional[bytes] = ..., seen: _Optional[_Iterable[_Union[SessionPosition, _Mapping]]] = ...) -> None: ...

class TxnResponse(_message.Message):
    __slots__ = ("succeeded", "results", "transaction_id", "read_at", "served")
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_ID_FIELD_NUMBER: _ClassVar[int]
    READ_AT_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    succeeded: bool
    results: _containers.RepeatedCompositeFieldContainer[BatchResult]
    transaction_id: str
    read_at: _containers.RepeatedCompositeFieldContainer[SessionPosition]
    served: _containers.RepeatedCompositeFieldContainer[Served]
    def __init__(self, succeeded: bool = ..., results: _Optional[_Iterable[_Union[BatchResult, _Mapping]]] = ..., transaction_id: _Optional[str] = ..., read_at: _Optional[_Iterable[_Union[SessionPosition, _Mapping]]] = ..., served: _Optional[_Iterable[_Union[Served, _Mapping]]] = ...) -> None: ...

class OperationRequest(_message.Message):
    __slots__ = ("operation_id",)
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    operation_id: str
    def __init__(self, operation_id: _Optional[str] = ...) -> None: ...

class OperationResponse(_message.Message):
    __slots__ = ("state", "revision", "reason", "superseded_by", "key", "served")
    STATE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_BY_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    state: OperationState
    revision: int
    reason: SupersededReason
    superseded_by: int
    key: bytes
    served: Served
    def __init__(self, state: _Optional[_Union[OperationState, str]] = ..., revision: _Optional[int] = ..., reason: _Optional[_Union[SupersededReason, str]] = ..., superseded_by: _Optional[int] = ..., key: _Optional[bytes] = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("prefix", "start", "end", "consistency", "key", "watch", "stop", "snapshot", "resume", "resync", "only", "previous", "keys_only", "superseded", "not_writer", "max_staleness_ms", "mark_ms", "shard", "text", "key_text", "prefix_text", "start_text", "end_text", "session", "credit", "grant", "combine", "direct", "shards", "seen")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    WATCH_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    RESYNC_FIELD_NUMBER: _ClassVar[int]
    ONLY_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_FIELD_NUMBER: _ClassVar[int]
    NOT_WRITER_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    MARK_MS_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_TEXT_FIELD_NUMBER: _ClassVar[int]
    START_TEXT_FIELD_NUMBER: _ClassVar[int]
    END_TEXT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    COMBINE_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    start: bytes
    end: bytes
    consistency: Consistency
    key: bytes
    watch: int
    stop: bool
    snapshot: bool
    resume: bytes
    resync: bool
    only: _containers.RepeatedScalarFieldContainer[EventKind]
    previous: bool
    keys_only: bool
    superseded: bool
    not_writer: int
    max_staleness_ms: int
    mark_ms: int
    shard: int
    text: bool
    key_text: str
    prefix_text: str
    start_text: str
    end_text: str
    session: bytes
    credit: int
    grant: int
    combine: bool
    direct: bool
    shards: int
    seen: _containers.RepeatedCompositeFieldContainer[SessionPosition]
    def __init__(self, prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., key: _Optional[bytes] = ..., watch: _Optional[int] = ..., stop: bool = ..., snapshot: bool = ..., resume: _Optional[bytes] = ..., resync: bool = ..., only: _Optional[_Iterable[_Union[EventKind, str]]] = ..., previous: bool = ..., keys_only: bool = ..., superseded: bool = ..., not_writer: _Optional[int] = ..., max_staleness_ms: _Optional[int] = ..., mark_ms: _Optional[int] = ..., shard: _Optional[int] = ..., text: bool = ..., key_text: _Optional[str] = ..., prefix_text: _Optional[str] = ..., start_text: _Optional[str] = ..., end_text: _Optional[str] = ..., session: _Optional[bytes] = ..., credit: _Optional[int] = ..., grant: _Optional[int] = ..., combine: bool = ..., direct: bool = ..., shards: _Optional[int] = ..., seen: _Optional[_Iterable[_Union[SessionPosition, _Mapping]]] = ...) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("kind", "item", "previous", "place", "ordinal", "more", "cause", "transaction_id", "operation_id", "reason", "superseded_by", "traceparent", "writer", "token")
    KIND_FIELD_NUMBER: _ClassVar[int]
    ITEM_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    ORDINAL_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_ID_FIELD_NUMBER: _ClassVar[int]
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_BY_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    kind: EventKind
    item: KeyValue
    previous: KeyValue
    place: int
    ordinal: int
    more: bool
    cause: EventCause
    transaction_id: str
    operation_id: str
    reason: SupersededReason
    superseded_by: int
    traceparent: str
    writer: int
    token: bytes
    def __init__(self, kind: _Optional[_Union[EventKind, str]] = ..., item: _Optional[_Union[KeyValue, _Mapping]] = ..., previous: _Optional[_Union[KeyValue, _Mapping]] = ..., place: _Optional[int] = ..., ordinal: _Optional[int] = ..., more: bool = ..., cause: _Optional[_Union[EventCause, str]] = ..., transaction_id: _Optional[str] = ..., operation_id: _Optional[str] = ..., reason: _Optional[_Union[SupersededReason, str]] = ..., superseded_by: _Optional[int] = ..., traceparent: _Optional[str] = ..., writer: _Optional[int] = ..., token: _Optional[bytes] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("watch", "state", "events", "waited_us", "blocked_us", "error", "commit_us", "commit_node", "cost", "also", "again", "served")
    WATCH_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    WAITED_US_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_US_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    COMMIT_US_FIELD_NUMBER: _ClassVar[int]
    COMMIT_NODE_FIELD_NUMBER: _ClassVar[int]
    COST_FIELD_NUMBER: _ClassVar[int]
    ALSO_FIELD_NUMBER: _ClassVar[int]
    AGAIN_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    watch: int
    state: WatchState
    events: _containers.RepeatedCompositeFieldContainer[WatchEvent]
    waited_us: int
    blocked_us: int
    error: OperationError
    commit_us: int
    commit_node: str
    cost: int
    also: _containers.RepeatedScalarFieldContainer[int]
    again: bool
    served: Served
    def __init__(self, watch: _Optional[int] = ..., state: _Optional[_Union[WatchState, str]] = ..., events: _Optional[_Iterable[_Union[WatchEvent, _Mapping]]] = ..., waited_us: _Optional[int] = ..., blocked_us: _Optional[int] = ..., error: _Optional[_Union[OperationError, _Mapping]] = ..., commit_us: _Optional[int] = ..., commit_node: _Optional[str] = ..., cost: _Optional[int] = ..., also: _Optional[_Iterable[int]] = ..., again: bool = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class GrantRequest(_message.Message):
    __slots__ = ("ttl_ms", "key", "key_text", "owner")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_TEXT_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    key: bytes
    key_text: str
    owner: int
    def __init__(self, ttl_ms: _Optional[int] = ..., key: _Optional[bytes] = ..., key_text: _Optional[str] = ..., owner: _Optional[int] = ...) -> None: ...

class GrantResponse(_message.Message):
    __slots__ = ("lease", "ttl_ms", "clock_drift_max", "served")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_DRIFT_MAX_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    lease: int
    ttl_ms: int
    clock_drift_max: float
    served: Served
    def __init__(self, lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., clock_drift_max: _Optional[float] = ..., served: _Optional[_Union[Served, _Mapping]] = ...) -> None: ...

class RenewRequest(_message.Message):
    __slots__ = ("leases", "keys", "shard")
    LEASES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedScalarFieldContainer[int]
    keys: _containers.RepeatedCompositeFieldContainer[LeasedKey]
    shard: int
    def __init__(self, leases: _Optional[_Iterable[int]] = ..., keys: _Optional[_Iterable[_Union[LeasedKey, _Mapping]]] = ..., shard: _Optional[int] = ...) -> None: ...

class LeasedKey(_message.Message):
    __slots__ = ("lease", "key", "revision", "is_only_key")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    IS_ONLY_KEY_FIELD_NUMBER: _ClassVar[int]
    lease: int
    key: bytes
    revision: int
    is_only_key: bool
    def __init__(self, lease: _Optional[int] = ..., key: _Optional[bytes] = ..., revision: _Optional[int] = ..., is_only_key: bool = ...) -> None: ...

class RenewResponse(_message.Message):
    __slots__ = ("ended", "denied", "key_changed", "served", "shared")
    class SharedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    ENDED_FIELD_NUMBER: _ClassVar[int]
    DENIED_FIELD_NUMBER: _ClassVar[int]
    KEY_CHANGED_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    ended: _containers.RepeatedScalarFieldContainer[int]
    denied: _containers.RepeatedScalarFieldContainer[int]
    key_changed: _containers.RepeatedScalarFieldContainer[int]
    served: Served
    shared: _containers.ScalarMap[int, int]
    def __init__(self, ended: _Optional[_Iterable[int]] = ..., denied: _Optional[_Iterable[int]] = ..., key_changed: _Optional[_Iterable[int]] = ..., served: _Optional[_Union[Served, _Mapping]] = ..., shared: _Optional[_Mapping[int, int]] = ...) -> None: ...

class RevokeRequest(_message.Message):
    __slots__ = ("lease", "allowed_prefixes", "shard")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    ALLOWED_PREFIXES_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    lease: int
    allowed_prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    shard: int
    def __init__(self, lease: _Optional[int] = ..., allowed_prefixes: _Optional[_Iterable[bytes]] = ..., shard: _Optional[int] = ...) -> None: ...

class RevokeResponse(_message.Message):
    __slots__ = ("found", "served", "shared")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    found: bool
    served: Served
    shared: int
    def __init__(self, found: bool = ..., served: _Optional[_Union[Served, _Mapping]] = ..., shared: _Optional[int] = ...) -> None: ...

class LeasesRequest(_message.Message):
    __slots__ = ("after", "shard")
    AFTER_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    after: int
    shard: int
    def __init__(self, after: _Optional[int] = ..., shard: _Optional[int] = ...) -> None: ...

class LeaseStatus(_message.Message):
    __slots__ = ("lease", "ttl_ms", "left_ms", "keys")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    lease: int
    ttl_ms: int
    left_ms: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., left_ms: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class LeasesResponse(_message.Message):
    __slots__ = ("leases", "count")
    LEASES_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedCompositeFieldContainer[LeaseStatus]
    count: int
    def __init__(self, leases: _Optional[_Iterable[_Union[LeaseStatus, _Mapping]]] = ..., count: _Optional[int] = ...) -> None: ...
