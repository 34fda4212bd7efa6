from kvapi.v1 import etcd_pb2 as _etcd_pb2
from kvapi.v1 import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class KeyspaceState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KEYSPACE_STATE_UNSPECIFIED: _ClassVar[KeyspaceState]
    KEYSPACE_STATE_ACTIVE: _ClassVar[KeyspaceState]
    KEYSPACE_STATE_FOLLOWING: _ClassVar[KeyspaceState]
    KEYSPACE_STATE_DROPPING: _ClassVar[KeyspaceState]
KEYSPACE_STATE_UNSPECIFIED: KeyspaceState
KEYSPACE_STATE_ACTIVE: KeyspaceState
KEYSPACE_STATE_FOLLOWING: KeyspaceState
KEYSPACE_STATE_DROPPING: KeyspaceState

class KeyspaceRetention(_message.Message):
    __slots__ = ("age_ms", "revisions", "size_bytes_max")
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    age_ms: int
    revisions: int
    size_bytes_max: int
    def __init__(self, age_ms: _Optional[int] = ..., revisions: _Optional[int] = ..., size_bytes_max: _Optional[int] = ...) -> None: ...

class KeyspaceLimits(_message.Message):
    __slots__ = ("txn_operations_max", "request_size_bytes_max")
    TXN_OPERATIONS_MAX_FIELD_NUMBER: _ClassVar[int]
    REQUEST_SIZE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    txn_operations_max: int
    request_size_bytes_max: int
    def __init__(self, txn_operations_max: _Optional[int] = ..., request_size_bytes_max: _Optional[int] = ...) -> None: ...

class KeyspaceEndpoint(_message.Message):
    __slots__ = ("node", "url", "access", "requires_certificate")
    NODE_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    REQUIRES_CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    node: str
    url: str
    access: str
    requires_certificate: bool
    def __init__(self, node: _Optional[str] = ..., url: _Optional[str] = ..., access: _Optional[str] = ..., requires_certificate: bool = ...) -> None: ...

class KeyspaceInfo(_message.Message):
    __slots__ = ("name", "state", "retention", "created", "revision", "compacted", "oldest_revision", "oldest_ordinal", "keys", "size_bytes", "history_size_bytes", "endpoints", "dropped_up_to", "skips_at_promotion", "request_limits", "promoted_revision")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_FIELD_NUMBER: _ClassVar[int]
    OLDEST_REVISION_FIELD_NUMBER: _ClassVar[int]
    OLDEST_ORDINAL_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
    DROPPED_UP_TO_FIELD_NUMBER: _ClassVar[int]
    SKIPS_AT_PROMOTION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_LIMITS_FIELD_NUMBER: _ClassVar[int]
    PROMOTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    name: str
    state: KeyspaceState
    retention: KeyspaceRetention
    created: int
    revision: int
    compacted: int
    oldest_revision: int
    oldest_ordinal: int
    keys: int
    size_bytes: int
    history_size_bytes: int
    endpoints: _containers.RepeatedCompositeFieldContainer[KeyspaceEndpoint]
    dropped_up_to: bytes
    skips_at_promotion: bool
    request_limits: KeyspaceLimits
    promoted_revision: int
    def __init__(self, name: _Optional[str] = ..., state: _Optional[_Union[KeyspaceState, str]] = ..., retention: _Optional[_Union[KeyspaceRetention, _Mapping]] = ..., created: _Optional[int] = ..., revision: _Optional[int] = ..., compacted: _Optional[int] = ..., oldest_revision: _Optional[int] = ..., oldest_ordinal: _Optional[int] = ..., keys: _Optional[int] = ..., size_bytes: _Optional[int] = ..., history_size_bytes: _Optional[int] = ..., endpoints: _Optional[_Iterable[_Union[KeyspaceEndpoint, _Mapping]]] = ..., dropped_up_to: _Optional[bytes] = ..., skips_at_promotion: bool = ..., request_limits: _Optional[_Union[KeyspaceLimits, _Mapping]] = ..., promoted_revision: _Optional[int] = ...) -> None: ...

class KeyspaceCreate(_message.Message):
    __slots__ = ("retention", "following", "request_limits")
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    FOLLOWING_FIELD_NUMBER: _ClassVar[int]
    REQUEST_LIMITS_FIELD_NUMBER: _ClassVar[int]
    retention: KeyspaceRetention
    following: bool
    request_limits: KeyspaceLimits
    def __init__(self, retention: _Optional[_Union[KeyspaceRetention, _Mapping]] = ..., following: bool = ..., request_limits: _Optional[_Union[KeyspaceLimits, _Mapping]] = ...) -> None: ...

class KeyspaceImport(_message.Message):
    __slots__ = ("keys", "events", "first_ordinal", "revision", "promote")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    FIRST_ORDINAL_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    PROMOTE_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[_etcd_pb2.EtcdKeyValue]
    events: _containers.RepeatedCompositeFieldContainer[_etcd_pb2.EtcdEvent]
    first_ordinal: int
    revision: int
    promote: bool
    def __init__(self, keys: _Optional[_Iterable[_Union[_etcd_pb2.EtcdKeyValue, _Mapping]]] = ..., events: _Optional[_Iterable[_Union[_etcd_pb2.EtcdEvent, _Mapping]]] = ..., first_ordinal: _Optional[int] = ..., revision: _Optional[int] = ..., promote: bool = ...) -> None: ...

class KeyspaceChanges(_message.Message):
    __slots__ = ("key", "range_end", "start_revision", "prev_kv", "no_put", "no_delete", "wait")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    START_REVISION_FIELD_NUMBER: _ClassVar[int]
    PREV_KV_FIELD_NUMBER: _ClassVar[int]
    NO_PUT_FIELD_NUMBER: _ClassVar[int]
    NO_DELETE_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    start_revision: int
    prev_kv: bool
    no_put: bool
    no_delete: bool
    wait: bool
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., start_revision: _Optional[int] = ..., prev_kv: bool = ..., no_put: bool = ..., no_delete: bool = ..., wait: bool = ...) -> None: ...

class KeyspaceDescribe(_message.Message):
    __slots__ = ("linearizable",)
    LINEARIZABLE_FIELD_NUMBER: _ClassVar[int]
    linearizable: bool
    def __init__(self, linearizable: bool = ...) -> None: ...

class KeyspaceStatus(_message.Message):
    __slots__ = ("header", "info", "shard", "leader", "commit_index", "applied_index", "is_full")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    IS_FULL_FIELD_NUMBER: _ClassVar[int]
    header: _etcd_pb2.EtcdResponseHeader
    info: KeyspaceInfo
    shard: int
    leader: str
    commit_index: int
    applied_index: int
    is_full: bool
    def __init__(self, header: _Optional[_Union[_etcd_pb2.EtcdResponseHeader, _Mapping]] = ..., info: _Optional[_Union[KeyspaceInfo, _Mapping]] = ..., shard: _Optional[int] = ..., leader: _Optional[str] = ..., commit_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., is_full: bool = ...) -> None: ...

class KeyspaceList(_message.Message):
    __slots__ = ("keyspaces",)
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    keyspaces: _containers.RepeatedCompositeFieldContainer[KeyspaceStatus]
    def __init__(self, keyspaces: _Optional[_Iterable[_Union[KeyspaceStatus, _Mapping]]] = ...) -> None: ...

class KeyspaceRequest(_message.Message):
    __slots__ = ("keyspace", "request", "member", "owner", "own_leases_only", "importing", "shard", "allowed_prefixes", "omits_deleted_keys", "range", "put", "delete_range", "txn", "compact", "lease_grant", "lease_revoke", "lease_keep_alive", "lease_time_to_live", "lease_leases", "hash", "changes", "describe", "list_shard", "create", "retain", "drop", "copy", "announce", "set_limits")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    OWN_LEASES_ONLY_FIELD_NUMBER: _ClassVar[int]
    IMPORTING_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    ALLOWED_PREFIXES_FIELD_NUMBER: _ClassVar[int]
    OMITS_DELETED_KEYS_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    COMPACT_FIELD_NUMBER: _ClassVar[int]
    LEASE_GRANT_FIELD_NUMBER: _ClassVar[int]
    LEASE_REVOKE_FIELD_NUMBER: _ClassVar[int]
    LEASE_KEEP_ALIVE_FIELD_NUMBER: _ClassVar[int]
    LEASE_TIME_TO_LIVE_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEASES_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    DESCRIBE_FIELD_NUMBER: _ClassVar[int]
    LIST_SHARD_FIELD_NUMBER: _ClassVar[int]
    CREATE_FIELD_NUMBER: _ClassVar[int]
    RETAIN_FIELD_NUMBER: _ClassVar[int]
    DROP_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_FIELD_NUMBER: _ClassVar[int]
    SET_LIMITS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    request: _kv_pb2.RequestId
    member: int
    owner: int
    own_leases_only: bool
    importing: bool
    shard: int
    allowed_prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    omits_deleted_keys: bool
    range: _etcd_pb2.EtcdRangeRequest
    put: _etcd_pb2.EtcdPutRequest
    delete_range: _etcd_pb2.EtcdDeleteRangeRequest
    txn: _etcd_pb2.EtcdTxnRequest
    compact: _etcd_pb2.EtcdCompactionRequest
    lease_grant: _etcd_pb2.EtcdLeaseGrantRequest
    lease_revoke: _etcd_pb2.EtcdLeaseRequest
    lease_keep_alive: _etcd_pb2.EtcdLeaseRequest
    lease_time_to_live: _etcd_pb2.EtcdLeaseTimeToLiveRequest
    lease_leases: _etcd_pb2.EtcdEmptyRequest
    hash: _etcd_pb2.EtcdHashRequest
    changes: KeyspaceChanges
    describe: KeyspaceDescribe
    list_shard: int
    create: KeyspaceCreate
    retain: KeyspaceRetention
    drop: _etcd_pb2.EtcdEmptyRequest
    copy: KeyspaceImport
    announce: KeyspaceEndpoint
    set_limits: KeyspaceLimits
    def __init__(self, keyspace: _Optional[str] = ..., request: _Optional[_Union[_kv_pb2.RequestId, _Mapping]] = ..., member: _Optional[int] = ..., owner: _Optional[int] = ..., own_leases_only: bool = ..., importing: bool = ..., shard: _Optional[int] = ..., allowed_prefixes: _Optional[_Iterable[bytes]] = ..., omits_deleted_keys: bool = ..., range: _Optional[_Union[_etcd_pb2.EtcdRangeRequest, _Mapping]] = ..., put: _Optional[_Union[_etcd_pb2.EtcdPutRequest, _Mapping]] = ..., delete_range: _Optional[_Union[_etcd_pb2.EtcdDeleteRangeRequest, _Mapping]] = ..., txn: _Optional[_Union[_etcd_pb2.EtcdTxnRequest, _Mapping]] = ..., compact: _Optional[_Union[_etcd_pb2.EtcdCompactionRequest, _Mapping]] = ..., lease_grant: _Optional[_Union[_etcd_pb2.EtcdLeaseGrantRequest, _Mapping]] = ..., lease_revoke: _Optional[_Union[_etcd_pb2.EtcdLeaseRequest, _Mapping]] = ..., lease_keep_alive: _Optional[_Union[_etcd_pb2.EtcdLeaseRequest, _Mapping]] = ..., lease_time_to_live: _Optional[_Union[_etcd_pb2.EtcdLeaseTimeToLiveRequest, _Mapping]] = ..., lease_leases: _Optional[_Union[_etcd_pb2.EtcdEmptyRequest, _Mapping]] = ..., hash: _Optional[_Union[_etcd_pb2.EtcdHashRequest, _Mapping]] = ..., changes: _Optional[_Union[KeyspaceChanges, _Mapping]] = ..., describe: _Optional[_Union[KeyspaceDescribe, _Mapping]] = ..., list_shard: _Optional[int] = ..., create: _Optional[_Union[KeyspaceCreate, _Mapping]] = ..., retain: _Optional[_Union[KeyspaceRetention, _Mapping]] = ..., drop: _Optional[_Union[_etcd_pb2.EtcdEmptyRequest, _Mapping]] = ..., copy: _Optional[_Union[KeyspaceImport, _Mapping]] = ..., announce: _Optional[_Union[KeyspaceEndpoint, _Mapping]] = ..., set_limits: _Optional[_Union[KeyspaceLimits, _Mapping]] = ...) -> None: ...

class KeyspaceResponse(_message.Message):
    __slots__ = ("range", "put", "delete_range", "txn", "lease", "lease_time_to_live", "lease_leases", "hash", "changes", "status", "keyspaces", "done")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    LEASE_TIME_TO_LIVE_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEASES_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    range: _etcd_pb2.EtcdRangeResponse
    put: _etcd_pb2.EtcdPutResponse
    delete_range: _etcd_pb2.EtcdDeleteRangeResponse
    txn: _etcd_pb2.EtcdTxnResponse
    lease: _etcd_pb2.EtcdLeaseResponse
    lease_time_to_live: _etcd_pb2.EtcdLeaseTimeToLiveResponse
    lease_leases: _etcd_pb2.EtcdLeaseLeasesResponse
    hash: _etcd_pb2.EtcdHashResponse
    changes: _etcd_pb2.EtcdWatchResponse
    status: KeyspaceStatus
    keyspaces: KeyspaceList
    done: _etcd_pb2.EtcdHeaderResponse
    def __init__(self, range: _Optional[_Union[_etcd_pb2.EtcdRangeResponse, _Mapping]] = ..., put: _Optional[_Union[_etcd_pb2.EtcdPutResponse, _Mapping]] = ..., delete_range: _Optional[_Union[_etcd_pb2.EtcdDeleteRangeResponse, _Mapping]] = ..., txn: _Optional[_Union[_etcd_pb2.EtcdTxnResponse, _Mapping]] = ..., lease: _Optional[_Union[_etcd_pb2.EtcdLeaseResponse, _Mapping]] = ..., lease_time_to_live: _Optional[_Union[_etcd_pb2.EtcdLeaseTimeToLiveResponse, _Mapping]] = ..., lease_leases: _Optional[_Union[_etcd_pb2.EtcdLeaseLeasesResponse, _Mapping]] = ..., hash: _Optional[_Union[_etcd_pb2.EtcdHashResponse, _Mapping]] = ..., changes: _Optional[_Union[_etcd_pb2.EtcdWatchResponse, _Mapping]] = ..., status: _Optional[_Union[KeyspaceStatus, _Mapping]] = ..., keyspaces: _Optional[_Union[KeyspaceList, _Mapping]] = ..., done: _Optional[_Union[_etcd_pb2.EtcdHeaderResponse, _Mapping]] = ...) -> None: ...

class KeyspaceCollectCommand(_message.Message):
    __slots__ = ("keyspace", "limit", "is_urgent")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    IS_URGENT_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    limit: int
    is_urgent: bool
    def __init__(self, keyspace: _Optional[str] = ..., limit: _Optional[int] = ..., is_urgent: bool = ...) -> None: ...
