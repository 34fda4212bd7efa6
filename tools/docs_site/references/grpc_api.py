"""Generates the reference of the gRPC API from protos/.

The descriptors in client/kvapi have no comments, so buf compiles the files again.
"""

from __future__ import annotations

import itertools
import subprocess
import textwrap
from collections.abc import Iterator
from typing import Any

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    ServiceDescriptorProto,
)

from kvnode.api.auth.policy import POLICIES
from tools import proto
from tools.docs_site.pages import SiteError
from tools.docs_site.references.text import blocks, prose, table

PACKAGE = ".kvapi.v1."
PUBLIC_PAGE = "grpc.md"
PEER_PAGE = "peer_grpc.md"


def sections() -> dict[str, str]:
    """Return the services for clients with all types that they use, and separately everything else."""
    api = Api(_compile())
    return {
        "reference of the public API": api.page(PUBLIC_PAGE),
        "reference of the peer API": api.page(PEER_PAGE),
    }


def _compile() -> FileDescriptorSet:
    buf, error = proto.install_buf()
    if error:
        raise SiteError(error)
    command = [buf, "build", proto.PROTOS, "--as-file-descriptor-set", "--output=-"]
    return FileDescriptorSet.FromString(subprocess.check_output(command))


class Api:
    """The services, messages and enums of all files, with their comments."""

    def __init__(self, descriptors: FileDescriptorSet) -> None:
        self.definitions: dict[str, Any] = {}
        """The descriptor of each service, message and enum, by its name without the package."""
        self.comments: dict[str, str] = {}
        """The comment of each definition and of each of its members, such as "PutRequest.key"."""
        # Most readers look for the key-value API.
        for file in sorted(descriptors.file, key=lambda file: not file.name.endswith("/kv.proto")):
            comments = {tuple(place.path): place.leading_comments for place in file.source_code_info.location}
            for name, descriptor, path in _walk(file, "", ()):
                self.comments[name] = textwrap.dedent(comments.get(path, ""))
                if isinstance(descriptor, ServiceDescriptorProto | DescriptorProto | EnumDescriptorProto):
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
                    parts += [f"### {name} {{#{name}}}", self._comment(name), members(name)]
        return blocks(*parts)

    def _comment(self, name: str) -> str:
        """Return a comment as Markdown. Its indented lines are laid out by hand, so they become code."""
        parts = []
        for indented, lines in itertools.groupby(
            self.comments[name].splitlines(), lambda line: line[:1] == " "
        ):
            text = "\n".join(lines)
            parts.append(f"```text\n{textwrap.dedent(text)}\n```" if indented else prose(text))
        return blocks(*parts)

    def _methods(self, service: str) -> str:
        parts = []
        for method in self.definitions[service].method:
            name = f"{service}.{method.name}"
            request = "stream of " * method.client_streaming + self._link(method.input_type)
            response = "stream of " * method.server_streaming + self._link(method.output_type)
            parts += [f"#### {name} {{#{name}}}", f"{request} → {response}", self._comment(name)]
        return blocks(*parts)

    def _fields(self, name: str) -> str:
        message = self.definitions[name]
        rows = []
        for field in message.field:
            kind = self._type(field)
            if field.HasField("oneof_index") and not field.proto3_optional:
                kind += f" (oneof `{message.oneof_decl[field.oneof_index].name}`)"
            rows.append(
                (f"`{field.name}`", str(field.number), kind, prose(self.comments[f"{name}.{field.name}"]))
            )
        return table(("Field", "Number", "Type", "Description"), rows) or "This message has no fields."

    def _values(self, name: str) -> str:
        rows = [
            (f"`{value.name}`", str(value.number), prose(self.comments[f"{name}.{value.name}"]))
            for value in self.definitions[name].value
        ]
        return table(("Value", "Number", "Description"), rows)

    def _is_map(self, name: str) -> bool:
        descriptor = self.definitions.get(name)
        return isinstance(descriptor, DescriptorProto) and descriptor.options.map_entry

    def _type(self, field: FieldDescriptorProto) -> str:
        name = field.type_name.removeprefix(PACKAGE)
        if self._is_map(name):
            key, value = map(self._type, self.definitions[name].field)
            return f"map from {key} to {value}"
        scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
        label = "repeated " if field.label == field.LABEL_REPEATED else "optional " * field.proto3_optional
        return label + (self._link(field.type_name) if name else f"`{scalar}`")

    def _link(self, type_name: str) -> str:
        name = type_name.removeprefix(PACKAGE)
        return f"[`{name}`]({self._page_of(name)}#{name})"


_CHILDREN = {
    FileDescriptorProto: ("service", "message_type", "enum_type"),
    ServiceDescriptorProto: ("method",),
    DescriptorProto: ("field", "nested_type", "enum_type"),
    EnumDescriptorProto: ("value",),
}


def _walk(parent: Any, prefix: str, path: tuple[int, ...]) -> Iterator[tuple[str, Any, tuple[int, ...]]]:
    """Yield the name, the descriptor and the path in `SourceCodeInfo` of everything below `parent`."""
    for attribute in _CHILDREN.get(type(parent), ()):
        number = parent.DESCRIPTOR.fields_by_name[attribute].number
        for index, child in enumerate(getattr(parent, attribute)):
            child_path = (*path, number, index)
            yield prefix + child.name, child, child_path
            yield from _walk(child, f"{prefix}{child.name}.", child_path)
