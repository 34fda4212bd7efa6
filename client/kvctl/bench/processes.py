"""Starts the benchmark's worker processes, runs their phases in lockstep, and stops them.

A Python process can use only one core, so the rate, callers, operations and keys are divided among several
workers. No worker outlives the run.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from typing import Any

from kvctl.bench.plan import Plan
from kvctl.bench.samples import Failed, Message, Ready
from kvctl.bench.worker import Go, Stop, work
from kvctl.cli.errors import CliError, ExitCode, error_for_reason

BEGIN_IN_S = 0.05
"""The delay before a phase starts, which gives every worker time to receive the `Go` message."""
TICK_S = 0.25
EXIT_TIMEOUT_S = 5.0


class Processes:
    """The pool of worker processes. It starts them on construction and stops them when its context exits."""

    def __init__(self, plan: Plan) -> None:
        context = get_context("spawn")  # Forking is unsafe, because this process has threads.
        self._pipes: dict[Connection[Any, Any], int] = {}
        self._processes = []
        self.is_interrupted = False
        self._stop_sent = False
        # The terminal sends Ctrl-C to every process. The workers ignore it and are stopped by this process.
        with _sigint_handler(signal.SIG_IGN):
            for index in range(plan.processes):
                parent_pipe, child_pipe = context.Pipe()
                process = context.Process(
                    target=work, args=(plan, index, child_pipe), daemon=True, name=f"kvctl bench {index}"
                )
                process.start()
                child_pipe.close()
                self._pipes[parent_pipe] = index
                self._processes.append(process)

    def __enter__(self) -> Processes:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        for pipe in self._pipes:
            pipe.close()  # A worker exits when its pipe is closed.
        for process in self._processes:
            process.join(EXIT_TIMEOUT_S if error is None else 0.0)
            if process.is_alive():
                process.kill()
                process.join()

    def connect(self) -> None:
        """Wait until all workers have connected to the cluster. Raise CliError if one cannot."""
        self._wait_ready(lambda index, message: None, lambda: None)

    def run(
        self,
        on_message: Callable[[int, Message], None],
        on_tick: Callable[[], None],
        *,
        may_end_early: bool = False,
    ) -> None:
        """Start the next phase and wait until all workers have completed it.

        Args:
            on_message: Called with the worker's index for each message from a worker.
            on_tick: Called several times per second.
            may_end_early: Make the first Ctrl-C end the phase gracefully and set `is_interrupted`, instead of
                raising KeyboardInterrupt.

        Raises:
            CliError: A worker failed or died.
        """
        self._broadcast(Go(time.monotonic() + BEGIN_IN_S))
        with _sigint_handler(self._interrupt) if may_end_early else nullcontext():
            self._wait_ready(on_message, on_tick)

    def _wait_ready(self, on_message: Callable[[int, Message], None], on_tick: Callable[[], None]) -> None:
        busy = set(self._pipes)
        next_tick = 0.0
        while busy:
            for pipe in busy.intersection(wait(list(busy), TICK_S)):
                message = _receive(pipe)
                if isinstance(message, Ready):
                    busy.discard(pipe)
                else:
                    on_message(self._pipes[pipe], message)
            if (now := time.monotonic()) >= next_tick:
                on_tick()
                next_tick = now + TICK_S / 2
            if self.is_interrupted and not self._stop_sent:
                self._stop_sent = True
                self._broadcast(Stop())

    def _broadcast(self, order: Go | Stop) -> None:
        for pipe in self._pipes:
            try:
                pipe.send(order)
            except OSError:
                raise _worker_died_error() from None

    def _interrupt(self, *_: object) -> None:
        """Handle the first Ctrl-C by setting a flag, because an exception could interrupt a pipe message."""
        if self.is_interrupted:
            raise KeyboardInterrupt
        self.is_interrupted = True


def _receive(pipe: Connection[Any, Any]) -> Message:
    try:
        message: Message = pipe.recv()
    except EOFError, OSError:
        raise _worker_died_error() from None
    if isinstance(message, Failed):
        if not message.reason:
            raise RuntimeError(f"a worker process of the load generator failed\n{message.message}")
        raise error_for_reason(message.reason, message.message.rstrip("."))
    return message


def _worker_died_error() -> CliError:
    hint = "check the kernel log for an out-of-memory kill"
    return CliError(ExitCode.INTERNAL, "GENERATOR_DIED", "a worker process of the load generator died", hint)


@contextmanager
def _sigint_handler(handler: Callable[..., None] | signal.Handlers) -> Iterator[None]:
    """Install a SIGINT handler for the duration of the block."""
    before = signal.signal(signal.SIGINT, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
