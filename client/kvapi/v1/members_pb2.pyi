from kvapi.v1 import access_pb2 as _access_pb2
from kvapi.v1 import backup_pb2 as _backup_pb2
from kvapi.v1 import cluster_pb2 as _cluster_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MapMember(_message.Message):
    __slots__ = ("name", "address", "uid", "zone", "plan", "cordoned")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    UID_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    CORDONED_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    uid: str
    zone: str
    plan: _cluster_pb2.MemberPlan
    cordoned: bool
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., uid: _Optional[str] = ..., zone: _Optional[str] = ..., plan: _Optional[_Union[_cluster_pb2.MemberPlan, str]] = ..., cordoned: bool = ...) -> None: ...

class Replicas(_message.Message):
    __slots__ = ("voters", "followers")
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    FOLLOWERS_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[str]
    followers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, voters: _Optional[_Iterable[str]] = ..., followers: _Optional[_Iterable[str]] = ...) -> None: ...

class MapShard(_message.Message):
    __slots__ = ("now", "next")
    NOW_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    now: Replicas
    next: Replicas
    def __init__(self, now: _Optional[_Union[Replicas, _Mapping]] = ..., next: _Optional[_Union[Replicas, _Mapping]] = ...) -> None: ...

class ClusterMap(_message.Message):
    __slots__ = ("epoch", "history", "copies", "level", "members", "shards", "taken", "access", "restoring", "leader_zone", "restored_members", "has_lost_history", "last_backup_s")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    TAKEN_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    RESTORING_FIELD_NUMBER: _ClassVar[int]
    LEADER_ZONE_FIELD_NUMBER: _ClassVar[int]
    RESTORED_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    HAS_LOST_HISTORY_FIELD_NUMBER: _ClassVar[int]
    LAST_BACKUP_S_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    history: int
    copies: int
    level: int
    members: _containers.RepeatedCompositeFieldContainer[MapMember]
    shards: _containers.RepeatedCompositeFieldContainer[MapShard]
    taken: _containers.RepeatedScalarFieldContainer[str]
    access: _access_pb2.AccessRules
    restoring: bool
    leader_zone: str
    restored_members: _containers.RepeatedScalarFieldContainer[str]
    has_lost_history: bool
    last_backup_s: int
    def __init__(self, epoch: _Optional[int] = ..., history: _Optional[int] = ..., copies: _Optional[int] = ..., level: _Optional[int] = ..., members: _Optional[_Iterable[_Union[MapMember, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[MapShard, _Mapping]]] = ..., taken: _Optional[_Iterable[str]] = ..., access: _Optional[_Union[_access_pb2.AccessRules, _Mapping]] = ..., restoring: bool = ..., leader_zone: _Optional[str] = ..., restored_members: _Optional[_Iterable[str]] = ..., has_lost_history: bool = ..., last_backup_s: _Optional[int] = ...) -> None: ...

class ClusterCommand(_message.Message):
    __slots__ = ("expected_epoch", "map")
    EXPECTED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    expected_epoch: int
    map: ClusterMap
    def __init__(self, expected_epoch: _Optional[int] = ..., map: _Optional[_Union[ClusterMap, _Mapping]] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("message", "address", "zone", "map", "prepare_level")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    PREPARE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    address: str
    zone: str
    map: ClusterMap
    prepare_level: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., address: _Optional[str] = ..., zone: _Optional[str] = ..., map: _Optional[_Union[ClusterMap, _Mapping]] = ..., prepare_level: _Optional[int] = ...) -> None: ...

class JoinResponse(_message.Message):
    __slots__ = ("message", "founding", "map", "zone", "level_max")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    LEVEL_MAX_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    founding: str
    map: ClusterMap
    zone: str
    level_max: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., founding: _Optional[str] = ..., map: _Optional[_Union[ClusterMap, _Mapping]] = ..., zone: _Optional[str] = ..., level_max: _Optional[int] = ...) -> None: ...

class Admission(_message.Message):
    __slots__ = ("name", "uid", "address", "zone")
    NAME_FIELD_NUMBER: _ClassVar[int]
    UID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    name: str
    uid: str
    address: str
    zone: str
    def __init__(self, name: _Optional[str] = ..., uid: _Optional[str] = ..., address: _Optional[str] = ..., zone: _Optional[str] = ...) -> None: ...

class Moved(_message.Message):
    __slots__ = ("shard", "replicas", "abandoned", "epoch")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ABANDONED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    shard: int
    replicas: Replicas
    abandoned: bool
    epoch: int
    def __init__(self, shard: _Optional[int] = ..., replicas: _Optional[_Union[Replicas, _Mapping]] = ..., abandoned: bool = ..., epoch: _Optional[int] = ...) -> None: ...

class ChangeRequest(_message.Message):
    __slots__ = ("message", "wish", "admission", "moved", "departed", "access", "new_address", "backup", "by")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    WISH_FIELD_NUMBER: _ClassVar[int]
    ADMISSION_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    DEPARTED_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    NEW_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    wish: _cluster_pb2.ChangeMembersRequest
    admission: Admission
    moved: Moved
    departed: str
    access: _access_pb2.ChangeAccessRequest
    new_address: Admission
    backup: _backup_pb2.RecordBackupRequest
    by: _access_pb2.AccessToken
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., wish: _Optional[_Union[_cluster_pb2.ChangeMembersRequest, _Mapping]] = ..., admission: _Optional[_Union[Admission, _Mapping]] = ..., moved: _Optional[_Union[Moved, _Mapping]] = ..., departed: _Optional[str] = ..., access: _Optional[_Union[_access_pb2.ChangeAccessRequest, _Mapping]] = ..., new_address: _Optional[_Union[Admission, _Mapping]] = ..., backup: _Optional[_Union[_backup_pb2.RecordBackupRequest, _Mapping]] = ..., by: _Optional[_Union[_access_pb2.AccessToken, _Mapping]] = ...) -> None: ...

class ChangeResponse(_message.Message):
    __slots__ = ("message", "answer", "access")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    answer: _cluster_pb2.ChangeMembersResponse
    access: _access_pb2.ChangeAccessResponse
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., answer: _Optional[_Union[_cluster_pb2.ChangeMembersResponse, _Mapping]] = ..., access: _Optional[_Union[_access_pb2.ChangeAccessResponse, _Mapping]] = ...) -> None: ...
