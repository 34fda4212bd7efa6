"""Tests that the receiver rejects oversized metadata and that the connection remains usable.

grpcio rejects at random between its soft limit (`grpc.max_metadata_size`, 8 KiB by default) and its hard
limit, which is 1.25 times the soft limit and at least 16 KiB. The tests avoid that range.
"""

from __future__ import annotations

import grpc
import pytest

from tests.wire.pairs import GRPCIO, Context, Rig, path, rpc_error, soon, unary_unary

StatusCode = grpc.StatusCode
KB = 1000
RAISED_LIMIT = [("grpc.max_metadata_size", 32768)]


async def send_metadata(request: bytes, context: Context) -> bytes:
    """Send metadata of the requested kind and size, and return the longest received value's length."""
    where, _, size = request.decode().partition(" ")
    if where == "initial":
        await context.send_initial_metadata((("large", "x" * int(size)),))
    if where == "trailing":
        context.set_trailing_metadata((("large", "x" * int(size)),))
    if where == "abort":
        await context.abort(StatusCode.NOT_FOUND, "", (("large", "x" * int(size)),))
    return str(max(len(value) for _, value in context.invocation_metadata())).encode()


@pytest.mark.parametrize(
    ("options", "fits", "refused"),
    [([], [1 * KB, 7 * KB], [20 * KB, 40 * KB]), (RAISED_LIMIT, [12 * KB, 20 * KB, 30 * KB], [64 * KB])],
    ids=["default", "32 KiB"],
)
async def test_server_limits_request_metadata(
    rig: Rig, options: list[tuple[str, int]], fits: list[int], refused: list[int]
) -> None:
    """Oversized metadata fails with RESOURCE_EXHAUSTED, and the next call succeeds.

    A grpcio server takes 0.2 s per rejection, so it runs only one such case.
    """
    channel = await rig.open(M=unary_unary(send_metadata), server={"options": options})
    method = channel.unary_unary(path("M"))
    for size in fits:
        assert await soon(method(b"", metadata=(("large", "x" * size),))) == str(size).encode()
        many = tuple((f"key-{number}", "y" * 200) for number in range(size // 280))
        await soon(method(b"", metadata=many))
    is_slow = rig.pair.server.name == GRPCIO
    for size in refused[:1] if is_slow else refused:
        assert (
            await rpc_error(method(b"", metadata=(("large", "x" * size),)))
        ).code() is StatusCode.RESOURCE_EXHAUSTED
        if not is_slow:
            many = tuple((f"key-{number}", "y" * 200) for number in range(size // 200))
            assert (await rpc_error(method(b"", metadata=many))).code() is StatusCode.RESOURCE_EXHAUSTED
        assert await soon(method(b"", metadata=(("small", "x" * 300),))) == b"300"


@pytest.mark.parametrize(
    ("options", "fits", "refused"),
    [([], [1 * KB, 7 * KB], [20 * KB, 40 * KB]), (RAISED_LIMIT, [12 * KB, 20 * KB, 30 * KB], [64 * KB])],
    ids=["default", "32 KiB"],
)
async def test_client_limits_response_metadata(
    rig: Rig, options: list[tuple[str, int]], fits: list[int], refused: list[int]
) -> None:
    """Oversized initial or trailing metadata fails the call with RESOURCE_EXHAUSTED."""
    channel = await rig.open(M=unary_unary(send_metadata), channel={"options": options})
    method = channel.unary_unary(path("M"))
    for size in fits:
        call = method(b"initial %d" % size)
        await soon(call)
        assert len((await call.initial_metadata())["large"]) == size
        call = method(b"trailing %d" % size)
        await soon(call)
        assert len((await call.trailing_metadata())["large"]) == size
        error = await rpc_error(method(b"abort %d" % size))
        assert error.code() is StatusCode.NOT_FOUND
        assert len(error.trailing_metadata()["large"]) == size
    for size in refused:
        for where in (b"initial", b"trailing", b"abort"):
            error = await rpc_error(method(b"%b %d" % (where, size)))
            assert error.code() is StatusCode.RESOURCE_EXHAUSTED, (where, size)
        await soon(method(b""))
