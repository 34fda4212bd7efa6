"""A benchmark worker process, which connects, loads its keys, warms up, measures and deletes its keys.

The parent process starts each phase, so that all workers begin at the same time. A worker sends its samples
several times per second, and exits when the parent's pipe closes.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import math
import random
import signal
import threading
import time
import traceback
from array import array
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Any, NamedTuple

import kvclient
from kvclient import AsyncClient, KvError
from kvcommon.portable import TERMINATION_SIGNALS
from kvctl.bench.operations import Operations, Target
from kvctl.bench.plan import Plan
from kvctl.bench.precise_loop import precise_loop
from kvctl.bench.runner import Runner
from kvctl.bench.samples import LATENCY_CODE, Failed, Finished, Message, Progress, Ready, Sample, SampleBuffer
from kvctl.bench.schedule import ArrivalSchedule, ClosedLoop, OpenLoop, even, poisson
from kvctl.bench.workload import Workload

if TYPE_CHECKING:
    from kvctl.bench.traces import Traces

type ProcessBatch = Callable[[AsyncClient, Sequence[int]], Awaitable[None]]
FLUSHES_PER_SECOND = 4
"""Frequent flushes keep the display current and the messages small. A full pipe would stall the load."""
BATCH_KEYS_MAX = 100
BATCH_BYTES_MAX = 256 * 1024
BATCHES_IN_FLIGHT = 4
BATCH_TIMEOUT_S = 30.0


class Go(NamedTuple):
    """Starts the next phase at time `at` on the monotonic clock, which all local processes share."""

    at: float


class Stop(NamedTuple):
    """Ends the current phase early."""


class Worker:
    """Runs one process's share of the benchmark, controlled by `Go` and `Stop` messages."""

    def __init__(self, plan: Plan, index: int, send: Callable[[Message], None]) -> None:
        self.plan = plan
        self.index = index
        self._send = send
        self._orders: asyncio.Queue[Go] = asyncio.Queue()
        self._stopped = False
        self._runner: Runner | None = None
        self._traces: Traces | None = None
        if plan.traces:
            from kvctl.bench.traces import Traces  # The OpenTelemetry SDK is slow to import.

            self._traces = Traces(plan, index)

    def on_order(self, order: Go | Stop) -> None:
        """Handle a message from the parent process."""
        if isinstance(order, Go):
            self._orders.put_nowait(order)
            return
        self._stopped = True
        if self._runner is not None:
            self._runner.stop()

    async def run(self) -> None:
        """Run all phases of the plan."""
        plan = self.plan
        async with self._connected() as clients:
            if plan.load:
                await self._begin()
                await self._batches(clients, self._load)
            if plan.measures:
                workload = Workload(plan, self.index)
                operations = Operations(plan, workload)
                self._runner = Runner(self._targets(clients), workload.kind, operations.by_kind)
                # Exclude long-lived objects from garbage collection, whose pauses would inflate the tail
                # latency.
                gc.freeze()
                if plan.warmup_s:
                    await self._warm_up(await self._begin(), self._runner)
                begin = await self._begin()
                if self._stopped:
                    self._send(Finished(0.0, {}, 0.0, b""))
                else:
                    await self._measure(begin, self._runner, workload)
            if plan.clean:
                await self._begin()
                self._stopped = False
                await self._batches(clients, self._delete)
            self._send(Ready())

    async def _begin(self) -> float:
        """Report readiness, wait until the next phase starts, and return its start time."""
        self._send(Ready())
        at = (await self._orders.get()).at
        await asyncio.sleep(at - asyncio.get_running_loop().time())
        return at

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[list[AsyncClient]]:
        async with AsyncExitStack() as stack:
            provider = self._traces.provider if self._traces is not None else None
            clients = [
                kvclient.connect(self.plan.uri, tracer_provider=provider) for _ in range(self.plan.clients)
            ]
            yield [await stack.enter_async_context(client) for client in clients]

    def _targets(self, clients: Sequence[AsyncClient]) -> list[Target]:
        """Return a client for each caller, or a separate session if reads use session consistency."""
        assigned = [clients[number % len(clients)] for number in range(self.plan.callers_of(self.index))]
        if self.plan.read_consistency == "session":
            return [client.session() for client in assigned]
        return list(assigned)

    # Warm-up and measurement.

    def _schedule(self, begin: float, until: float, operations: int | None) -> ArrivalSchedule:
        plan = self.plan
        loop = asyncio.get_running_loop()
        if plan.rate is None:
            return ClosedLoop(loop, until, operations)
        arrivals: Iterator[float]
        if plan.arrivals == "even":
            arrivals = even(begin, plan.rate, self.index, plan.processes)
        else:
            rng = random.Random(f"{plan.seed}/{self.index}/arrivals")
            arrivals = poisson(begin, plan.rate / plan.processes, rng)
        return OpenLoop(loop, itertools.islice(arrivals, operations), until)

    async def _warm_up(self, begin: float, runner: Runner) -> None:
        await runner.run(self._schedule(begin, begin + self.plan.warmup_s, None), SampleBuffer(self.plan.mix))

    async def _measure(self, begin: float, runner: Runner, workload: Workload) -> None:
        plan = self.plan
        loop = asyncio.get_running_loop()
        until = begin + plan.duration_s
        samples = SampleBuffer(plan.mix)
        schedule = self._schedule(begin, until, plan.operations_of(self.index))
        flushes = _Flushes(begin, plan.interval_s, until, samples, self._send)
        cpu_began = time.process_time()
        if self._traces is not None:
            self._traces.begin()
        await runner.run(schedule, samples)
        cpu_s = time.process_time() - cpu_began
        ended_s = loop.time() - begin
        flushes.end()
        if self._traces is not None:
            self._traces.end()
        left_over: dict[str, array[int]] = {}
        late: array[int] = array(LATENCY_CODE)
        if isinstance(schedule, OpenLoop):
            for waited_s in schedule.unstarted():
                left_over.setdefault(workload.kind(), array(LATENCY_CODE)).append(int(waited_s * 1e6))
            late.extend(int(seconds * 1e6) for seconds in schedule.wakeup_delays_s)
        waited = {kind: values.tobytes() for kind, values in left_over.items()}
        ends_with_last_operation = self._stopped or plan.operations is not None
        # At a low rate, the last operation of a timed run may complete long before the planned end.
        measured_s = ended_s if ends_with_last_operation else max(ended_s, plan.duration_s)
        self._send(Finished(measured_s, waited, cpu_s / max(ended_s, 1e-9), late.tobytes()))

    # Loading and deleting keys.

    async def _batches(self, clients: Sequence[AsyncClient], process_batch: ProcessBatch) -> None:
        """Call `process_batch` for all of this worker's keys, a few batches at a time."""
        numbers = self.plan.keys_of(self.index)
        size = min(BATCH_KEYS_MAX, max(1, BATCH_BYTES_MAX // max(1, self.plan.value_size_bytes_max)))
        batches = iter([numbers[at : at + size] for at in range(0, len(numbers), size)])

        async def run_batches(client: AsyncClient) -> None:
            for batch in batches:
                if self._stopped:
                    return
                await process_batch(client, batch)
                self._send(Progress(len(batch)))

        await asyncio.gather(
            *(run_batches(clients[number % len(clients)]) for number in range(BATCHES_IN_FLIGHT))
        )

    async def _load(self, client: AsyncClient, numbers: Sequence[int]) -> None:
        plan = self.plan
        batch = client.batch()
        rng = random.Random(f"{plan.seed}/load/{numbers[0]}")
        for number in numbers:
            size_bytes = rng.randint(plan.value_size_bytes_min, plan.value_size_bytes_max)
            batch.put(plan.key(number), rng.randbytes(size_bytes))
        _raise_first(await batch.run(timeout=BATCH_TIMEOUT_S))

    async def _delete(self, client: AsyncClient, numbers: Sequence[int]) -> None:
        batch = client.batch()
        for number in numbers:
            batch.delete(self.plan.key(number))
        _raise_first(await batch.run(timeout=BATCH_TIMEOUT_S))


class _Flushes:
    """Sends the buffered samples several times per interval, and at the end of the measurement."""

    def __init__(
        self,
        begin: float,
        interval_s: float,
        until: float,
        samples: SampleBuffer,
        send: Callable[[Message], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._until = until
        self._samples = samples
        self._send = send
        self._flush_times = flush_times(begin, interval_s, until)
        self._wait()

    def _wait(self) -> None:
        self._at, self._interval = next(self._flush_times)
        self._timer = self._loop.call_at(self._at, self._flush)

    def _flush(self) -> None:
        self._send(Sample(self._interval, self._at <= self._until, self._samples.take()))
        self._wait()

    def end(self) -> None:
        """Cancel the timer and send the remaining samples."""
        self._timer.cancel()
        self._send(Sample(self._interval, self._loop.time() <= self._until, self._samples.take()))


def flush_times(begin: float, interval_s: float, until: float) -> Iterator[tuple[float, int]]:
    """Yield the time of each flush with the number of its interval.

    Flushes divide each interval into equal parts, and there is an extra flush at `until`.
    """
    parts = max(1, math.ceil(interval_s * FLUSHES_PER_SECOND))
    before = begin
    for number in itertools.count():
        at = begin + (number + 1) * interval_s / parts
        interval = number // parts
        if before < until < at:
            yield until, interval
        yield at, interval
        before = at


def _raise_first(results: Sequence[object]) -> None:
    for result in results:
        if isinstance(result, KvError):
            raise result


def work(plan: Plan, index: int, parent: Connection) -> None:
    """Run a worker process, and report any failure to the parent."""
    # The parent also receives these signals, and stops its workers gracefully.
    for number in (signal.SIGINT, *TERMINATION_SIGNALS):
        signal.signal(number, signal.SIG_IGN)
    try:
        with asyncio.Runner(loop_factory=precise_loop) as runner:
            runner.run(_run_worker(Worker(plan, index, parent.send), parent))
    except asyncio.CancelledError, BrokenPipeError:
        pass  # The parent has exited, so the error cannot be reported.
    except KvError as error:
        key = "" if error.key is None else f"key '{error.key.decode(errors='backslashreplace')}': "
        parent.send(Failed(error.reason, key + error.message))
    except BaseException:
        parent.send(Failed("", traceback.format_exc()))


async def _run_worker(worker: Worker, parent: Connection[Any, Any]) -> None:
    """Run the worker while receiving the parent's messages. Cancel it when the pipe closes."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None

    def listen() -> None:
        with suppress(RuntimeError):  # The loop is closed when the worker has finished.
            try:
                while True:
                    loop.call_soon_threadsafe(worker.on_order, parent.recv())
            except EOFError, OSError:
                loop.call_soon_threadsafe(task.cancel)

    # The event loops of Windows cannot wait for this kind of pipe.
    threading.Thread(target=listen, name="kvctl bench orders", daemon=True).start()
    await worker.run()
