from kvapi.v1 import backup_pb2 as _backup_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from kvapi.v1 import two_phase_commit_pb2 as _two_phase_commit_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PauseCommitsRequest(_message.Message):
    __slots__ = ("message", "backup_id", "hold_ms")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    backup_id: int
    hold_ms: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., backup_id: _Optional[int] = ..., hold_ms: _Optional[int] = ...) -> None: ...

class PauseCommitsResponse(_message.Message):
    __slots__ = ("message", "shards", "unresolved")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNRESOLVED_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    shards: _containers.RepeatedScalarFieldContainer[int]
    unresolved: _containers.RepeatedCompositeFieldContainer[_two_phase_commit_pb2.TransactionId]
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., shards: _Optional[_Iterable[int]] = ..., unresolved: _Optional[_Iterable[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]]] = ...) -> None: ...

class ResumeCommitsRequest(_message.Message):
    __slots__ = ("message", "backup_id", "prefix", "unresolved", "since", "shards")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    UNRESOLVED_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    backup_id: int
    prefix: bytes
    unresolved: _containers.RepeatedCompositeFieldContainer[_two_phase_commit_pb2.TransactionId]
    since: _containers.RepeatedScalarFieldContainer[int]
    shards: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., backup_id: _Optional[int] = ..., prefix: _Optional[bytes] = ..., unresolved: _Optional[_Iterable[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]]] = ..., since: _Optional[_Iterable[int]] = ..., shards: _Optional[int] = ...) -> None: ...

class CommittedTransaction(_message.Message):
    __slots__ = ("transaction", "succeeded", "committed_at")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    transaction: _two_phase_commit_pb2.TransactionId
    succeeded: bool
    committed_at: int
    def __init__(self, transaction: _Optional[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]] = ..., succeeded: bool = ..., committed_at: _Optional[int] = ...) -> None: ...

class SnapshotVote(_message.Message):
    __slots__ = ("transaction", "anchor", "participants", "matched")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    ANCHOR_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    MATCHED_FIELD_NUMBER: _ClassVar[int]
    transaction: _two_phase_commit_pb2.TransactionId
    anchor: int
    participants: int
    matched: bool
    def __init__(self, transaction: _Optional[_Union[_two_phase_commit_pb2.TransactionId, _Mapping]] = ..., anchor: _Optional[int] = ..., participants: _Optional[int] = ..., matched: bool = ...) -> None: ...

class SnapshotVotes(_message.Message):
    __slots__ = ("votes",)
    VOTES_FIELD_NUMBER: _ClassVar[int]
    votes: _containers.RepeatedCompositeFieldContainer[SnapshotVote]
    def __init__(self, votes: _Optional[_Iterable[_Union[SnapshotVote, _Mapping]]] = ...) -> None: ...

class ResumeCommitsResponse(_message.Message):
    __slots__ = ("message", "applied", "commits", "pending_eventual", "held_us", "sequence_offset", "votes", "lease_times_ms")
    class AppliedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class VotesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: SnapshotVotes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[SnapshotVotes, _Mapping]] = ...) -> None: ...
    class LeaseTimesMsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    PENDING_EVENTUAL_FIELD_NUMBER: _ClassVar[int]
    HELD_US_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    VOTES_FIELD_NUMBER: _ClassVar[int]
    LEASE_TIMES_MS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    applied: _containers.ScalarMap[int, int]
    commits: _containers.RepeatedCompositeFieldContainer[CommittedTransaction]
    pending_eventual: int
    held_us: int
    sequence_offset: int
    votes: _containers.MessageMap[int, SnapshotVotes]
    lease_times_ms: _containers.ScalarMap[int, int]
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., applied: _Optional[_Mapping[int, int]] = ..., commits: _Optional[_Iterable[_Union[CommittedTransaction, _Mapping]]] = ..., pending_eventual: _Optional[int] = ..., held_us: _Optional[int] = ..., sequence_offset: _Optional[int] = ..., votes: _Optional[_Mapping[int, SnapshotVotes]] = ..., lease_times_ms: _Optional[_Mapping[int, int]] = ...) -> None: ...

class ReadSnapshotRequest(_message.Message):
    __slots__ = ("message", "read", "commits")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    read: _backup_pb2.ReadBackupRequest
    commits: _containers.RepeatedCompositeFieldContainer[CommittedTransaction]
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., read: _Optional[_Union[_backup_pb2.ReadBackupRequest, _Mapping]] = ..., commits: _Optional[_Iterable[_Union[CommittedTransaction, _Mapping]]] = ...) -> None: ...

class ReadSnapshotResponse(_message.Message):
    __slots__ = ("message", "read")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    read: _backup_pb2.ReadBackupResponse
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., read: _Optional[_Union[_backup_pb2.ReadBackupResponse, _Mapping]] = ...) -> None: ...

class KeepSnapshotRequest(_message.Message):
    __slots__ = ("message", "backup_id", "keep", "client_alive")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ALIVE_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    backup_id: int
    keep: bool
    client_alive: bool
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., backup_id: _Optional[int] = ..., keep: bool = ..., client_alive: bool = ...) -> None: ...

class KeepSnapshotResponse(_message.Message):
    __slots__ = ("message",)
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ...) -> None: ...
