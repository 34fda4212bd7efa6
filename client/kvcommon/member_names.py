"""Translates between the name of a node, such as n3, and the names of its members, such as n3~2.

A member is one data directory of a node, and its name is never reused (invariant 22). People use the node's
name wherever it is unambiguous.
"""

from __future__ import annotations

import re
from collections.abc import Collection

SEPARATOR = "~"
"""Separates a node's name from the number of its data directory. It is not allowed in configured names."""
_LATER_MEMBER = re.compile(rf"[\w.-]+{SEPARATOR}\d+")


def node_of(name: str) -> str:
    """Return a member's configured node name, such as n3 for the member n3~2."""
    return name.partition(SEPARATOR)[0]


def is_named(member: str, name: str) -> bool:
    """Return True if `name` is the name of the member or of its node."""
    return name in (member, node_of(member))


def member_named(name: str, members: Collection[str]) -> str:
    """Return the newest of the members that `name` refers to, or `name` itself if there is none."""
    found = [member for member in members if is_named(member, name)]
    return max(found, key=lambda member: int(member.partition(SEPARATOR)[2] or 1), default=name)


def with_node_names(text: str, members: Collection[str]) -> str:
    """Replace each member's name in `text` by its node's name, unless that node has several members."""
    nodes = [node_of(member) for member in members]

    def shorten(found: re.Match[str]) -> str:
        name = found[0]
        return node_of(name) if name in members and nodes.count(node_of(name)) == 1 else name

    return _LATER_MEMBER.sub(shorten, text)
