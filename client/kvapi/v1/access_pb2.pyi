from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AccessRole(_message.Message):
    __slots__ = ("name", "read", "write", "operate", "admin")
    NAME_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    OPERATE_FIELD_NUMBER: _ClassVar[int]
    ADMIN_FIELD_NUMBER: _ClassVar[int]
    name: str
    read: _containers.RepeatedScalarFieldContainer[bytes]
    write: _containers.RepeatedScalarFieldContainer[bytes]
    operate: bool
    admin: bool
    def __init__(self, name: _Optional[str] = ..., read: _Optional[_Iterable[bytes]] = ..., write: _Optional[_Iterable[bytes]] = ..., operate: bool = ..., admin: bool = ...) -> None: ...

class AccessUser(_message.Message):
    __slots__ = ("name", "roles", "number", "suspended", "first_number")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    FIRST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    number: int
    suspended: bool
    first_number: int
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., number: _Optional[int] = ..., suspended: bool = ..., first_number: _Optional[int] = ...) -> None: ...

class AccessToken(_message.Message):
    __slots__ = ("id", "user", "sha256", "expires_ms", "created_ms", "salt", "from_password")
    ID_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    FROM_PASSWORD_FIELD_NUMBER: _ClassVar[int]
    id: str
    user: str
    sha256: bytes
    expires_ms: int
    created_ms: int
    salt: bytes
    from_password: bool
    def __init__(self, id: _Optional[str] = ..., user: _Optional[str] = ..., sha256: _Optional[bytes] = ..., expires_ms: _Optional[int] = ..., created_ms: _Optional[int] = ..., salt: _Optional[bytes] = ..., from_password: bool = ...) -> None: ...

class AccessPassword(_message.Message):
    __slots__ = ("user", "password", "token", "same_as")
    USER_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SAME_AS_FIELD_NUMBER: _ClassVar[int]
    user: str
    password: str
    token: AccessToken
    same_as: str
    def __init__(self, user: _Optional[str] = ..., password: _Optional[str] = ..., token: _Optional[_Union[AccessToken, _Mapping]] = ..., same_as: _Optional[str] = ...) -> None: ...

class AccessRules(_message.Message):
    __slots__ = ("epoch", "roles", "users", "tokens", "last_number", "closed_keyspaces")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    LAST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    CLOSED_KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    roles: _containers.RepeatedCompositeFieldContainer[AccessRole]
    users: _containers.RepeatedCompositeFieldContainer[AccessUser]
    tokens: _containers.RepeatedCompositeFieldContainer[AccessToken]
    last_number: int
    closed_keyspaces: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, epoch: _Optional[int] = ..., roles: _Optional[_Iterable[_Union[AccessRole, _Mapping]]] = ..., users: _Optional[_Iterable[_Union[AccessUser, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[AccessToken, _Mapping]]] = ..., last_number: _Optional[int] = ..., closed_keyspaces: _Optional[_Iterable[str]] = ...) -> None: ...

class WhoAmIRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WhoAmIResponse(_message.Message):
    __slots__ = ("caller", "credential", "expires_ms", "may")
    CALLER_FIELD_NUMBER: _ClassVar[int]
    CREDENTIAL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    MAY_FIELD_NUMBER: _ClassVar[int]
    caller: str
    credential: str
    expires_ms: int
    may: AccessRole
    def __init__(self, caller: _Optional[str] = ..., credential: _Optional[str] = ..., expires_ms: _Optional[int] = ..., may: _Optional[_Union[AccessRole, _Mapping]] = ...) -> None: ...

class ListAccessRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListAccessResponse(_message.Message):
    __slots__ = ("rules",)
    RULES_FIELD_NUMBER: _ClassVar[int]
    rules: AccessRules
    def __init__(self, rules: _Optional[_Union[AccessRules, _Mapping]] = ...) -> None: ...

class ChangeAccessRequest(_message.Message):
    __slots__ = ("set_role", "delete_role", "set_user", "delete_user", "add_token", "revoke_token", "resume_users", "set_password", "open_port")
    SET_ROLE_FIELD_NUMBER: _ClassVar[int]
    DELETE_ROLE_FIELD_NUMBER: _ClassVar[int]
    SET_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_USER_FIELD_NUMBER: _ClassVar[int]
    ADD_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REVOKE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RESUME_USERS_FIELD_NUMBER: _ClassVar[int]
    SET_PASSWORD_FIELD_NUMBER: _ClassVar[int]
    OPEN_PORT_FIELD_NUMBER: _ClassVar[int]
    set_role: AccessRole
    delete_role: str
    set_user: AccessUser
    delete_user: str
    add_token: AccessToken
    revoke_token: str
    resume_users: UserNames
    set_password: AccessPassword
    open_port: str
    def __init__(self, set_role: _Optional[_Union[AccessRole, _Mapping]] = ..., delete_role: _Optional[str] = ..., set_user: _Optional[_Union[AccessUser, _Mapping]] = ..., delete_user: _Optional[str] = ..., add_token: _Optional[_Union[AccessToken, _Mapping]] = ..., revoke_token: _Optional[str] = ..., resume_users: _Optional[_Union[UserNames, _Mapping]] = ..., set_password: _Optional[_Union[AccessPassword, _Mapping]] = ..., open_port: _Optional[str] = ...) -> None: ...

class UserNames(_message.Message):
    __slots__ = ("names",)
    NAMES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, names: _Optional[_Iterable[str]] = ...) -> None: ...

class ChangeAccessResponse(_message.Message):
    __slots__ = ("changed", "untold")
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    UNTOLD_FIELD_NUMBER: _ClassVar[int]
    changed: bool
    untold: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, changed: bool = ..., untold: _Optional[_Iterable[str]] = ...) -> None: ...
