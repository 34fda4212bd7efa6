"""Lets coroutines, such as those of leases and of cluster map changes, run operations."""

from __future__ import annotations

import asyncio

from kvnode.codec.messages import Command
from kvnode.routing.operation import Operation, Proposal, Services
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.replica import Replica


async def result_of[T](operation: Operation[T]) -> T:
    """Run an operation, and return its result or raise its error. Cancelling the task cancels it."""
    future: asyncio.Future[T] = operation.services.driver.loop.create_future()
    operation.start(future)
    try:
        return await future
    finally:
        operation.cancel()
        del future  # Its error's traceback refers to this frame, which would be a reference cycle.


async def propose(
    services: Services, replica: Replica, command: Command, context: RequestContext
) -> ApplyResult:
    """Propose a command on this leader and return its result once it is applied."""
    return await result_of(Proposal(services, context, replica, command))
