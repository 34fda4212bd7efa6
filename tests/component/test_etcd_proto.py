"""Compares etcd.proto and the table of methods with the descriptors of etcd3aio, an independent client.

That client has no descriptors for the services Lock and Election.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool

from kvnode.etcd.services import METHODS

KNOWN_DIFFERENCES = {
    # Hash shares its messages with HashKV.
    "HashRequest.revision",
    "HashResponse.compact_revision",
    "HashResponse.hash_revision",
    # kvnode never sets these fields.
    "LeaseGrantResponse.error",
    "StatusResponse.dbSizeQuota",
    "StatusResponse.downgradeInfo",
    "StatusResponse.storageVersion",
}
# The client changes sys.path and the default descriptor pool, so another process imports it.
DUMP = """
import sys
from etcd3aio._protobuf import rpc_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorSet
files = FileDescriptorSet()
def add(file):
    for dependency in file.dependencies:
        add(dependency)
    file.CopyToProto(files.file.add())
add(rpc_pb2.DESCRIPTOR)
sys.stdout.buffer.write(files.SerializeToString())
"""


def their_methods() -> dict[str, Any]:
    """Return the client's method descriptors by their gRPC path."""
    pool = descriptor_pool.DescriptorPool()
    dumped = subprocess.check_output([sys.executable, "-c", DUMP])
    files = descriptor_pb2.FileDescriptorSet.FromString(dumped).file
    for file in files:
        pool.Add(file)
    services = pool.FindFileByName(files[-1].name).services_by_name.values()
    return {f"/{service.full_name}/{one.name}": one for service in services for one in service.methods}


def shape(field: Any) -> tuple[Any, ...]:
    values = field.enum_type and {value.name: value.number for value in field.enum_type.values}
    return field.name, field.type, field.is_repeated, field.containing_oneof is None, values


def differences(ours: Any, theirs: Any, seen: set[tuple[Any, Any]]) -> Iterator[str]:
    """Yield the client's name of each field that differs or that only one side has, at any depth."""
    if (ours, theirs) in seen:
        return
    seen.add((ours, theirs))
    for number in {*ours.fields_by_number, *theirs.fields_by_number}:
        our = ours.fields_by_number.get(number)
        their = theirs.fields_by_number.get(number)
        if our is None or their is None or shape(our) != shape(their):
            yield f"{theirs.name}.{(their or our).name}"
        elif our.message_type is not None:
            yield from differences(our.message_type, their.message_type, seen)


def test_methods_and_fields_equal_those_of_an_independent_client() -> None:
    ours = {method.path: method for method in METHODS}
    found: set[str] = set()
    seen: set[tuple[Any, Any]] = set()
    for path, their in their_methods().items():
        our = ours[path]
        if "_unsupported" in repr(our.handler):
            continue
        assert our.request_streaming == their.client_streaming, path
        assert our.response_streaming == their.server_streaming, path
        found.update(differences(our.request.DESCRIPTOR, their.input_type, seen))
        found.update(differences(our.response.DESCRIPTOR, their.output_type, seen))
    assert found == KNOWN_DIFFERENCES
