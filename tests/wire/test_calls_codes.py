"""Tests of status codes and details: how a handler sets them and what the client receives."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.protobuf import any_pb2
from google.rpc import code_pb2, error_details_pb2, status_pb2
from grpc_status import rpc_status

from tests.wire.pairs import GRPCIO, Context, Rig, rpc_error, soon, unary_stream, unary_unary

StatusCode = grpc.StatusCode
CODES = [code for code in StatusCode if code is not StatusCode.OK]
DETAILS = {
    "empty": "",
    "plain": "no such key",
    "percent": "100 % sure, %41, %, %zz",
    "unicode": "naïve → 日本語 🎈",
    "control": "line\nbreak\ttab\x7f",
    "spaces": " around ",
    "long": "x" * 4000,
    "long unicode": "é" * 1200,
}


async def read_all(call: Any) -> tuple[list[bytes], StatusCode, str]:
    """Read a stream to its end, and return its messages, status code and details."""
    got: list[bytes] = []
    try:
        async for message in call:
            got.append(message)
    except grpc.aio.AioRpcError as error:
        return got, error.code(), error.details()
    return got, await call.code(), await call.details()


async def test_abort_with_every_code_reaches_the_caller(rig: Rig) -> None:

    async def handler(request: bytes, context: Context) -> bytes:
        await context.abort(CODES[request[0]], f"details {request[0]}")

    call = await rig.unary_unary(handler)
    for index, code in enumerate(CODES):
        error = await rpc_error(call(bytes([index])))
        assert (error.code(), error.details()) == (code, f"details {index}")


@pytest.mark.parametrize("details", DETAILS.values(), ids=DETAILS)
async def test_details_of_any_text_arrive_unchanged(rig: Rig, details: str) -> None:
    """Details are percent-encoded on the wire."""

    async def handler(request: bytes, context: Context) -> bytes:
        await context.abort(StatusCode.ABORTED, details)

    call = await rig.unary_unary(handler)
    error = await rpc_error(call(b""))
    assert (error.code(), error.details()) == (StatusCode.ABORTED, details)


async def test_error_and_call_expose_code_details_and_metadata(rig: Rig) -> None:
    """The AioRpcError has synchronous accessors, and the call has asynchronous ones."""

    async def handler(request: bytes, context: Context) -> bytes:
        await context.send_initial_metadata((("early", "1"),))
        await context.abort(
            StatusCode.NOT_FOUND, "gone", (("late", "2"), ("late", "3"), ("raw-bin", b"\x00\xff"))
        )

    call = (await rig.unary_unary(handler))(b"")
    error = await rpc_error(call)
    assert isinstance(error, grpc.RpcError)
    assert error.initial_metadata() == await call.initial_metadata() == (("early", "1"),)
    late = (("late", "2"), ("late", "3"), ("raw-bin", b"\x00\xff"))
    assert error.trailing_metadata() == await call.trailing_metadata() == late
    assert (await call.code(), await call.details()) == (StatusCode.NOT_FOUND, "gone")
    assert call.done()
    assert not call.cancelled()
    assert "NOT_FOUND" in str(error)
    assert "gone" in str(error)
    assert isinstance(error.debug_error_string(), str)
    assert "gone" in await call.debug_error_string()
    assert "NOT_FOUND" in repr(call)
    with pytest.raises(grpc.aio.AioRpcError, match="gone"):
        await call


async def no_details(context: Context) -> bytes:
    await context.abort(StatusCode.NOT_FOUND)


async def details_of_none(context: Context) -> bytes:
    await context.abort(StatusCode.NOT_FOUND, None)  # type: ignore[arg-type]


async def abort_by_number(context: Context) -> bytes:
    await context.abort(5, "by number")  # type: ignore[arg-type]


async def abort_by_unknown_number(context: Context) -> bytes:
    await context.abort(99, "by number")  # type: ignore[arg-type]


async def abort_caught(context: Context) -> bytes:
    try:
        await context.abort(StatusCode.NOT_FOUND, "first")
    except Exception:
        pass
    return b"ignored"


async def abort_twice(context: Context) -> bytes:
    try:
        await context.abort(StatusCode.NOT_FOUND, "first")
    except Exception:
        with pytest.raises(grpc.aio.UsageError):
            await context.abort(StatusCode.ABORTED, "second")
        raise


async def abort_with_status(context: Context) -> bytes:
    status = status_pb2.Status(code=code_pb2.OUT_OF_RANGE, message="too far")
    await context.abort_with_status(rpc_status.to_status(status))


async def set_both(context: Context) -> bytes:
    context.set_code(StatusCode.DATA_LOSS)
    context.set_details("torn")
    return b"discarded"


async def set_code_alone(context: Context) -> bytes:
    context.set_code(StatusCode.DATA_LOSS)
    return b"discarded"


async def set_code_by_number(context: Context) -> bytes:
    context.set_code(15)  # type: ignore[arg-type]
    context.set_details("by number")
    return b"discarded"


async def set_unknown_number(context: Context) -> bytes:
    context.set_code(77)  # type: ignore[arg-type]
    context.set_details("by number")
    return b"discarded"


async def set_and_return_none(context: Context) -> None:
    context.set_code(StatusCode.NOT_FOUND)


async def set_and_raise(context: Context) -> bytes:
    context.set_code(StatusCode.DATA_LOSS)
    context.set_details("overwritten")
    raise ValueError("boom")


async def set_and_abort(context: Context) -> bytes:
    context.set_code(StatusCode.DATA_LOSS)
    context.set_details("overwritten")
    await context.abort(StatusCode.ABORTED, "aborted")


async def set_details_and_raise(context: Context) -> bytes:
    context.set_details("overwritten")
    raise ValueError("boom")


async def raise_error(context: Context) -> bytes:
    raise ValueError("100 % böse")


async def raise_timeout(context: Context) -> bytes:
    raise TimeoutError


async def raise_error_of_a_call(context: Context) -> bytes:
    raise grpc.aio.AioRpcError(
        StatusCode.NOT_FOUND, grpc.aio.Metadata(), grpc.aio.Metadata(), details="inner"
    )


async def return_number(context: Context) -> Any:
    return 5


FAILURES: list[tuple[Any, StatusCode, str]] = [
    (no_details, StatusCode.NOT_FOUND, ""),
    (details_of_none, StatusCode.NOT_FOUND, ""),
    (abort_by_number, StatusCode.NOT_FOUND, "by number"),
    (abort_by_unknown_number, StatusCode.UNKNOWN, "by number"),
    (abort_caught, StatusCode.NOT_FOUND, "first"),
    (abort_twice, StatusCode.NOT_FOUND, "first"),
    (abort_with_status, StatusCode.OUT_OF_RANGE, "too far"),
    (set_both, StatusCode.DATA_LOSS, "torn"),
    (set_code_alone, StatusCode.DATA_LOSS, ""),
    (set_code_by_number, StatusCode.DATA_LOSS, "by number"),
    (set_unknown_number, StatusCode.UNKNOWN, "by number"),
    (set_and_return_none, StatusCode.NOT_FOUND, ""),
    (set_and_raise, StatusCode.DATA_LOSS, "Unexpected <class 'ValueError'>: boom"),
    (set_and_abort, StatusCode.ABORTED, "aborted"),
    (set_details_and_raise, StatusCode.UNKNOWN, "Unexpected <class 'ValueError'>: boom"),
    (raise_error, StatusCode.UNKNOWN, "Unexpected <class 'ValueError'>: 100 % böse"),
    (raise_timeout, StatusCode.UNKNOWN, "Unexpected <class 'TimeoutError'>: "),
]


async def test_failing_handler_produces_expected_code_and_details(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    """The cases cover aborts, `set_code()` and exceptions, in unary and streaming handlers."""
    caplog.set_level(logging.CRITICAL)

    async def unary(request: bytes, context: Context) -> Any:
        return await FAILURES[request[0]][0](context)

    async def stream(request: bytes, context: Context) -> AsyncIterator[bytes]:
        yield b"first"
        await FAILURES[request[0]][0](context)

    channel = await rig.open(Unary=unary_unary(unary), Stream=unary_stream(stream))
    wrong = []
    for index, (how, code, details) in enumerate(FAILURES):
        error = await rpc_error(channel.unary_unary("/wire.test.Service/Unary")(bytes([index])))
        if (error.code(), error.details()) != (code, details):
            wrong.append(f"{how.__name__}: {error.code()} {error.details()!r}")
        got = await soon(read_all(channel.unary_stream("/wire.test.Service/Stream")(bytes([index]))))
        if got != ([b"first"], code, details):
            wrong.append(f"{how.__name__} in a stream: {got}")
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("how", [raise_error_of_a_call, return_number])
async def test_foreign_rpc_error_or_non_bytes_response_is_unknown(rig: Rig, how: Any) -> None:
    """The status of another call is not propagated, and only bytes can be sent without a serializer."""

    async def handler(request: bytes, context: Context) -> Any:
        return await how(context)

    error = await rpc_error((await rig.unary_unary(handler))(b""))
    assert error.code() is StatusCode.UNKNOWN
    assert error.details().startswith("Unexpected <class ")


async def set_ok_by_number(context: Context) -> bytes:
    context.set_code(0)  # type: ignore[arg-type]
    context.set_details("unseen")
    return b"fine"


async def set_ok(context: Context) -> bytes:
    context.set_code(StatusCode.DATA_LOSS)
    context.set_code(StatusCode.OK)
    return b"fine"


async def set_details_alone(context: Context) -> bytes:
    context.set_details("unseen")
    return b"fine"


async def return_none(context: Context) -> None:
    return None


@pytest.mark.parametrize(
    ("how", "answer"),
    [(set_ok_by_number, b"fine"), (set_ok, b"fine"), (set_details_alone, b"fine"), (return_none, b"")],
)
async def test_successful_call_has_ok_and_no_details(rig: Rig, how: Any, answer: bytes) -> None:
    """Details set on a successful call are dropped, and returning None sends an empty message."""

    async def handler(request: bytes, context: Context) -> Any:
        return await how(context)

    call = (await rig.unary_unary(handler))(b"")
    assert await soon(call) == answer
    assert (await call.code(), await call.details()) == (StatusCode.OK, "")
    assert call.done()
    assert not call.cancelled()


async def test_abort_with_ok_raises_in_the_handler(rig: Rig) -> None:
    """With kvwire, the client gets UNKNOWN. A grpcio server leaves the client waiting."""
    raised: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

    async def handler(request: bytes, context: Context) -> bytes:
        try:
            await context.abort(StatusCode.OK, "nonsense")
        except Exception as error:
            raised.set_result(error)
            raise

    method = await rig.unary_unary(handler)
    if rig.pair.server.name == GRPCIO:
        call = method(b"")
        await soon(raised)
        call.cancel()
    else:
        assert (await rpc_error(method(b""))).code() is StatusCode.UNKNOWN


async def test_context_returns_code_details_and_trailers_that_were_set(rig: Rig) -> None:
    """Logging interceptors depend on these accessors."""
    observed: list[Any] = []

    async def handler(request: bytes, context: Context) -> bytes:
        observed.append((context.code(), context.details(), tuple(context.trailing_metadata())))
        context.set_code(StatusCode.NOT_FOUND)
        context.set_details("söme")
        context.set_trailing_metadata((("a", "b"),))
        observed.append((context.code(), context.details(), tuple(context.trailing_metadata())))
        assert not context.done()
        assert not context.cancelled()
        return b""

    await rpc_error((await rig.unary_unary(handler))(b""))
    before, after = observed
    assert before[0] in (None, StatusCode.OK, 0)
    assert before[1:] == ("", ())
    assert after == (StatusCode.NOT_FOUND, "söme", (("a", "b"),))


async def test_rich_status_in_trailers_is_read_by_grpc_status(rig: Rig) -> None:
    """The trailer `grpc-status-details-bin` carries a google.rpc.Status with its details."""
    rich = any_pb2.Any()
    rich.Pack(error_details_pb2.ErrorInfo(reason="LEADER_CHANGED", domain="test", metadata={"leader": "n2"}))
    status = status_pb2.Status(code=code_pb2.FAILED_PRECONDITION, message="not thé leader", details=[rich])

    async def handler(request: bytes, context: Context) -> bytes:
        await context.abort_with_status(rpc_status.to_status(status))

    call = (await rig.unary_unary(handler))(b"")
    error = await rpc_error(call)
    assert rpc_status.from_call(_Snapshot(error)) == status
    assert error.code() is StatusCode.FAILED_PRECONDITION


class _Snapshot:
    """An adapter with the methods that `rpc_status.from_call()` needs."""

    def __init__(self, error: grpc.aio.AioRpcError) -> None:
        self.code = error.code
        self.details = error.details
        self.trailing_metadata = error.trailing_metadata
