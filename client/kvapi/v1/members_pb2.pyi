from kvapi.v1 import access_pb2 as _access_pb2
from kvapi.v1 import backup_pb2 as _backup_pb2
from kvapi.v1 import cluster_pb2 as _cluster_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SplitStep(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SPLIT_STEP_UNSPECIFIED: _ClassVar[SplitStep]
    SPLIT_STEP_FLUSH: _ClassVar[SplitStep]
    SPLIT_STEP_DRAIN: _ClassVar[SplitStep]
    SPLIT_STEP_VOTE: _ClassVar[SplitStep]
SPLIT_STEP_UNSPECIFIED: SplitStep
SPLIT_STEP_FLUSH: SplitStep
SPLIT_STEP_DRAIN: SplitStep
SPLIT_STEP_VOTE: SplitStep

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
    __slots__ = ("epoch", "history", "copies", "level", "members", "shards", "taken", "access", "restoring", "leader_zone", "restored_members", "has_lost_history", "last_backup_s", "last_cut_s", "split", "splits", "split_error")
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
    LAST_CUT_S_FIELD_NUMBER: _ClassVar[int]
    SPLIT_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    SPLIT_ERROR_FIELD_NUMBER: _ClassVar[int]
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
    last_cut_s: int
    split: RunningSplit
    splits: _containers.RepeatedCompositeFieldContainer[FinishedSplit]
    split_error: str
    def __init__(self, epoch: _Optional[int] = ..., history: _Optional[int] = ..., copies: _Optional[int] = ..., level: _Optional[int] = ..., members: _Optional[_Iterable[_Union[MapMember, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[MapShard, _Mapping]]] = ..., taken: _Optional[_Iterable[str]] = ..., access: _Optional[_Union[_access_pb2.AccessRules, _Mapping]] = ..., restoring: bool = ..., leader_zone: _Optional[str] = ..., restored_members: _Optional[_Iterable[str]] = ..., has_lost_history: bool = ..., last_backup_s: _Optional[int] = ..., last_cut_s: _Optional[int] = ..., split: _Optional[_Union[RunningSplit, _Mapping]] = ..., splits: _Optional[_Iterable[_Union[FinishedSplit, _Mapping]]] = ..., split_error: _Optional[str] = ...) -> None: ...

class RunningSplit(_message.Message):
    __slots__ = ("shards", "is_frozen")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    IS_FROZEN_FIELD_NUMBER: _ClassVar[int]
    shards: int
    is_frozen: bool
    def __init__(self, shards: _Optional[int] = ..., is_frozen: bool = ...) -> None: ...

class FinishedSplit(_message.Message):
    __slots__ = ("shards_before", "shards_after", "epoch", "first_index", "first_term")
    SHARDS_BEFORE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_AFTER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    FIRST_TERM_FIELD_NUMBER: _ClassVar[int]
    shards_before: int
    shards_after: int
    epoch: int
    first_index: int
    first_term: int
    def __init__(self, shards_before: _Optional[int] = ..., shards_after: _Optional[int] = ..., epoch: _Optional[int] = ..., first_index: _Optional[int] = ..., first_term: _Optional[int] = ...) -> None: ...

class SplitStepRequest(_message.Message):
    __slots__ = ("message", "step", "shards", "epoch", "within_ms")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    WITHIN_MS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    step: SplitStep
    shards: int
    epoch: int
    within_ms: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., step: _Optional[_Union[SplitStep, str]] = ..., shards: _Optional[int] = ..., epoch: _Optional[int] = ..., within_ms: _Optional[int] = ...) -> None: ...

class SplitVote(_message.Message):
    __slots__ = ("shard", "index", "term", "state_hash", "is_leader")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    IS_LEADER_FIELD_NUMBER: _ClassVar[int]
    shard: int
    index: int
    term: int
    state_hash: int
    is_leader: bool
    def __init__(self, shard: _Optional[int] = ..., index: _Optional[int] = ..., term: _Optional[int] = ..., state_hash: _Optional[int] = ..., is_leader: bool = ...) -> None: ...

class SplitStepResponse(_message.Message):
    __slots__ = ("message", "progress", "votes")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    VOTES_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    progress: _cluster_pb2.SplitProgress
    votes: _containers.RepeatedCompositeFieldContainer[SplitVote]
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., progress: _Optional[_Union[_cluster_pb2.SplitProgress, _Mapping]] = ..., votes: _Optional[_Iterable[_Union[SplitVote, _Mapping]]] = ...) -> None: ...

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
