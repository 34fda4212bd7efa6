"""Runs the async handler of a call and turns its result, error or cancellation into a gRPC status."""

from __future__ import annotations

import asyncio
import inspect
import logging
from typing import TYPE_CHECKING, Any

import grpc.aio

from kvwire.core.codes import CANCELLED, UNKNOWN
from kvwire.core.stream import MessageRejected
from kvwire.server.requests import decompress_request, deserialized, request_stream
from kvwire.server.servicer_context import ServicerContext, write_response

if TYPE_CHECKING:
    from kvwire.server.call import ServerCall

logger = logging.getLogger(__name__)


async def run(call: ServerCall) -> None:
    """Deserialize the request, run the handler, and finish the call. This is the body of the call's task."""
    context = ServicerContext(call)
    method = call.method
    request: Any
    try:
        if call.message is None:
            request = request_stream(call)
        else:
            (compressed, message), call.message = call.message, None
            if compressed:
                message = await decompress_request(call, compressed, message)
            request = deserialized(method, message)
        outcome = method.behaviour(request, context)
        if not method.response_streaming:
            response = await outcome
            if not call.done:
                call.finish_unary(response, context)
        else:
            await _respond(call, outcome)
            call.finish_with(context)
    except grpc.aio.AbortError:
        call.finish_with(context)
    except MessageRejected as error:
        call.finish(error.code, error.details)
    except asyncio.CancelledError:
        if call.done:
            raise
        call.finish(CANCELLED, "Cancelled")  # The handler itself raised the cancellation.
    except Exception as error:
        if not call.done:
            logger.exception("Unexpected exception in %s", call.path)
            call.finish(context.status or UNKNOWN, f"Unexpected {type(error)}: {error}", context.trailing)
    finally:
        if not call.done:
            call.finish(UNKNOWN, f"the handler of {call.path} exited without a response")
        if call.callbacks is not None and not call.is_blocked:  # Otherwise they run when the stream closes.
            call.run_done_callbacks()
        call.task = None  # A cancelled task keeps its traceback, whose frames refer to the call.


async def _respond(call: ServerCall, outcome: Any) -> None:
    """Send the responses of a generator, or wait for a coroutine that writes its responses itself."""
    if not inspect.isasyncgen(outcome):
        await outcome
        return
    try:
        async for response in outcome:
            await write_response(call, response)
            del response  # The next response may be hours away.
    finally:
        await outcome.aclose()
