"""Names the right command line for one that follows the habits of etcdctl, consul or redis-cli.

These are hints and not aliases, so that each operation keeps one name. docs/translation.md has a table.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

_RANGE = "use `kvctl range PREFIX`"
_BETWEEN = "`kvctl range --start KEY --end KEY`"
_TTL = "`kvctl put KEY VALUE --ttl 30s`"
_ABSENT = "`kvctl cas KEY VALUE --absent`"
_CAS = "`kvctl cas KEY VALUE --if-revision 7`"
_DELETE_PREFIX = "use `kvctl del --prefix PREFIX`"
_ROLES = "`kvctl role set NAME --read PREFIX --write PREFIX`"

COMMAND_HINTS = {
    # Keys.
    "kv": "leave out kv, as in `kvctl get KEY`, `kvctl put KEY VALUE` and `kvctl del KEY`",
    "keys, scan, list, get --prefix, get --recursive, get -recurse, kv get -recurse, range --prefix, "
    "ls --prefix, range -recurse, ls -recurse": _RANGE,
    "get --keys-only, get -keys, kv get -keys": "use `kvctl range PREFIX --keys-only`",
    "get --count-only, dbsize": "use `kvctl range PREFIX --count`",
    "get --limit": "use `kvctl range PREFIX --limit 10`",
    "get --from-key": "use `kvctl range --start KEY`",
    "get --order, get --sort-by": "ranges are sorted by key; use `kvctl range PREFIX --reverse` to descend",
    "get EXTRA, mget": f"`kvctl get KEY` reads one key; for a range, use {_BETWEEN}",
    "get --print-value-only": "`kvctl get KEY` prints only the value",
    "get --rev": "only keyspaces keep a history; use `kvctl get KEY --at 7`",
    "get --consistency, get -stale": "to read from any replica, use `kvctl get KEY --consistency eventual`",
    "ttl, pttl, type, get -detailed, kv get -detailed": "`kvctl get KEY -o json` shows all metadata",
    "exists": "`kvctl get KEY` exits with code 1 if the key does not exist",
    "put EXTRA, set EXTRA": f"quote a value that has spaces; for EX use {_TTL}, and for NX use {_ABSENT}",
    "setex, psetex, put --lease, lease grant": f"give the key its own TTL with {_TTL}",
    "put --ignore-lease": "use `kvctl put KEY VALUE --keep-ttl`",
    "setnx": f"use {_ABSENT}",
    "put -cas, kv put -cas": f"use {_CAS}",
    "mset, multi, exec, txn -i, txn --interactive": "use `kvctl txn run FILE`, whose help explains the file",
    "getdel, del --prev-kv": "use `kvctl pop KEY`",
    "unlink": "use `kvctl del KEY`",
    "flushall, flushdb, del --prefix, delete --prefix, rm --prefix, del -recurse, delete -recurse, "
    "kv delete -recurse, rm --recursive": _DELETE_PREFIX,
    "del --from-key": f"kvctl deletes by key or by prefix; {_DELETE_PREFIX}",
    "incrby, decr, decrby": "use `kvctl incr KEY 5`, or `kvctl incr KEY -1` to subtract",
    "pexpire": "use `kvctl expire KEY 500ms`",
    "watch --prefix, subscribe, psubscribe, monitor": "use `kvctl watch PREFIX`",
    "watch --prev-kv": "use `kvctl watch PREFIX --previous`",
    "watch --rev": "use `kvctl watch PREFIX --resume TOKEN`, with the resume_token that -o json prints",
    "watch EXTRA": "use `kvctl watch PREFIX`, or `kvctl watch KEY --exact` for one key",
    # Leases and locks.
    "lease timetolive": "use `kvctl lease list`",
    "lease keep-alive": "use `kvctl expire KEY 30s` to extend a key's TTL",
    "lease revoke ARGUMENT": "`kvctl lease revoke 7` takes a decimal id from `kvctl lease list`",
    "lock ARGUMENT, elect": "`kvctl lock NAME -- COMMAND` runs a command while it holds the lock",
    "locks": "`kvctl lease list` shows the keys of locks, and `kvctl ui` their holders and waiters",
    # The cluster.
    "member, members, nodes, cluster nodes, operator raft": "use `kvctl node list`",
    "member add, join": "use `kvctl node add NODE=HOST:PORT`",
    "member remove, leave, force-leave": "use `kvctl node remove NODE`",
    "member promote": "after `kvctl node add NODE=HOST:PORT`, the cluster promotes the node by itself",
    "endpoint, info, cluster info": "use `kvctl status`",
    "endpoint health, alarm": "use `kvctl health`",
    "move-leader": "each shard has its own leader; use `kvctl transfer-leader 0 NODE`",
    "snapshot, save, bgsave": "use `kvctl backup save PATH`",
    "snapshot status, snapshot inspect": "use `kvctl backup verify PATH`",
    "snapshot restore, restore COMMAND": "`kvnode restore --help` explains how to restore a cluster, and "
    "`kvctl restore plan SOURCE --prefix PREFIX` restores keys into a running one",
    "defrag": "nodes reclaim space by themselves; to do it now, use `kvctl node compact`",
    "compaction, compact": "only keyspaces keep a history; use `kvctl etcd set NAME --history-age 1h`",
    "check": "use `kvctl bench`",
    "slowlog": "use `kvctl trace list`",
    "version": "use `kvctl --version`",
    "help": "use `kvctl --help`",
    # Users and roles.
    "user add, user grant-role, user revoke-role": "`kvctl user set NAME ROLE` sets all roles of a user",
    "user get": "use `kvctl user list`",
    "user passwd": "users have certificates or tokens; use `kvctl token new USER`",
    "role add, role grant-permission, role revoke-permission": f"{_ROLES} sets all permissions of a role",
    "role get": "use `kvctl role list`",
    "auth, acl": "`kvctl cert new CLUSTER NODE=HOST:PORT` sets up a secure cluster; see also `kvctl whoami`",
}
"""The hint for each guess. A guess is the first words of a command line, and options from anywhere in it.

Capitals restrict a guess to one kind of error: an EXTRA argument, a wrong ARGUMENT or an unknown COMMAND.
"""
OPTION_HINTS = {
    "--write-out, --format, -format, --json": "for JSON, pass -o json, as in `kvctl get KEY -o json`",
    "--cacert, --cert, --key, --tls, -ca-file": "put ca.crt, tls.crt and tls.key into a directory, and pass "
    "it as in `kvctl get KEY --credentials DIR`",
    "-a, --user, --password, --pass, --token, -token": "users have certificates or tokens; set "
    "KVCLIENT_TOKEN, or pass a directory as in `kvctl get KEY --credentials DIR`",
    "--command-timeout, --dial-timeout": "pass --timeout, as in `kvctl get KEY --timeout 30s`",
    "-h, -p, -u, --host, --port, --endpoint, --url, -http-addr": "use `kvctl get KEY -e HOST:7401`",
}
"""The hint for each option that the parser has rejected."""
MISREAD_OPTIONS = {
    "-recurse",
    "-detailed",
    "-stale",
    "-keys",
    "-cas",
    "-format",
    "-token",
    "-ca-file",
    "-http-addr",
}
"""consul's options, which the parser could accept as short ones: -recurse as -r -e curse."""
_COMMON_OPTIONS = {"-e", "--endpoints", "--credentials", "-d", "--dir", "-o", "--output", "-t", "--timeout"}
_WRITE_OUT = re.compile("-w=?(json|table|simple|fields)")
"""Matches etcdctl's short form of --write-out. In kvctl, -w is --wait or --watch."""


def misread_option(arguments: Sequence[str]) -> str:
    """Return an option of another program that the parser must not see, or ""."""
    if len(arguments) > 2 and arguments[0] == "-h":  # In redis-cli, this is the host and not the help.
        return "-h"
    return min(_split(arguments)[1] & MISREAD_OPTIONS, default="")


def hint_for(arguments: Sequence[str], message: str) -> str:
    """Return the hint for a command line that the parser has rejected with `message`, or ""."""
    words, options = _split(arguments)
    # Some commands have options such as --port, so these count only if the parser has rejected them.
    rejected = {"--write-out"} & options | set(re.findall(r"No such option: (\S+)", message))
    if "extra argument" in message and not rejected:
        options.add("EXTRA")
    if not rejected and not re.search(r"'--\w", message):
        options.add("ARGUMENT")
    if message.startswith("No such command"):
        options.add("COMMAND")
    matches = []
    for guesses, hint in COMMAND_HINTS.items():
        for parts in map(str.split, guesses.split(", ")):
            first = [part for part in parts if part.islower() and not part.startswith("-")]
            if words[: len(first)] == first and options.issuperset(parts[len(first) :]):
                matches.append((len(parts), hint))
    # The longest guess wins. Among equals, a later entry such as --keys-only refines an earlier one.
    hints = [hint for _, hint in sorted(matches, key=lambda match: match[0])[-1:]]
    if not hints and (command := re.match(r"No such command '([A-Z]+)'", message)):
        hints.append(f"commands are in lower case, as in `kvctl {command[1].lower()}`")
    hints += [hint for names, hint in OPTION_HINTS.items() if rejected.intersection(names.split(", "))]
    return "; ".join(hints)


def _split(arguments: Sequence[str]) -> tuple[list[str], set[str]]:
    """Return the words and the names of the options up to `--`. This skips the values of common options."""
    words = []
    options = set()
    for before, argument, after in zip(["", *arguments], arguments, [*arguments[1:], ""], strict=False):
        if argument == "--":
            break
        if _WRITE_OUT.fullmatch(argument + after * (argument == "-w")):
            options.add("--write-out")
        elif argument.startswith("-"):
            options.add(argument.partition("=")[0])
        elif before not in _COMMON_OPTIONS:
            words.append(argument.lower())
    return words, options
