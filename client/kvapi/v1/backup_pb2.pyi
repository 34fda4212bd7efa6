from kvapi.v1 import access_pb2 as _access_pb2
from kvapi.v1 import keyspaces_pb2 as _keyspaces_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BeginBackupRequest(_message.Message):
    __slots__ = ("prefix", "hold_ms", "continuous", "since", "since_generation")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    CONTINUOUS_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    SINCE_GENERATION_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    hold_ms: int
    continuous: bool
    since: _containers.RepeatedScalarFieldContainer[int]
    since_generation: int
    def __init__(self, prefix: _Optional[bytes] = ..., hold_ms: _Optional[int] = ..., continuous: bool = ..., since: _Optional[_Iterable[int]] = ..., since_generation: _Optional[int] = ...) -> None: ...

class BeginBackupResponse(_message.Message):
    __slots__ = ("backup", "header", "held_us")
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    HELD_US_FIELD_NUMBER: _ClassVar[int]
    backup: int
    header: BackupHeader
    held_us: int
    def __init__(self, backup: _Optional[int] = ..., header: _Optional[_Union[BackupHeader, _Mapping]] = ..., held_us: _Optional[int] = ...) -> None: ...

class ReadBackupRequest(_message.Message):
    __slots__ = ("backup", "shard", "number")
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    backup: int
    shard: int
    number: int
    def __init__(self, backup: _Optional[int] = ..., shard: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class ReadBackupResponse(_message.Message):
    __slots__ = ("chunk", "done")
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    chunk: BackupChunk
    done: bool
    def __init__(self, chunk: _Optional[_Union[BackupChunk, _Mapping]] = ..., done: bool = ...) -> None: ...

class KeepBackupRequest(_message.Message):
    __slots__ = ("backup",)
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    backup: int
    def __init__(self, backup: _Optional[int] = ...) -> None: ...

class KeepBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EndBackupRequest(_message.Message):
    __slots__ = ("backup",)
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    backup: int
    def __init__(self, backup: _Optional[int] = ...) -> None: ...

class EndBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RecordBackupRequest(_message.Message):
    __slots__ = ("generation", "taken_ms", "continuous")
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    TAKEN_MS_FIELD_NUMBER: _ClassVar[int]
    CONTINUOUS_FIELD_NUMBER: _ClassVar[int]
    generation: int
    taken_ms: int
    continuous: bool
    def __init__(self, generation: _Optional[int] = ..., taken_ms: _Optional[int] = ..., continuous: bool = ...) -> None: ...

class RecordBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BackupHeader(_message.Message):
    __slots__ = ("release", "cluster_id", "hlc", "cut", "access", "pending_eventual", "losses", "taken_ms", "nodes", "removed_nodes", "sequence_offset", "generation", "lease_times_ms", "since")
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    HLC_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    PENDING_EVENTUAL_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    TAKEN_MS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_NODES_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    LEASE_TIMES_MS_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    release: str
    cluster_id: str
    hlc: int
    cut: _containers.RepeatedScalarFieldContainer[int]
    access: _access_pb2.AccessRules
    pending_eventual: int
    losses: _containers.RepeatedScalarFieldContainer[str]
    taken_ms: int
    nodes: _containers.RepeatedScalarFieldContainer[str]
    removed_nodes: _containers.RepeatedScalarFieldContainer[str]
    sequence_offset: int
    generation: int
    lease_times_ms: _containers.RepeatedScalarFieldContainer[int]
    since: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, release: _Optional[str] = ..., cluster_id: _Optional[str] = ..., hlc: _Optional[int] = ..., cut: _Optional[_Iterable[int]] = ..., access: _Optional[_Union[_access_pb2.AccessRules, _Mapping]] = ..., pending_eventual: _Optional[int] = ..., losses: _Optional[_Iterable[str]] = ..., taken_ms: _Optional[int] = ..., nodes: _Optional[_Iterable[str]] = ..., removed_nodes: _Optional[_Iterable[str]] = ..., sequence_offset: _Optional[int] = ..., generation: _Optional[int] = ..., lease_times_ms: _Optional[_Iterable[int]] = ..., since: _Optional[_Iterable[int]] = ...) -> None: ...

class BackupChunk(_message.Message):
    __slots__ = ("keys", "values", "revisions", "create_revisions", "versions", "hlcs", "ttls_ms", "leases", "keyspaces", "keyspace_revisions", "keyspace_create_revisions", "deleted_keys", "total_keys")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    HLCS_FIELD_NUMBER: _ClassVar[int]
    TTLS_MS_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_CREATE_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    DELETED_KEYS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    revisions: _containers.RepeatedScalarFieldContainer[int]
    create_revisions: _containers.RepeatedScalarFieldContainer[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    hlcs: _containers.RepeatedScalarFieldContainer[int]
    ttls_ms: _containers.RepeatedScalarFieldContainer[int]
    leases: _containers.RepeatedScalarFieldContainer[int]
    keyspaces: _containers.RepeatedCompositeFieldContainer[BackupKeyspace]
    keyspace_revisions: _containers.RepeatedScalarFieldContainer[int]
    keyspace_create_revisions: _containers.RepeatedScalarFieldContainer[int]
    deleted_keys: _containers.RepeatedScalarFieldContainer[bytes]
    total_keys: int
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., values: _Optional[_Iterable[bytes]] = ..., revisions: _Optional[_Iterable[int]] = ..., create_revisions: _Optional[_Iterable[int]] = ..., versions: _Optional[_Iterable[int]] = ..., hlcs: _Optional[_Iterable[int]] = ..., ttls_ms: _Optional[_Iterable[int]] = ..., leases: _Optional[_Iterable[int]] = ..., keyspaces: _Optional[_Iterable[_Union[BackupKeyspace, _Mapping]]] = ..., keyspace_revisions: _Optional[_Iterable[int]] = ..., keyspace_create_revisions: _Optional[_Iterable[int]] = ..., deleted_keys: _Optional[_Iterable[bytes]] = ..., total_keys: _Optional[int] = ...) -> None: ...

class BackupKeyspace(_message.Message):
    __slots__ = ("info", "leases")
    INFO_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    info: _keyspaces_pb2.KeyspaceInfo
    leases: _containers.RepeatedCompositeFieldContainer[BackupLease]
    def __init__(self, info: _Optional[_Union[_keyspaces_pb2.KeyspaceInfo, _Mapping]] = ..., leases: _Optional[_Iterable[_Union[BackupLease, _Mapping]]] = ...) -> None: ...

class BackupLease(_message.Message):
    __slots__ = ("id", "lease", "ttl_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    id: int
    lease: int
    ttl_ms: int
    def __init__(self, id: _Optional[int] = ..., lease: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class BackupTrailer(_message.Message):
    __slots__ = ("keys", "sha256")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    keys: int
    sha256: bytes
    def __init__(self, keys: _Optional[int] = ..., sha256: _Optional[bytes] = ...) -> None: ...

class BackupRecord(_message.Message):
    __slots__ = ("header", "chunk", "trailer")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    TRAILER_FIELD_NUMBER: _ClassVar[int]
    header: BackupHeader
    chunk: BackupChunk
    trailer: BackupTrailer
    def __init__(self, header: _Optional[_Union[BackupHeader, _Mapping]] = ..., chunk: _Optional[_Union[BackupChunk, _Mapping]] = ..., trailer: _Optional[_Union[BackupTrailer, _Mapping]] = ...) -> None: ...
