"""Tests that a large response is serialized in bounded slices (invariant 48)."""

from __future__ import annotations

from kvnode.codec.messages import EtcdKeyValue, EtcdRangeResponse, EtcdResponseHeader, KeyspaceResponse
from kvnode.etcd.encoding import SLICE_SIZE_BYTES, SlicedEncoder


def test_each_slice_serializes_and_releases_a_bounded_part() -> None:
    kvs = [EtcdKeyValue(key=b"%d" % number, value=bytes(SLICE_SIZE_BYTES // 10)) for number in range(35)]
    response = KeyspaceResponse(range=EtcdRangeResponse(header=EtcdResponseHeader(), kvs=kvs, count=35))
    whole = response.encode()
    encoder = SlicedEncoder()
    assert [len(kvs) for _ in encoder.run(response)] == [25, 15, 5]
    assert encoder.take() == whole
