"""Generates kvnode/codec/messages.py from the protobuf descriptors.

    python tools/codec.py generate
    python tools/codec.py check

Each message in `ROOTS`, and each message that it contains, becomes a plain class with `encode` and `decode`.
mypyc compiles such a class to a C struct, whose fields are far cheaper to use than those of a library message
(docs/adr/0020-compiled-fast-path.md).
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor

from kvapi.v1 import (
    etcd_pb2,
    failure_detection_pb2,
    keyspaces_pb2,
    kv_pb2,
    members_pb2,
    relay_pb2,
    replication_pb2,
    two_phase_commit_pb2,
)

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / "kvnode/codec/messages.py"

ROOTS: tuple[Any, ...] = (
    failure_detection_pb2.HeartbeatRequest,
    failure_detection_pb2.HeartbeatResponse,
    keyspaces_pb2.KeyspaceResponse,
    kv_pb2.BatchRequest,
    kv_pb2.BatchResponse,
    kv_pb2.DeletePrefixRequest,
    kv_pb2.DeletePrefixResponse,
    kv_pb2.SessionToken,
    kv_pb2.TxnRequest,
    kv_pb2.TxnResponse,
    relay_pb2.RelayRequest,
    relay_pb2.RelayResponse,
    replication_pb2.AppendRequest,
    replication_pb2.AppendResponse,
    replication_pb2.Command,
    replication_pb2.EndedTransaction,
    replication_pb2.KeyspaceDeletion,
    replication_pb2.PreparedTransaction,
    replication_pb2.ReadIndexRequest,
    replication_pb2.ReadIndexResponse,
    replication_pb2.WriteOrder,
    two_phase_commit_pb2.CollectRequest,
    two_phase_commit_pb2.CollectResponse,
    two_phase_commit_pb2.DecideRequest,
    two_phase_commit_pb2.DecideResponse,
    two_phase_commit_pb2.PrepareRequest,
    two_phase_commit_pb2.PrepareResponse,
    two_phase_commit_pb2.ResolveRequest,
    two_phase_commit_pb2.ResolveResponse,
    two_phase_commit_pb2.TransactionStatusRequest,
    two_phase_commit_pb2.TransactionStatusResponse,
)
"""The messages that requests use often."""
LIBRARY: tuple[Any, ...] = (
    failure_detection_pb2.Progress,
    kv_pb2.OperationError,
    members_pb2.ClusterCommand,
    members_pb2.ClusterMap,
    replication_pb2.ConfigureCommand,
)
"""The contained messages that remain library messages, because they are rare or other code shares them."""
FUNCTIONS: tuple[Any, ...] = (kv_pb2.KeyValue,)
"""The messages that also get a function `encode_NAME`, which takes the fields and needs no object."""

RECURSIVE: tuple[Any, ...] = (etcd_pb2.EtcdTxnRequest, etcd_pb2.EtcdTxnResponse)
"""The messages that can contain themselves. Their depth is limited, because compiled code has no limit."""

HEADER = '''"""The messages that requests use often, as plain classes with fast codecs.

tools/codec.py generates this file from the protos, which document the fields. Do not edit it.

A field that can be absent is None if it is: a message, an `optional` field, or a member of a oneof. At most
one member of a oneof may be set. Enums are integers. `NAME_FIELD` is the number of a message field, for code
that embeds a message that is already encoded.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import {modules}
from kvnode.codec import protobuf
from kvnode.codec.protobuf import Reader, UnusualEncoding
'''

VARINT, FIXED64, SIZED = 0, 1, 2


class Scalar(NamedTuple):
    """The Python form of a scalar type. `name` selects the methods `Reader.NAME` and `write_NAME`."""

    annotation: str
    default: str
    wire_type: int
    name: str


SCALARS = {
    FieldDescriptor.TYPE_BOOL: Scalar("bool", "False", VARINT, "boolean"),
    FieldDescriptor.TYPE_BYTES: Scalar("bytes", 'b""', SIZED, "blob"),
    FieldDescriptor.TYPE_ENUM: Scalar("int", "0", VARINT, "int32"),
    FieldDescriptor.TYPE_FIXED64: Scalar("int", "0", FIXED64, "fixed64"),
    FieldDescriptor.TYPE_INT64: Scalar("int", "0", VARINT, "int64"),
    FieldDescriptor.TYPE_SINT64: Scalar("int", "0", VARINT, "sint64"),
    FieldDescriptor.TYPE_STRING: Scalar("str", '""', SIZED, "text"),
    FieldDescriptor.TYPE_UINT32: Scalar("int", "0", VARINT, "uint32"),
    FieldDescriptor.TYPE_UINT64: Scalar("int", "0", VARINT, "uint64"),
}


def module_of(descriptor: Any) -> str:
    """Return the name of the library module that defines a message."""
    return f"{Path(descriptor.file.name).stem}_pb2"


def is_library(descriptor: Any) -> bool:
    """Return True if the message remains a library message."""
    return any(descriptor is message.DESCRIPTOR for message in LIBRARY)


class Field:
    """The source code for one field of a message."""

    def __init__(self, descriptor: Any) -> None:
        self.name: str = descriptor.name
        self.number: int = descriptor.number
        self.is_optional: bool = descriptor.has_presence
        # Library versions differ in how they expose the label, but all give a list as the default.
        self.is_repeated = isinstance(descriptor.default_value, list)
        self.message = descriptor.message_type
        oneof = descriptor.containing_oneof
        self.oneof: str = oneof.name if oneof is not None and len(oneof.fields) > 1 else ""
        if self.message is not None:
            prefix = f"{module_of(self.message)}." if is_library(self.message) else ""
            self.scalar = Scalar(prefix + self.message.name, "None", SIZED, "")
        elif descriptor.type in SCALARS:
            self.scalar = SCALARS[descriptor.type]
        else:
            sys.exit(f"codec: the type of {descriptor.full_name} is not supported; add it to tools/codec.py")
        self.is_packed = self.is_repeated and self.scalar.wire_type != SIZED

    @property
    def parameter(self) -> str:
        """The declaration of the field as a parameter."""
        if self.is_repeated:
            return f"{self.name}: list[{self.scalar.annotation}] | None = None"
        if self.is_optional:
            return f"{self.name}: {self.scalar.annotation} | None = None"
        return f"{self.name}: {self.scalar.annotation} = {self.scalar.default}"

    @property
    def assignment(self) -> str:
        """The statement that stores the parameter."""
        if self.is_repeated:
            annotation = f"list[{self.scalar.annotation}]"
            return f"self.{self.name}: {annotation} = [] if {self.name} is None else {self.name}"
        return f"self.{self.name} = {self.name}"

    def write(self, value: str) -> Iterator[str]:
        """Yield the statements that write the expression `value` to `out`."""
        if self.is_packed:
            suffix = "_fixed64" if self.scalar.wire_type == FIXED64 else ""
            yield f"protobuf.write_packed{suffix}(out, {self.number}, {value})"
            return
        if self.is_repeated:
            yield f"for {self.name}_item in {value}:"
            value = f"{self.name}_item"
        elif self.is_optional:
            yield f"if {value} is not None:"
        else:  # mypyc tests the length of bytes faster than their truth.
            yield f"if len({value}):" if self.scalar.name == "blob" else f"if {value}:"
        if self.message is not None:
            value += ".SerializeToString()" if is_library(self.message) else ".encode()"
        yield f"    protobuf.write_{self.scalar.name or 'blob'}(out, {self.number}, {value})"

    def read(self) -> Iterator[str]:
        """Yield the branch that reads the field into `decoded`, without the keyword of its condition."""
        target = f"decoded.{self.name}"
        condition = f"tag == {self.number << 3 | (SIZED if self.is_repeated else self.scalar.wire_type)}"
        # If a message or a oneof occurs twice, the library must merge the occurrences.
        if self.oneof:
            condition += f" and not has_{self.oneof}"
        elif self.message is not None and not self.is_repeated:
            condition += f" and {target} is None"
        yield f"{condition}:"
        if self.oneof:
            yield f"    has_{self.oneof} = True"
        if self.is_packed and self.scalar.wire_type == FIXED64:
            yield f"    reader.packed_fixed64({target})"
            return
        if self.is_packed:
            yield f"    reader.packed({target}, protobuf.{self.scalar.name.upper()}_MAX)"
            return
        if self.message is None and self.is_repeated:
            yield "    reader.count_part()"
        if self.message is None:
            value = f"reader.{self.scalar.name}()"
        elif is_library(self.message):
            value = f"{self.scalar.annotation}.FromString(reader.blob())"
        else:
            value = f"{self.scalar.annotation}.read(reader, reader.enter())"
        yield f"    {target}.append({value})" if self.is_repeated else f"    {target} = {value}"


def indented(lines: Iterator[str] | list[str], levels: int = 1) -> list[str]:
    """Return the lines, indented by `levels`."""
    return ["    " * levels + line for line in lines]


def class_of(descriptor: Any) -> Iterator[str]:
    """Yield the lines of a message's class."""
    name = descriptor.name
    fields = sorted(map(Field, descriptor.fields), key=lambda field: field.number)
    yield f"class {name}(protobuf.Message):"
    yield f'    """The message `{descriptor.full_name}`."""'
    yield f"    __slots__ = {tuple(sorted(field.name for field in fields))!r}"
    for field in fields:
        if field.message is not None:
            yield f"    {field.name.upper()}_FIELD: Final = {field.number}"
    if fields:
        yield f"    def __init__(self, *, {', '.join(field.parameter for field in fields)}) -> None:"
        yield from indented([field.assignment for field in fields], 2)

    oneofs = list(dict.fromkeys(field.oneof for field in fields if field.oneof))
    for oneof in oneofs:
        yield "    @property"
        yield f"    def which_{oneof}(self) -> str:"
        yield f'        """The name of the member of the oneof `{oneof}` that is set, or an empty string."""'
        for field in fields:
            if field.oneof == oneof:
                yield f"        if self.{field.name} is not None:"
                yield f'            return "{field.name}"'
        yield '        return ""'

    yield "    def encode(self) -> bytes:"
    yield "        out = BytesWriter()"
    for field in fields:
        yield from indented(field.write(f"self.{field.name}"), 2)
    yield "        return out.getvalue()"

    library = f"{module_of(descriptor)}.{name}"
    yield "    @staticmethod"
    yield f"    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> {name}:"
    yield '        """Decode the message. See `Reader` for `parts_max` and the errors."""'
    yield "        try:"
    yield f"            return {name}.read(Reader(data, parts_max), len(data))"
    yield "        except UnusualEncoding:"
    yield f"            data = protobuf.normalize({library}, data, parts_max)"
    yield f"        return {name}.read(Reader(data, parts_max), len(data))"

    yield "    @staticmethod"
    yield f"    def read(reader: Reader, end: int) -> {name}:"
    yield '        """Read the message that extends to the offset `end`."""'
    is_recursive = any(descriptor is message.DESCRIPTOR for message in RECURSIVE)
    if is_recursive:
        yield "        reader.nest(1)"
    yield f"        decoded = {name}()"
    for oneof in oneofs:
        yield f"        has_{oneof} = False"
    if fields:
        yield "        while reader.at < end:"
        yield "            tag = reader.tag()"
        for number, field in enumerate(fields):
            condition, *statements = field.read()
            yield from indented([f"{'elif' if number else 'if'} {condition}", *statements], 3)
        yield "            else:"
        yield "                raise UnusualEncoding"
    yield "        reader.leave(end)"
    if is_recursive:
        yield "        reader.nest(-1)"
    yield "        return decoded"

    if any(descriptor is message.DESCRIPTOR for message in FUNCTIONS):
        function = re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()
        yield f"def encode_{function}(*, {', '.join(field.parameter for field in fields)}) -> bytes:"
        yield f'    """Encode a `{name}` without creating an object."""'
        yield "    out = BytesWriter()"
        for field in fields:
            yield from indented(field.write(field.name))
        yield "    return out.getvalue()"


def descriptors() -> list[Any]:
    """Return the descriptors of the messages to generate, each after those that it contains."""
    found: dict[str, Any] = {}
    visited: set[str] = set()

    def visit(descriptor: Any) -> None:
        if descriptor.full_name not in visited and not is_library(descriptor):
            visited.add(descriptor.full_name)
            for field in descriptor.fields:
                if field.message_type is not None:
                    visit(field.message_type)
            found[descriptor.full_name] = descriptor

    for message in ROOTS:
        visit(message.DESCRIPTOR)
    return list(found.values())


def source() -> str:
    """Return the formatted source code of the generated module."""
    generated = descriptors()
    modules = {module_of(descriptor) for descriptor in (*generated, *(item.DESCRIPTOR for item in LIBRARY))}
    lines = [HEADER.format(modules=", ".join(sorted(modules)))]
    for descriptor in generated:
        lines.extend(class_of(descriptor))
    text = "\n".join(lines) + "\n"
    for arguments in (["check", "--quiet", "--fix-only", "--select=I"], ["format"]):
        command = [sys.executable, "-m", "ruff", *arguments, f"--stdin-filename={TARGET}"]
        text = subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout
    return text


def main(arguments: list[str]) -> int:
    """Run the command and return the exit code."""
    if arguments == ["generate"]:
        TARGET.write_text(source())
        return 0
    if arguments != ["check"]:
        print(__doc__, file=sys.stderr)
        return 2
    if TARGET.read_text() != source():
        print(f"codec: {TARGET.relative_to(ROOT)} is out of date; run `make generate`", file=sys.stderr)
        return 1
    print(f"codec: {TARGET.relative_to(ROOT)} is up to date")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
