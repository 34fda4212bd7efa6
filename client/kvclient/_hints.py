"""Lets a wrong call name the right one. The tables cover the habits of redis-py, etcd's clients and dicts.

docs/translation.md lists the translations for readers.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NoReturn


def _table(*rows: tuple[str, str]) -> dict[str, str]:
    """Return the advice for each name. The first column of a row has names that are separated by spaces."""
    return {name: advice for names, advice in rows for name in names.split()}


_CONNECT = 'use kvclient.connect_sync("kv://HOST:PORT"), or kvclient.connect for asyncio'
_RANGE = "use range(prefix=...), whose items have .key and .value; there are no patterns"
_WATCH = "use watch(key) or watch(prefix=...), and iterate over it"
_DOCUMENT = "store one document with put(key, json=...) and change it with update(key, model, change)"

MODULE = _table(
    ("Redis StrictRedis RedisCluster from_url client Etcd3Client Consul KV KVClient KvClient", _CONNECT),
    ("SyncClient ConnectionPool open", _CONNECT),
    ("asyncio aio connect_async", "use kvclient.connect(uri), which returns a client for asyncio"),
    ("exceptions", "use kvclient.errors, or import the exceptions from kvclient"),
    ("Error RedisError KVError ResponseError", "catch kvclient.KvError, the base of all errors"),
    ("ConnectionError TimeoutError Timeout BusyLoadingError", "catch kvclient.TransientError"),
    ("WatchError", "catch kvclient.Conflict"),
    ("LockError LockNotOwnedError", "catch kvclient.LockTimeout or kvclient.LockLost"),
    ("KeyNotFound NotFound KeyError", "get(key) returns None for a missing key"),
)

CLIENT = _table(
    ("set write store save insert", "use put(key, value), with ttl=SECONDS if the key should expire"),
    ("setex psetex", "use put(key, value, ttl=SECONDS)"),
    (
        "setnx add create put_if_not_exists",
        "use put(key, value, if_revision=0), which may raise CompareFailed",
    ),
    ("replace cas", "use put(key, value, if_revision=found.revision), which may raise CompareFailed"),
    ("getset append setdefault modify", "use update(key, model, change) or run_in_transaction(body)"),
    ("rename renamenx copy msetnx eval evalsha register_script", "use run_in_transaction(body)"),
    ("read fetch getex", "use get(key)"),
    ("get_json json get_model get_as", "use get(key), and .json() or .json(Model) of its result"),
    ("set_json put_json put_model", "use put(key, json=...)"),
    ("mget", "use get_many(keys), which returns a dict"),
    ("mset set_many", "use put_many(items)"),
    ("getdel", "use pop(key)"),
    ("remove unlink rm del_", "use delete(key) or delete_many(keys)"),
    ("flushdb flushall clear delete_range", 'use delete_prefix(prefix), or delete_prefix("", all_keys=True)'),
    ("incr incrby inc", "use increment(key, by)"),
    ("decr decrby decrement", "use increment(key, -by)"),
    ("incrbyfloat", "use update(key, float, change), because increment adds only integers"),
    ("has has_key contains", "use exists(key)"),
    ("ttl pttl expiretime", "use get(key), and .ttl_remaining of its result"),
    ("pexpire expireat pexpireat", "use expire(key, ttl), with seconds from now or a timedelta"),
    ("keys scan scan_iter list ls items values get_prefix get_range get_all", _RANGE),
    ("dbsize size", "use count() or count(prefix=...)"),
    ("pipeline multi", "use txn() for atomic operations, or batch() for independent ones"),
    ("transactions", "use txn().if_(Key(key).value == ...).then(Put(key, value)).commit()"),
    ("pubsub subscribe psubscribe watch_prefix watch_once add_watch_callback", _WATCH),
    ("publish", "use put(key, value), and watch(key) in the subscribers"),
    ("hset hmset hget hmget hgetall hdel hincrby hexists hkeys", f"there are no hashes; {_DOCUMENT}"),
    (
        "sadd srem smembers sismember scard",
        "there are no sets; put one key per member, and use range(prefix=...)",
    ),
    (
        "lpush rpush lpop rpop blpop brpop lrange llen",
        "there are no lists; use put(key, value, sequential=True)",
    ),
    ("zadd zrange zincrby zscore zrem", "there are no sorted sets; see the leaderboard in docs/recipes.md"),
    ("grant lease_grant", "use lease(ttl)"),
    ("select", "use namespace(prefix)"),
    ("info status members", "use ping(), or run kvctl status"),
    ("connect", "use open(), although a client also connects at its first operation"),
    ("aclose disconnect quit", "use close()"),
)

TXN = _table(
    ("execute exec run", "use commit()"),
    ("set put get delete incr increment success", "use then(Put(key, value), Get(key), Delete(key), ...)"),
    ("watch compare when", "use if_(Key(key).revision == ...)"),
    ("otherwise failure", "use else_(...)"),
)
BATCH = {**CLIENT, **_table(("execute exec commit", "use run()"))}
TRANSACTION = {
    **CLIENT,
    **_table(("execute exec commit multi", "the transaction commits when its block ends")),
}
LOCK = _table(
    ("extend reacquire refresh renew", "the client renews a lock by itself; use check() to test it"),
    ("is_acquired", "use owned()"),
    ("lock", "use acquire()"),
    ("unlock", "use release()"),
    ("token", "use .fencing_token"),
)
LEASE = _table(
    ("refresh keepalive keep_alive renew", "the client renews a lease by itself; use check() to test it"),
    ("id", "pass the lease itself, as in put(key, value, lease=lease), or use id_for(key)"),
    ("remaining_ttl", "use .ttl_remaining"),
)
KEY = _table(("version create_revision", "use .exists() or .absent()"), ("mod_revision mod", "use .revision"))
ELECTION = _table(("is_leader proclaim", "use the result of campaign(), or leader()"))
WATCH = _table(("cancel stop unsubscribe", "use close()"), ("listen get_message", "iterate, or use next()"))
VALUE = _table(
    ("decode", "use .text"),
    ("data content body", "use .value for bytes, .text for a str, or .json()"),
    ("mod_revision", "use .revision"),
    ("ttl", "use .ttl_remaining"),
    ("lease_id", "use .lease"),
)

_ARGUMENTS = _table(
    ("ex px exat pxat expire expires expiry", "use ttl=, in seconds or as a timedelta"),
    ("nx", "use if_revision=0, which raises CompareFailed if the key exists"),
    ("xx", "use txn().if_(Key(key).exists()).then(Put(key, value)).commit()"),
    ("keepttl", "use keep_ttl=True"),
    ("get prev_kv", "use txn().then(Get(key), Put(key, value)).commit(), or pop(key) for a delete"),
    ("cas revision mod_revision", "use if_revision= for a write; reads return only the current revision"),
    ("amount delta", "use by="),
    ("model type as_type cls", "decode each result with .json(Model)"),
    ("match pattern", "use prefix=; there are no patterns"),
    ("prefix recurse recursive", "use range(prefix=...) or delete_prefix(prefix)"),
    ("serializable stale", 'use consistency="eventual"'),
    ("compare success failure", "use txn().if_(...).then(...).else_(...).commit()"),
    ("callback", "iterate over the watch, for example on a thread"),
    ("start_revision", "use resume_token="),
    ("blocking blocking_timeout", "use wait_timeout=, where 0 tries once"),
    ("host hosts port url endpoints", _CONNECT),
    ("db namespace", 'put a namespace into the URI, as in "kv://HOST:PORT/myapp"'),
    ("password user username ssl ca_cert", "use credentials=, or ?credentials=DIR in the URI"),
    ("decode_responses", "use .text of each result"),
)
_ARGUMENTS_BY_FUNCTION = {
    ("lock", "timeout"): "use ttl= for the lock's life after a crash, or wait_timeout= to limit the wait",
    ("acquire", "timeout"): "use wait_timeout=",
    ("next", "timeout"): "use wait_timeout=",
    ("connect", "timeout"): "add ?timeout=SECONDS to the URI",
    ("connect_sync", "timeout"): "add ?timeout=SECONDS to the URI",
}
_TOO_MANY_ARGUMENTS = {
    "get": "use default=... for a default, .json(Model) of the result for a model, or get_many(keys)",
    "exists": "use get_many(keys) for several keys",
    "delete": "use delete_many(keys) for several keys",
}


def no_attribute(owner: str, name: str, hints: Mapping[str, str], names: Iterable[str]) -> AttributeError:
    """Return the error for a missing attribute. It gives the advice in `hints`, or else lists `names`."""
    message = f"{owner} has no attribute {name!r}"
    if name.startswith("_"):
        return AttributeError(message)
    advice = hints.get(name)
    if advice is None:
        from difflib import get_close_matches

        public = [known for known in names if not known.startswith("_")]
        close = get_close_matches(name, public, n=1, cutoff=0.75)
        advice = f"did you mean {close[0]}?" if close else f"it has {', '.join(public)}"
    # With `name` set, Python does not append its own suggestion, which for "set" would be "get".
    return AttributeError(f"{message}; {advice}", name=name)


def _wrong_arguments(error: TypeError, function: Callable[..., Any], keywords: Iterable[str]) -> TypeError:
    name = function.__name__
    parameters = {
        key: found for key, found in inspect.signature(function).parameters.items() if key != "self"
    }
    advice = [
        _ARGUMENTS_BY_FUNCTION.get((name, keyword)) or _ARGUMENTS.get(keyword, "")
        for keyword in keywords
        if keyword not in parameters
    ]
    if not advice and "positional argument" in str(error) and "given" in str(error):
        advice = [_TOO_MANY_ARGUMENTS.get(name, "")]
    form = ", ".join(
        f"{key}="
        if found.kind is found.KEYWORD_ONLY
        else f"*{key}"
        if found.kind is found.VAR_POSITIONAL
        else key
        for key, found in parameters.items()
    )
    parts = [str(error).partition(". Did you mean")[0], *filter(None, dict.fromkeys(advice))]
    return TypeError(f"{'; '.join(parts)}. The call is {name}({form}).")


def explains_arguments[Function: Callable[..., Any]](function: Function) -> Function:
    """Wrap a function so that a call with wrong arguments raises a TypeError that names the right ones."""
    if inspect.iscoroutinefunction(function):

        async def run(*arguments: Any, **keywords: Any) -> Any:
            try:
                coroutine = function(*arguments, **keywords)
            except TypeError as error:
                raise _wrong_arguments(error, function, keywords) from None
            return await coroutine

    else:

        def run(*arguments: Any, **keywords: Any) -> Any:  # type: ignore[misc]
            try:
                return function(*arguments, **keywords)
            except TypeError as error:
                if error.__traceback__ and error.__traceback__.tb_next:  # The function's body has raised it.
                    raise
                raise _wrong_arguments(error, function, keywords) from None

    return functools.wraps(function)(run)  # type: ignore[return-value]


def explains_mistakes[Class: type](hints: Mapping[str, str]) -> Callable[[Class], Class]:
    """Return a class decorator that explains missing attributes with `hints`, and wrong arguments.

    Type checkers do not see the added `__getattr__`, so they still report misspelled names.
    """

    def missing(self: object, name: str) -> NoReturn:
        raise no_attribute(type(self).__name__, name, hints, () if name.startswith("_") else dir(self))

    def decorate(cls: Class) -> Class:
        for name, member in list(vars(cls).items()):
            if inspect.isfunction(member) and not name.startswith("_"):
                setattr(cls, name, explains_arguments(member))
        cls.__getattr__ = missing  # type: ignore[attr-defined]
        return cls

    return decorate


def refusal(message: str) -> Callable[..., NoReturn]:
    """Return a method that raises TypeError with `message`, in which {} stands for the name of its class."""

    def refuse(self: object, *_: object) -> NoReturn:
        raise TypeError(message.format(type(self).__name__))

    return refuse


def refuses_blocks[Class: type](message: str) -> Callable[[Class], Class]:
    """Return a class decorator that explains each kind of `with` which the class does not support."""

    def decorate(cls: Class) -> Class:
        for name in ("__enter__", "__exit__", "__aenter__", "__aexit__"):
            if not hasattr(cls, name):
                setattr(cls, name, refusal(message))
        return cls

    return decorate


explains_wrong_with = refuses_blocks(
    "{} does not support this `with`; write `async with` after kvclient.connect, and `with` after "
    "kvclient.connect_sync"
)


def explains_client_mistakes[Class: type](cls: Class) -> Class:
    """Explain the use of a client as a dict, with the wrong kind of `with`, or without `connect`."""
    explains_wrong_with(cls)
    not_a_dict = refusal("{} is not a dict; use get(key), put(key, value), delete(key) or exists(key)")
    for name in ("__getitem__", "__setitem__", "__delitem__", "__contains__"):
        setattr(cls, name, not_a_dict)
    construct = cls.__init__  # type: ignore[misc]

    @functools.wraps(construct)
    def checked(self: object, uri: object = None, *arguments: Any, **keywords: Any) -> None:
        if not hasattr(uri, "endpoints"):
            raise TypeError(f"{cls.__name__} is not created directly; {_CONNECT}")
        construct(self, uri, *arguments, **keywords)

    cls.__init__ = checked  # type: ignore[misc]
    return explains_mistakes(CLIENT)(cls)
