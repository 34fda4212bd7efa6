from kvapi.v1 import kv_pb2 as _kv_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TransactionState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TRANSACTION_STATE_UNSPECIFIED: _ClassVar[TransactionState]
    TRANSACTION_STATE_INIT: _ClassVar[TransactionState]
    TRANSACTION_STATE_PREPARING: _ClassVar[TransactionState]
    TRANSACTION_STATE_PREPARED: _ClassVar[TransactionState]
    TRANSACTION_STATE_COMMITTING: _ClassVar[TransactionState]
    TRANSACTION_STATE_COMMITTED: _ClassVar[TransactionState]
    TRANSACTION_STATE_ABORTED: _ClassVar[TransactionState]
    TRANSACTION_STATE_FAILED: _ClassVar[TransactionState]
TRANSACTION_STATE_UNSPECIFIED: TransactionState
TRANSACTION_STATE_INIT: TransactionState
TRANSACTION_STATE_PREPARING: TransactionState
TRANSACTION_STATE_PREPARED: TransactionState
TRANSACTION_STATE_COMMITTING: TransactionState
TRANSACTION_STATE_COMMITTED: TransactionState
TRANSACTION_STATE_ABORTED: TransactionState
TRANSACTION_STATE_FAILED: TransactionState

class TransactionId(_message.Message):
    __slots__ = ("start", "id")
    START_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    start: int
    id: bytes
    def __init__(self, start: _Optional[int] = ..., id: _Optional[bytes] = ...) -> None: ...

class TransactionPart(_message.Message):
    __slots__ = ("compare", "then", "otherwise", "traceparent", "writer", "after")
    COMPARE_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    compare: _containers.RepeatedCompositeFieldContainer[_kv_pb2.Compare]
    then: _containers.RepeatedCompositeFieldContainer[_kv_pb2.BatchOperation]
    otherwise: _containers.RepeatedCompositeFieldContainer[_kv_pb2.BatchOperation]
    traceparent: str
    writer: bytes
    after: _containers.RepeatedCompositeFieldContainer[_kv_pb2.OriginPosition]
    def __init__(self, compare: _Optional[_Iterable[_Union[_kv_pb2.Compare, _Mapping]]] = ..., then: _Optional[_Iterable[_Union[_kv_pb2.BatchOperation, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[_kv_pb2.BatchOperation, _Mapping]]] = ..., traceparent: _Optional[str] = ..., writer: _Optional[bytes] = ..., after: _Optional[_Iterable[_Union[_kv_pb2.OriginPosition, _Mapping]]] = ...) -> None: ...

class ResultSource(_message.Message):
    __slots__ = ("shard", "merge_limit")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    MERGE_LIMIT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    merge_limit: int
    def __init__(self, shard: _Optional[int] = ..., merge_limit: _Optional[int] = ...) -> None: ...

class ResponseLayout(_message.Message):
    __slots__ = ("then", "otherwise")
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    then: _containers.RepeatedCompositeFieldContainer[ResultSource]
    otherwise: _containers.RepeatedCompositeFieldContainer[ResultSource]
    def __init__(self, then: _Optional[_Iterable[_Union[ResultSource, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[ResultSource, _Mapping]]] = ...) -> None: ...

class PrepareRequest(_message.Message):
    __slots__ = ("message", "transaction", "shard", "anchor", "participants", "part", "turn", "request", "layout")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    ANCHOR_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    transaction: TransactionId
    shard: int
    anchor: int
    participants: _containers.RepeatedScalarFieldContainer[int]
    part: TransactionPart
    turn: bytes
    request: _kv_pb2.RequestId
    layout: ResponseLayout
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., shard: _Optional[int] = ..., anchor: _Optional[int] = ..., participants: _Optional[_Iterable[int]] = ..., part: _Optional[_Union[TransactionPart, _Mapping]] = ..., turn: _Optional[bytes] = ..., request: _Optional[_Union[_kv_pb2.RequestId, _Mapping]] = ..., layout: _Optional[_Union[ResponseLayout, _Mapping]] = ...) -> None: ...

class PrepareResponse(_message.Message):
    __slots__ = ("message", "state", "why", "index", "matched", "then", "otherwise", "horizon", "served", "executed")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    MATCHED_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    HORIZON_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    EXECUTED_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    state: TransactionState
    why: str
    index: int
    matched: bool
    then: _containers.RepeatedCompositeFieldContainer[_kv_pb2.BatchResult]
    otherwise: _containers.RepeatedCompositeFieldContainer[_kv_pb2.BatchResult]
    horizon: int
    served: _kv_pb2.Served
    executed: bytes
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., state: _Optional[_Union[TransactionState, str]] = ..., why: _Optional[str] = ..., index: _Optional[int] = ..., matched: bool = ..., then: _Optional[_Iterable[_Union[_kv_pb2.BatchResult, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[_kv_pb2.BatchResult, _Mapping]]] = ..., horizon: _Optional[int] = ..., served: _Optional[_Union[_kv_pb2.Served, _Mapping]] = ..., executed: _Optional[bytes] = ...) -> None: ...

class DecideRequest(_message.Message):
    __slots__ = ("message", "transaction", "anchor", "commit", "succeeded", "request", "response", "committed_at")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    ANCHOR_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    transaction: TransactionId
    anchor: int
    commit: bool
    succeeded: bool
    request: _kv_pb2.RequestId
    response: bytes
    committed_at: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., anchor: _Optional[int] = ..., commit: bool = ..., succeeded: bool = ..., request: _Optional[_Union[_kv_pb2.RequestId, _Mapping]] = ..., response: _Optional[bytes] = ..., committed_at: _Optional[int] = ...) -> None: ...

class DecideResponse(_message.Message):
    __slots__ = ("message", "state", "succeeded", "committed_at", "executed", "expired_clock")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    EXECUTED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_CLOCK_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    state: TransactionState
    succeeded: bool
    committed_at: int
    executed: bytes
    expired_clock: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., state: _Optional[_Union[TransactionState, str]] = ..., succeeded: bool = ..., committed_at: _Optional[int] = ..., executed: _Optional[bytes] = ..., expired_clock: _Optional[int] = ...) -> None: ...

class EarlyCommit(_message.Message):
    __slots__ = ("anchor", "anchor_vote", "decided_up_to", "response")
    ANCHOR_FIELD_NUMBER: _ClassVar[int]
    ANCHOR_VOTE_FIELD_NUMBER: _ClassVar[int]
    DECIDED_UP_TO_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    anchor: int
    anchor_vote: int
    decided_up_to: int
    response: bytes
    def __init__(self, anchor: _Optional[int] = ..., anchor_vote: _Optional[int] = ..., decided_up_to: _Optional[int] = ..., response: _Optional[bytes] = ...) -> None: ...

class ResolveRequest(_message.Message):
    __slots__ = ("message", "transaction", "shard", "commit", "succeeded", "committed_at", "early")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    transaction: TransactionId
    shard: int
    commit: bool
    succeeded: bool
    committed_at: int
    early: EarlyCommit
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., shard: _Optional[int] = ..., commit: bool = ..., succeeded: bool = ..., committed_at: _Optional[int] = ..., early: _Optional[_Union[EarlyCommit, _Mapping]] = ...) -> None: ...

class ResolveResponse(_message.Message):
    __slots__ = ("message",)
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ...) -> None: ...

class CollectRequest(_message.Message):
    __slots__ = ("message", "shard", "part")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    shard: int
    part: TransactionPart
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., shard: _Optional[int] = ..., part: _Optional[_Union[TransactionPart, _Mapping]] = ...) -> None: ...

class CollectResponse(_message.Message):
    __slots__ = ("message", "matched", "then", "otherwise", "fingerprint", "served")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    MATCHED_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    matched: bool
    then: _containers.RepeatedCompositeFieldContainer[_kv_pb2.BatchResult]
    otherwise: _containers.RepeatedCompositeFieldContainer[_kv_pb2.BatchResult]
    fingerprint: int
    served: _kv_pb2.Served
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., matched: bool = ..., then: _Optional[_Iterable[_Union[_kv_pb2.BatchResult, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[_kv_pb2.BatchResult, _Mapping]]] = ..., fingerprint: _Optional[int] = ..., served: _Optional[_Union[_kv_pb2.Served, _Mapping]] = ...) -> None: ...

class TransactionStatusRequest(_message.Message):
    __slots__ = ("message", "transaction", "shard", "push")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    PUSH_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    transaction: TransactionId
    shard: int
    push: bool
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., transaction: _Optional[_Union[TransactionId, _Mapping]] = ..., shard: _Optional[int] = ..., push: bool = ...) -> None: ...

class TransactionStatusResponse(_message.Message):
    __slots__ = ("message", "state", "succeeded", "committed_at", "vote", "participants", "layout", "response")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    VOTE_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    state: TransactionState
    succeeded: bool
    committed_at: int
    vote: PrepareResponse
    participants: _containers.RepeatedScalarFieldContainer[int]
    layout: ResponseLayout
    response: bytes
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., state: _Optional[_Union[TransactionState, str]] = ..., succeeded: bool = ..., committed_at: _Optional[int] = ..., vote: _Optional[_Union[PrepareResponse, _Mapping]] = ..., participants: _Optional[_Iterable[int]] = ..., layout: _Optional[_Union[ResponseLayout, _Mapping]] = ..., response: _Optional[bytes] = ...) -> None: ...
