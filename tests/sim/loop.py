"""A deterministic asyncio event loop that runs on virtual time.

The loop controls the clock, the order of callbacks and the seed from which all random streams derive. A
`Group` of tasks stands for a process. The loop never reads a real clock, opens a socket, starts a thread,
handles a signal or iterates over a set.

Invariants:
- The same seed and program give the same sequence of callbacks, regardless of PYTHONHASHSEED and memory
  addresses. Tasks and futures hash by their number, because asyncio keeps them in sets (`TaskGroup`,
  `asyncio.wait`). Cyclic garbage is collected only at fixed callback counts, because finalizers may schedule
  callbacks.
- Virtual time advances only when nothing is ready, and then exactly to the next timer. Timers with the same
  deadline fire in creation order. Ready callbacks run in FIFO order unless `fuzz` is set.
- A group with a `Processor` runs no callback while the work of its last iteration lasts. Other groups do.
- After `Group.kill`, no further callback of the group runs, not even a `finally` block. A kill is a crash and
  not a cancellation.
"""

from __future__ import annotations

import asyncio
import gc
import heapq
import random
import sys
import threading
import warnings
from asyncio import events
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NoReturn, TypeVarTuple, Unpack

from .scheduler import SWEEP_TASKS as SWEEP_TASKS
from .scheduler import Group as Group
from .scheduler import Scheduler, exponential
from .scheduler import current_group as current_group

_Ts = TypeVarTuple("_Ts")

STEPS_MAX = 20_000_000
"""The number of callbacks after which a run counts as a livelock."""
MONOTONIC_DRIFT_MAX = 0.05
"""The maximum drift of a machine's monotonic clock, as a fraction of true time."""
SHUTDOWN_STEPS_MAX = 200_000
"""The number of callbacks that the remaining tasks get for their cancellation at shutdown."""


class SimulationError(Exception):
    """The run cannot continue. The message includes a human-readable report."""


class Deadlock(SimulationError):
    """No callback is ready and no timer is set, so no task can ever make progress."""


class TimeLimit(SimulationError):
    """The run reached its virtual time limit before its main coroutine returned."""


class StepLimit(SimulationError):
    """The run exceeded its callback limit, most likely in a loop that never lets time advance."""


class UnhandledErrors(SimulationError):
    """Callbacks or tasks raised exceptions that were never retrieved."""


class _Workers:
    """The schedule of an executor's threads. Calls start in order, each on the first free thread."""

    def __init__(self, size: int) -> None:
        self._free_at = [0.0] * size

    def reserve(self, now: float, duration: float) -> tuple[float, float]:
        """Reserve a thread for the next call, and return the call's start and end times."""
        start = max(now, heapq.heappop(self._free_at))
        heapq.heappush(self._free_at, start + duration)
        return start, start + duration


class SimulatedWorker:
    """A simulated thread that implements `kvnode.runtime.worker.Worker`."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop
        self._workers = _Workers(1)
        self._submitted: deque[tuple[asyncio.Future[Any], Callable[[], Any], float]] = deque()
        self._closed = self._hung = False
        self._due_while_hung = 0
        self.slow_s_mean = 0.0
        """The mean extra latency of each call, which simulates a slow disk."""

    def submit[**P, T](
        self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[T]:
        """Schedule a function and return its future. Functions run inline, later, in submission order."""
        if self._closed:
            raise RuntimeError("the worker is closed")
        at, end = self._loop._reserve(self._workers, self.slow_s_mean)
        future: asyncio.Future[T] = self._loop.create_future()
        self._submitted.append((future, partial(function, *args, **kwargs), end))
        self._loop.call_at_true(at, self._run_next)
        return future

    def close(self) -> None:
        """Run all submitted functions now, and accept no more."""
        self._closed = True
        while self._submitted:
            self._run_next()

    def hang(self) -> None:
        """Stop running functions, as on a hung disk.

        A function that has already run still delivers its result.
        """
        self._hung = True

    def recover(self) -> None:
        """Run the functions that became due during the hang."""
        self._hung = False
        due = self._due_while_hung
        self._due_while_hung = 0
        for _ in range(due):
            self._run_next()

    def _run_next(self) -> None:
        if self._hung and not self._closed:
            self._due_while_hung += 1
        elif self._submitted:
            future, function, end = self._submitted.popleft()
            group = current_group()
            # `recover` and `close` run several functions in one callback, and one of them may kill the node.
            if group is None or not group.killed:
                self._loop._run_in_worker(future, end, function, ())


class SimulatedLoop(asyncio.BaseEventLoop):
    """An event loop on virtual time that starts at 0.0 s. `run` creates, runs and closes one."""

    def __init__(
        self,
        seed: int | str,
        *,
        fuzz: bool = False,
        executor_latency_s_min: float = 50e-6,
        executor_latency_s_mean: float = 300e-6,
        executor_threads: int = 8,
    ) -> None:
        """Create a loop.

        Args:
            seed: The seed of all random streams.
            fuzz: Run the callbacks of each iteration in a seeded random order.
            executor_latency_s_min: The minimum latency of an executor call.
            executor_latency_s_mean: The mean of the exponential latency that is added to the minimum.
            executor_threads: The size of the default executor.
        """
        super().__init__()
        self.set_debug(False)
        self.seed = seed
        self.steps_max = STEPS_MAX
        self.until = float("inf")
        self.unhandled: list[str] = []
        scheduler = Scheduler(self, self.random("schedule") if fuzz else None)
        self.scheduler = scheduler
        self.call_at_true = scheduler.call_at_true
        # Every callback passes through several of these methods, so they have no delegating wrappers.
        vars(self).update(
            time=scheduler.time,
            call_soon=scheduler.call_soon,
            call_soon_threadsafe=scheduler.call_soon,
            call_later=scheduler.call_later,
            call_at=scheduler.call_at,
            create_task=scheduler.create_task,
            create_future=scheduler.create_future,
            get_debug=False.__bool__,
        )
        self._executor_random = self.random("executor")
        self._executor_latency_s_min = executor_latency_s_min
        self._executor_latency_s_mean = executor_latency_s_mean
        self._executor_threads = executor_threads
        self._workers: dict[Any, _Workers] = {}
        self.set_exception_handler(lambda _, context: self._on_unhandled(context))

    @property
    def now(self) -> float:
        """The true time, in virtual seconds since the start."""
        return self.scheduler.now

    @now.setter
    def now(self, now: float) -> None:
        self.scheduler.now = now

    @property
    def steps(self) -> int:
        """The number of callbacks so far."""
        return self.scheduler.steps

    def random(self, stream: str) -> random.Random:
        """Return a named random stream. Extra draws from one stream do not affect the others."""
        return random.Random(f"{self.seed}/{stream}")

    def group(self, name: str, rate: float = 1.0, offset_s: float = 0.0) -> Group:
        """Create an empty group with its own monotonic clock."""
        return Group(self.scheduler, name, rate, offset_s)

    # ---- The asyncio interface ----

    def run_in_executor[T](
        self, executor: Any, func: Callable[[Unpack[_Ts]], T], *args: *_Ts
    ) -> asyncio.Future[T]:
        """Run a function inline at a random point of a simulated latency, and deliver the result at its end.

        A crash between the two finds the work done but unreported. No real thread is started, but each call
        occupies one of the executor's `max_workers` slots, so a single-threaded executor keeps its order.
        """
        workers = self._workers.get(executor)
        if workers is None:
            size = self._executor_threads if executor is None else getattr(executor, "_max_workers", 1)
            workers = self._workers[executor] = _Workers(size)
        at, end = self._reserve(workers)
        future: asyncio.Future[T] = self.create_future()
        self.call_at_true(at, self._run_in_worker, future, end, func, args)
        return future

    def _reserve(self, workers: _Workers, slow_s_mean: float = 0.0) -> tuple[float, float]:
        """Return when the next executor call runs and when its result is delivered."""
        rng = self._executor_random
        latency = self._executor_latency_s_min + exponential(rng, self._executor_latency_s_mean + slow_s_mean)
        start, end = workers.reserve(self.scheduler.now, latency)
        return start + (end - start) * rng.random(), end

    def worker(self) -> SimulatedWorker:
        """Create a `kvnode.runtime.worker.Worker` with the latencies of this loop's executors."""
        return SimulatedWorker(self)

    def _run_in_worker(
        self, future: asyncio.Future[Any], end: float, func: Callable[..., Any], args: Any
    ) -> None:
        if future.cancelled():
            return
        try:
            result = func(*args)
            error = None
        except BaseException as caught:  # Like a thread pool, pass any error to the caller.
            result = None
            error = caught
        self.call_at_true(end, self._finish_in_worker, future, result, error)

    @staticmethod
    def _finish_in_worker(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    def set_default_executor(self, executor: Any) -> None:
        """Do nothing, because executors are simulated."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing, because executors are simulated."""

    def _unsupported(self, *_: Any, **__: Any) -> NoReturn:
        raise SimulationError(
            "sockets, pipes, processes and signals are not simulated: pass a simulated port instead"
        )

    add_reader = add_writer = add_signal_handler = getaddrinfo = getnameinfo = _unsupported  # type: ignore[assignment]
    create_connection = create_server = create_datagram_endpoint = _unsupported
    create_unix_server = create_unix_connection = _unsupported
    subprocess_exec = subprocess_shell = connect_read_pipe = connect_write_pipe = _unsupported

    # ---- Running the loop ----

    def stop(self) -> None:
        """Leave `run_forever` after the current iteration."""
        self.scheduler.is_stopping = True

    def run_forever(self) -> None:
        """Run until `stop` is called. Raise Deadlock, TimeLimit or StepLimit if the run cannot continue."""
        self._check_closed()  # type: ignore[attr-defined]
        self._check_running()  # type: ignore[attr-defined]
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=lambda _: None, finalizer=self._on_generator_abandoned)
        self._thread_id = threading.get_ident()
        events._set_running_loop(self)
        try:
            self._run()
        finally:
            self.scheduler.is_stopping = False
            self._thread_id = None  # type: ignore[assignment]
            events._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)

    def _run(self) -> None:
        scheduler = self.scheduler
        if scheduler.run(self.until, self.steps_max):
            return
        if scheduler.steps > self.steps_max:
            raise StepLimit(f"more than {self.steps_max:,} callbacks\n{self.report()}")
        if not scheduler.timers:
            raise Deadlock(f"nothing is ready and no timer is set\n{self.report()}")
        raise TimeLimit(f"not finished after {self.until:g} s of virtual time\n{self.report()}")

    def close(self) -> None:
        """Reject further callbacks."""
        super().close()
        self.scheduler.is_closed = True

    # ---- Groups and shutdown ----

    def _on_generator_abandoned(self, generator: Any) -> None:
        if not self.is_closed():
            self.create_task(generator.aclose(), name="aclose")

    def _on_unhandled(self, context: dict[str, Any]) -> None:
        task = context.get("task") or context.get("future")
        group = getattr(task, "group", None) or current_group()
        if group is not None and group.killed:
            return
        error = context.get("exception")
        where = task.get_name() if isinstance(task, asyncio.Task) else context.get("handle", "a callback")
        node = f"[{group.name}] " if group is not None else ""
        self.unhandled.append(f"{self.now:12.6f} s  {node}{where}: {context.get('message')}: {error!r}")

    def report(self) -> str:
        """List each live task and the line at which it waits, in creation order."""
        self.scheduler.sweep()
        rows = [
            (task.get_name(), task.group.name if task.group else "-", _describe_await_chain(task))
            for task in self.scheduler.tasks.values()
        ]
        name_width = max([len(row[0]) for row in rows] + [4])
        group_width = max([len(row[1]) for row in rows] + [5])
        lines = [
            f"at {self.now:.6f} s of virtual time, after {self.steps:,} callbacks, {len(rows)} tasks wait:"
        ]
        lines += [
            f"  {name:<{name_width}}  {group:<{group_width}}  {location}"
            for name, group, location in rows[:60]
        ]
        if len(rows) > 60:
            lines.append(f"  ... and {len(rows) - 60} more")
        if self.scheduler.ready:
            ready = Counter(repr(handle) for handle in self.scheduler.ready)
            lines.append("ready: " + ", ".join(f"{name} x{count}" for name, count in ready.most_common(8)))
        return "\n".join(lines)

    def shut_down(self) -> None:
        """Cancel the remaining tasks in creation order and close the loop.

        Killed and paused groups do not run.
        """
        self.scheduler.sweep()
        left = [
            task
            for task in self.scheduler.tasks.values()
            if task.group is None or not (task.group.paused or task.group.killed)
        ]
        for task in left:
            task.cancel()
        self.until = float("inf")
        self.steps_max = self.steps + SHUTDOWN_STEPS_MAX
        if left:
            try:
                self.run_until_complete(asyncio.wait(left, timeout=3600.0))
            except SimulationError as error:
                self.unhandled.append(f"tasks did not end when cancelled: {error}")
        abandoned = [
            task for task in self.scheduler.tasks.values() if not task.done()
        ] + self.scheduler.killed_tasks
        for task in abandoned:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        self.scheduler.sweep()
        left.clear()
        self.scheduler.tasks.clear()
        self.scheduler.ready.clear()
        self.scheduler.timers.clear()
        self.close()
        with warnings.catch_warnings():
            # Closing a coroutine may try to start tasks, which the closed loop rejects.
            warnings.simplefilter("ignore", RuntimeWarning)
            for task in abandoned:
                # The run is over, so their `finally` blocks can no longer affect it.
                try:
                    coro = task.get_coro()
                    if coro is not None:
                        coro.close()
                except BaseException:  # Errors of killed tasks are irrelevant.
                    pass
        self.scheduler.killed_tasks.clear()


def run[T](
    main: Coroutine[Any, Any, T] | Callable[[SimulatedLoop], Coroutine[Any, Any, T]],
    seed: int | str,
    until: float = 86_400.0,
    *,
    steps_max: int = STEPS_MAX,
    strict: bool = True,
    **options: Any,
) -> T:
    """Run a coroutine on a new loop and return its result.

    The global random generator is seeded, for libraries that use it, and automatic garbage collection is
    disabled. Both are restored afterwards. Take a trace's hash before `main` returns, because the remaining
    tasks are then cancelled and their `finally` blocks run.

    Args:
        main: A coroutine, or a function that takes the loop and returns one.
        seed: The seed of all random streams.
        until: The limit in virtual seconds.
        steps_max: The limit in callbacks.
        strict: Fail the run if an exception was never retrieved.
        **options: Passed to `SimulatedLoop`.

    Raises:
        SimulationError: Deadlock, TimeLimit, StepLimit or UnhandledErrors.
    """
    loop = SimulatedLoop(seed, **options)
    loop.until = until
    loop.steps_max = steps_max
    random_state = random.getstate()
    random.seed(f"{seed}/global")
    collecting = gc.isenabled()
    gc.disable()
    gc.freeze()
    asyncio.set_event_loop(loop)
    try:
        try:
            result = loop.run_until_complete(main(loop) if callable(main) else main)
        finally:
            loop.shut_down()
        if strict and loop.unhandled:
            raise UnhandledErrors("unhandled exceptions:\n" + "\n".join(loop.unhandled))
        return result
    finally:
        asyncio.set_event_loop(None)
        gc.unfreeze()
        if collecting:
            gc.enable()
        random.setstate(random_state)


def _describe_await_chain(task: asyncio.Task[Any]) -> str:
    """Describe a task's chain of awaits and the line at which it waits."""
    names: list[str] = []
    location = ""
    awaited: Any = task.get_coro()
    while awaited is not None:
        frame = (
            getattr(awaited, "cr_frame", None)
            or getattr(awaited, "gi_frame", None)
            or getattr(awaited, "ag_frame", None)
        )
        if frame is not None:
            names.append(getattr(awaited, "__qualname__", "?").replace("<locals>.", ""))
            path = frame.f_code.co_filename.replace("\\", "/").split("/")
            if location == "" or "asyncio" not in path:
                location = "/".join(path[-2:]) + f":{frame.f_lineno}"
        awaited = (
            getattr(awaited, "cr_await", None)
            or getattr(awaited, "gi_yieldfrom", None)
            or getattr(awaited, "ag_await", None)
        )
    return f"{' > '.join(names)}  ({location})" if names else "ready to start or to finish"
