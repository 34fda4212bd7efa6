"""Generates the reference of the gRPC API from protos/.

The descriptors in client/kvapi have no comments, so these come from the text of the files.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    ServiceDescriptorProto,
)

from kvnode.api.auth.policy import POLICIES
from tools.proto import PROTOS
from tools.reference.text import blocks, definitions, link, paragraphs, prose, wrap

PACKAGE = ".kvapi.v1."
PUBLIC_PAGE = "grpc.md"
PEER_PAGE = "peer_grpc.md"
_DECLARATION = re.compile(r"(?:service|message|enum|rpc) (\w+)|(?:.* )?(\w+) = -?\d")
"""Matches a line that declares a name: a definition, a method, a field or the value of an enum."""


def sections() -> dict[str, str]:
    """Return the services for clients with all types that they use, and separately everything else."""
    api = Api()
    return {"public API": api.page(PUBLIC_PAGE), "peer API": api.page(PEER_PAGE)}


class Api:
    """The services, messages and enums of all files, with their comments."""

    def __init__(self) -> None:
        self.definitions: dict[str, Any] = {}
        """The descriptor of each service, message and enum, by its name without the package."""
        self.comments: dict[str, str] = {}
        """The comment of each definition and of each of its members, such as "PutRequest.key"."""
        # Most readers look for the key-value API.
        for path in sorted(PROTOS.rglob("*.proto"), key=lambda path: (path.stem != "kv", path.name)):
            self.comments.update(comments_of(path.read_text(encoding="utf-8")))
            file = import_module(f"kvapi.v1.{path.stem}_pb2").DESCRIPTOR
            for name, descriptor in _walk(FileDescriptorProto.FromString(file.serialized_pb), ""):
                self.definitions[name] = descriptor
        self.public: set[str] = set()
        """The services that clients may call, and all types that they use."""
        for method, policy in POLICIES.items():
            if policy.permission != "peer":
                self._add_public(method.split("/")[1].removeprefix(PACKAGE[1:]))

    def _add_public(self, name: str) -> None:
        if name in self.public or name not in self.definitions:
            return
        self.public.add(name)
        descriptor = self.definitions[name]
        used = [field.type_name for field in getattr(descriptor, "field", ())]
        for method in getattr(descriptor, "method", ()):
            used += [method.input_type, method.output_type]
        for type_name in used:
            self._add_public(type_name.removeprefix(PACKAGE))

    def _page_of(self, name: str) -> str:
        return PUBLIC_PAGE if name in self.public else PEER_PAGE

    def page(self, page: str) -> str:
        """Return the definitions that belong on `page`."""
        parts = []
        for title, kind, members in (
            ("Services", ServiceDescriptorProto, self._methods),
            ("Messages", DescriptorProto, self._fields),
            ("Enums", EnumDescriptorProto, self._values),
        ):
            parts.append(f"## {title}")
            for name, descriptor in self.definitions.items():
                if isinstance(descriptor, kind) and self._page_of(name) == page and not self._is_map(name):
                    parts += [f"### {name}", paragraphs(self.comments[name]), members(name, page)]
        return blocks(*parts)

    def _methods(self, service: str, page: str) -> str:
        parts = []
        for method in self.definitions[service].method:
            name = f"{service}.{method.name}"
            request = "stream of " * method.client_streaming + self._link(method.input_type, page)
            response = "stream of " * method.server_streaming + self._link(method.output_type, page)
            parts += [f"#### {name}", wrap(f"{request} → {response}"), paragraphs(self.comments[name])]
        return blocks(*parts)

    def _fields(self, name: str, page: str) -> str:
        message = self.definitions[name]
        entries = []
        for field in message.field:
            kind = self._type(field, page)
            if field.HasField("oneof_index") and not field.proto3_optional:
                kind += f", oneof `{message.oneof_decl[field.oneof_index].name}`"
            comment = self.comments[f"{name}.{field.name}"]
            entries.append((f"`{field.name} = {field.number}` ({kind})", prose(comment)))
        return definitions(entries) or "This message has no fields."

    def _values(self, name: str, page: str) -> str:
        return definitions(
            (f"`{value.name} = {value.number}`", prose(self.comments[f"{name}.{value.name}"]))
            for value in self.definitions[name].value
        )

    def _is_map(self, name: str) -> bool:
        descriptor = self.definitions.get(name)
        return isinstance(descriptor, DescriptorProto) and descriptor.options.map_entry

    def _type(self, field: FieldDescriptorProto, page: str) -> str:
        name = field.type_name.removeprefix(PACKAGE)
        if self._is_map(name):
            key, value = (self._type(part, page) for part in self.definitions[name].field)
            return f"map from {key} to {value}"
        scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
        label = "repeated " if field.label == field.LABEL_REPEATED else "optional " * field.proto3_optional
        return label + (self._link(field.type_name, page) if name else scalar)

    def _link(self, type_name: str, page: str) -> str:
        name = type_name.removeprefix(PACKAGE)
        return link(name, "" if self._page_of(name) == page else self._page_of(name))


def comments_of(proto: str) -> Iterator[tuple[str, str]]:
    """Yield each name that a file declares, with the comment before it. A line may declare only one name."""
    scopes: list[str] = []  # A oneof has the empty name, because its fields belong to the message.
    comment = ""
    for line in map(str.strip, proto.splitlines()):
        if line.startswith("//"):
            comment += line.removeprefix("//") + "\n"
            continue
        declared = _DECLARATION.match(line)
        name = declared[1] or declared[2] if declared else ""
        if name:
            yield ".".join(filter(None, [*scopes, name])), textwrap.dedent(comment)
        if line.endswith("{"):
            scopes.append(name)
        elif line.startswith("}"):
            scopes.pop()
        comment = ""


_CHILDREN = {
    FileDescriptorProto: ("service", "message_type", "enum_type"),
    DescriptorProto: ("nested_type", "enum_type"),
}


def _walk(parent: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the name and the descriptor of each service, message and enum below `parent`."""
    for attribute in _CHILDREN.get(type(parent), ()):
        for child in getattr(parent, attribute):
            yield prefix + child.name, child
            yield from _walk(child, f"{prefix}{child.name}.")
