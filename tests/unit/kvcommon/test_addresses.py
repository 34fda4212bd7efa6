"""Tests that the server, the SDK and kvctl parse node addresses with the same grammar."""

from __future__ import annotations

import re

import pytest
from pydantic import TypeAdapter, ValidationError

from kvclient.errors import InvalidArgument
from kvclient.uri import parse_uri
from kvcommon.addresses import InvalidAddress, as_target, host_and_port
from kvctl.cli.errors import CliError
from kvctl.cli.options import parse_endpoints
from kvnode.config.fields import Address
from kvwire.core import addresses

GOOD = [
    "kv_node_1:7401",
    "tasks.kv_node:7401",
    "kv1.example.com.:7401",
    "kv-0.kv.default.svc.cluster.local:7401",
    "10.0.0.1:65535",
    "[::1]:7401",
    "[fe80::1%eth0]:7401",
    "[fe80::1%cali12]:7401",
]
BAD = [
    "kv1:",
    "kv1:0",
    ".:7401",
    "kv1..:7401",
    "kv 1:7401",
    "kv1#:7401",
    "::1:7401",
    "fe80::1%eth0:7401",
]


@pytest.mark.parametrize("address", GOOD)
def test_valid_address_is_accepted_by_server_sdk_and_kvctl(address: str) -> None:
    """The addresses include the forms that Docker and Kubernetes use."""
    assert TypeAdapter(Address).validate_python(address) == address
    assert parse_uri(f"kv://{address}").endpoints == (address,)
    assert parse_endpoints(address, "--endpoints") == [address]


@pytest.mark.parametrize("text", BAD)
def test_invalid_address_gets_the_same_message_from_server_sdk_and_kvctl(text: str) -> None:
    with pytest.raises(InvalidAddress) as caught:
        host_and_port(text)
    with pytest.raises(ValidationError, match=re.escape(str(caught.value))):
        TypeAdapter(Address).validate_python(text)
    with pytest.raises(InvalidArgument, match=re.escape(str(caught.value))):
        parse_uri(f"kv://{text}")
    with pytest.raises(CliError) as failure:
        parse_endpoints(text, "--endpoints")
    assert (failure.value.message, failure.value.hint) == (
        f"--endpoints: {caught.value.reason}",
        caught.value.instead,
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("http://127.0.0.1:7401", "is a web address, but nodes use gRPC; write 127.0.0.1:7401"),
        ("https://db.example.com/kv", "is a web address, but nodes use gRPC; write db.example.com:7401"),
        ("dns:///node:7402", "is a URL, not host:port; write node:7402"),
        ("127.0.0.1", "has no port; write 127.0.0.1:7401"),
        ("node:", "has no port; write node:7401"),
        (":7402", "has no host; write HOST:7402"),
        ("", "is there a comma too many?; write HOST:7401"),
        ("node:7402/kv", "contains more than a host and a port; write node:7402"),
        ("ann:secret@node:7402", "contains more than a host and a port; write node:7402"),
        ("node:99999", "with a port from 1 to 65535; write node:7401"),
        ("node:http", "with a port from 1 to 65535; write node:7401"),
        ("::1:7402", "is an IPv6 address without brackets; write [::1]:7402"),
        ("fe80::1", "is an IPv6 address without brackets; write [fe80::1]:7401"),
        ("[::1]", "has no port; write [::1]:7401"),
        ("a:1 b:2;c:3", "is more than one address; separate addresses with commas; write a:1,b:2,c:3"),
    ],
)
def test_invalid_address_error_explains_the_problem_and_suggests_a_valid_address(
    text: str, message: str
) -> None:
    with pytest.raises(InvalidAddress) as caught:
        host_and_port(text)
    assert str(caught.value).endswith(message)
    for instead in caught.value.instead.removeprefix("write ").split(","):
        assert host_and_port(instead) == instead


def test_ipv6_zone_is_normalized_and_escaped_in_the_grpc_target() -> None:
    """An interface name can look like a percent-encoded byte, such as %ca."""
    assert host_and_port("[fe80::1%25cali12]:07401") == "[fe80::1%cali12]:7401"
    assert as_target("[fe80::1%cali12]:7401") == "[fe80::1%25cali12]:7401"
    assert addresses.parse(as_target("[fe80::1%cali12]:7401")).host == "fe80::1%cali12"
