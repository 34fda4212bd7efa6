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
- After `Group.kill`, no further callback of the group runs, not even a `finally` block. A kill is a crash and
  not a cancellation.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import heapq
import math
import random
import sys
import threading
import warnings
from asyncio import events
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, NoReturn, ParamSpec, TypeVar, TypeVarTuple, Unpack, cast

_T = TypeVar("_T")
_P = ParamSpec("_P")
_Ts = TypeVarTuple("_Ts")

STEPS_MAX = 20_000_000
"""The number of callbacks after which a run counts as a livelock."""
SWEEP_TASKS = 1_024
"""Finished tasks are released after this many new ones, which reports their unretrieved exceptions."""
COLLECT_STEPS = 500_000
"""The number of callbacks between two collections of cyclic garbage."""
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


class Group:
    """A simulated process: tasks, timers and executor calls that are paused and killed together.

    Everything scheduled from within a group belongs to it. `pause` is SIGSTOP, `resume` is SIGCONT and `kill`
    is SIGKILL. A killed group stays dead, so a restarted node needs a new group.
    """

    def __init__(self, loop: SimulatedLoop, name: str, rate: float = 1.0, offset_s: float = 0.0) -> None:
        self.name = name
        self.rate = rate
        self.offset_s = offset_s
        """Within the group, `loop.time()` returns `offset_s + rate * true time`."""
        self.paused = False
        self.killed = False
        self.resumed_at = -math.inf
        """The time of the last resume, by its own clock."""
        self._loop = loop
        self._context = contextvars.copy_context()
        self._context.run(_group.set, self)
        self._deferred: list[asyncio.Handle] = []

    def create_task(self, coro: Coroutine[Any, Any, _T], *, name: str | None = None) -> asyncio.Task[_T]:
        """Start a coroutine in this group."""
        return self._loop.create_task(coro, name=name, context=self._context.copy())

    def run(self, function: Callable[[Unpack[_Ts]], _T], *args: *_Ts) -> _T:
        """Call a function in this group, so that everything it schedules belongs to the group."""
        return self._context.copy().run(function, *args)

    def true_time(self, when: float) -> float:
        """Return the first true time at which the group's clock shows at least `when`."""
        true = (when - self.offset_s) / self.rate
        while self.offset_s + self.rate * true < when:
            true = math.nextafter(true, math.inf)
        return true

    def pause(self) -> None:
        """Suspend the group. Callbacks that become due are deferred."""
        self.paused = True
        self._loop._any_stopped = True

    def resume(self) -> None:
        """Resume the group and run the deferred callbacks in order."""
        self.paused = False
        self.resumed_at = self.offset_s + self.rate * self._loop.now
        deferred = self._deferred
        self._deferred = []
        self._loop._queue.extend(deferred)

    def kill(self) -> None:
        """Kill the group at once. None of its callbacks runs again."""
        self.killed = True
        self._deferred = []
        self._loop._retain_killed_tasks(self)

    def _defer(self, handle: asyncio.Handle) -> None:
        if not self.killed:
            self._deferred.append(handle)


_group: contextvars.ContextVar[Group | None] = contextvars.ContextVar("simulation_group", default=None)


def current_group() -> Group | None:
    """Return the group of the running code, or None outside all groups."""
    return _group.get()


class SimulatedTask(asyncio.Task[Any]):
    """A task that hashes by its number, so that sets of tasks have the same order in every run."""

    def __init__(
        self, coro: Any, *, loop: SimulatedLoop, number: int, name: str, context: contextvars.Context | None
    ) -> None:
        self.number = number
        self.group = _group.get() if context is None else context.get(_group)
        super().__init__(coro, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self.number


class SimulatedFuture(asyncio.Future[Any]):
    """A future that hashes by its number, so that sets of futures have the same order in every run."""

    def __init__(self, *, loop: SimulatedLoop, number: int) -> None:
        self.number = number
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self.number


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

    def submit(self, function: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> asyncio.Future[_T]:
        """Schedule a function and return its future. Functions run inline, later, in submission order."""
        if self._closed:
            raise RuntimeError("the worker is closed")
        at, end = self._loop._reserve(self._workers, self.slow_s_mean)
        future: asyncio.Future[_T] = self._loop.create_future()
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
        self.steps = 0
        self.steps_max = STEPS_MAX
        self.until = float("inf")
        self.unhandled: list[str] = []
        self.now = 0.0
        """The true time, in virtual seconds since the start."""
        self._queue: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._timer_number = 0
        self._timers_cancelled = 0
        self._task_number = 0
        self._future_number = 0
        self._live: dict[int, SimulatedTask] = {}
        self._killed_tasks: list[SimulatedTask] = []
        self._any_stopped = False
        self._stop_requested = False
        self._fuzz = self.random("schedule") if fuzz else None
        self._executor_random = self.random("executor")
        self._executor_latency_s_min = executor_latency_s_min
        self._executor_latency_s_mean = executor_latency_s_mean
        self._executor_threads = executor_threads
        self._workers: dict[Any, _Workers] = {}
        self.set_exception_handler(lambda _, context: self._on_unhandled(context))

    def random(self, stream: str) -> random.Random:
        """Return a named random stream. Extra draws from one stream do not affect the others."""
        return random.Random(f"{self.seed}/{stream}")

    def group(self, name: str, rate: float = 1.0, offset_s: float = 0.0) -> Group:
        """Create an empty group with its own monotonic clock."""
        return Group(self, name, rate, offset_s)

    # ---- The asyncio interface ----

    def time(self) -> float:
        """Return the monotonic time of the current group, or the true time outside all groups."""
        group = _group.get()
        return self.now if group is None else group.offset_s + group.rate * self.now

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Run a callback in the next iteration, at the current virtual time."""
        if self._closed:
            raise RuntimeError("the simulated loop is closed")
        handle = asyncio.Handle(callback, args, self, context)
        self._queue.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback after `delay` seconds on the current group's clock."""
        group = _group.get()
        return self.call_at_true(
            self.now + (delay if group is None else delay / group.rate), callback, *args, context=context
        )

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback when the current group's clock shows `when`."""
        group = _group.get()
        return self.call_at_true(
            when if group is None else group.true_time(when), callback, *args, context=context
        )

    def call_at_true(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback at a true time, regardless of any group's clock."""
        if self._closed:
            raise RuntimeError("the simulated loop is closed")
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        timer._scheduled = True  # type: ignore[attr-defined]
        self._timer_number += 1
        heapq.heappush(self._timers, (when, self._timer_number, timer))
        return timer

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Rebuild the heap once most of its timers are cancelled. Most timeouts never fire."""
        self._timers_cancelled += 1
        if self._timers_cancelled > 1_000 and self._timers_cancelled * 2 > len(self._timers):
            self._timers = [timer for timer in self._timers if not timer[2].cancelled()]
            heapq.heapify(self._timers)
            self._timers_cancelled = 0

    def create_task(
        self,
        coro: Coroutine[Any, Any, _T] | Generator[Any, None, _T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
        **_: Any,
    ) -> asyncio.Task[_T]:
        """Create a task numbered by this loop, so that its name does not depend on earlier runs in the
        process.
        """
        self._task_number = number = self._task_number + 1
        task = SimulatedTask(
            coro, loop=self, number=number, name=str(name or f"task-{number}"), context=context
        )
        self._live[number] = task
        if number % SWEEP_TASKS == 0:
            self._sweep()
        return cast("asyncio.Task[_T]", task)

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future numbered by this loop."""
        self._future_number = number = self._future_number + 1
        return SimulatedFuture(loop=self, number=number)

    def run_in_executor(
        self, executor: Any, func: Callable[[Unpack[_Ts]], _T], *args: *_Ts
    ) -> asyncio.Future[_T]:
        """Run a function inline at a random point of a simulated latency, and deliver the result at its end.

        A crash between the two finds the work done but unreported. No real thread is started, but each call
        occupies one of the executor's `max_workers` slots, so a single-threaded executor keeps its order.
        """
        workers = self._workers.get(executor)
        if workers is None:
            size = self._executor_threads if executor is None else getattr(executor, "_max_workers", 1)
            workers = self._workers[executor] = _Workers(size)
        at, end = self._reserve(workers)
        future: asyncio.Future[_T] = self.create_future()
        self.call_at_true(at, self._run_in_worker, future, end, func, args)
        return future

    def _reserve(self, workers: _Workers, slow_s_mean: float = 0.0) -> tuple[float, float]:
        """Return when the next executor call runs and when its result is delivered."""
        rng = self._executor_random
        latency = self._executor_latency_s_min + rng.expovariate(
            1 / (self._executor_latency_s_mean + slow_s_mean)
        )
        start, end = workers.reserve(self.now, latency)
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
        self._stop_requested = True

    def run_forever(self) -> None:
        """Run until `stop` is called. Raise Deadlock, TimeLimit or StepLimit if the run cannot continue."""
        self._check_closed()  # type: ignore[attr-defined]
        self._check_running()  # type: ignore[attr-defined]
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=lambda _: None, finalizer=self._on_generator_abandoned)
        self._thread_id = threading.get_ident()
        events._set_running_loop(self)
        try:
            while not self._stop_requested:
                self._run_iteration()
        finally:
            self._stop_requested = False
            self._thread_id = None  # type: ignore[assignment]
            events._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)

    def _run_iteration(self) -> None:
        """Run each ready callback once. Callbacks that they schedule wait for the next iteration."""
        queue = self._queue
        timers = self._timers
        if not queue:
            self._advance()
        while timers and timers[0][0] <= self.now:
            queue.append(heapq.heappop(timers)[2])
        if self._fuzz is not None and len(queue) > 1:
            shuffled = list(queue)
            self._fuzz.shuffle(shuffled)
            queue.clear()
            queue.extend(shuffled)
        count = len(queue)
        popleft = queue.popleft
        for _ in range(count):
            handle: Any = popleft()
            if handle._cancelled:
                continue
            if self._any_stopped:
                group = handle._context.get(_group)
                if group is not None and (group.killed or group.paused):
                    group._defer(handle)
                    continue
            handle._run()
        handle = None
        before = self.steps
        self.steps = self.steps + count
        if self.steps > self.steps_max:
            raise StepLimit(f"more than {self.steps_max:,} callbacks\n{self.report()}")
        if before // COLLECT_STEPS != self.steps // COLLECT_STEPS:
            gc.collect()

    def _advance(self) -> None:
        """Advance virtual time to the next timer."""
        timers = self._timers
        while timers and timers[0][2].cancelled():
            heapq.heappop(timers)
            self._timers_cancelled = max(0, self._timers_cancelled - 1)
        if not timers:
            raise Deadlock(f"nothing is ready and no timer is set\n{self.report()}")
        when = timers[0][0]
        if when > self.until:
            self.now = self.until
            raise TimeLimit(f"not finished after {self.until:g} s of virtual time\n{self.report()}")
        self.now = max(self.now, when)

    # ---- Groups and shutdown ----

    def _retain_killed_tasks(self, group: Group) -> None:
        """Keep a killed group's tasks alive, because collecting them would run their `finally` blocks."""
        self._any_stopped = True
        for number in [number for number, task in self._live.items() if task.group is group]:
            task = self._live.pop(number)
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            if not task.done():
                self._killed_tasks.append(task)
        # The group's callbacks and timers are dropped lazily when they become due. That is cheaper than
        # searching for them, and it keeps the order of the others.

    def _sweep(self) -> None:
        self._live = {number: task for number, task in self._live.items() if not task.done()}

    def _on_generator_abandoned(self, generator: Any) -> None:
        if not self._closed:
            self.create_task(generator.aclose(), name="aclose")

    def _on_unhandled(self, context: dict[str, Any]) -> None:
        task = context.get("task") or context.get("future")
        group = getattr(task, "group", None) or _group.get()
        if group is not None and group.killed:
            return
        error = context.get("exception")
        where = task.get_name() if isinstance(task, asyncio.Task) else context.get("handle", "a callback")
        node = f"[{group.name}] " if group is not None else ""
        self.unhandled.append(f"{self.now:12.6f} s  {node}{where}: {context.get('message')}: {error!r}")

    def report(self) -> str:
        """List each live task and the line at which it waits, in creation order."""
        self._sweep()
        rows = [
            (task.get_name(), task.group.name if task.group else "-", _describe_await_chain(task))
            for task in self._live.values()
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
        if self._queue:
            ready = Counter(_callback_name(handle) for handle in self._queue)
            lines.append("ready: " + ", ".join(f"{name} x{count}" for name, count in ready.most_common(8)))
        return "\n".join(lines)

    def shut_down(self) -> None:
        """Cancel the remaining tasks in creation order and close the loop.

        Killed and paused groups do not run.
        """
        self._sweep()
        left = [
            task
            for task in self._live.values()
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
        abandoned = [task for task in self._live.values() if not task.done()] + self._killed_tasks
        for task in abandoned:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        self._sweep()
        left.clear()
        self._live.clear()
        self._queue.clear()
        self._timers.clear()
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
        self._killed_tasks.clear()


def run(
    main: Coroutine[Any, Any, _T] | Callable[[SimulatedLoop], Coroutine[Any, Any, _T]],
    seed: int | str,
    until: float = 86_400.0,
    *,
    steps_max: int = STEPS_MAX,
    strict: bool = True,
    **options: Any,
) -> _T:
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


def _callback_name(handle: Any) -> str:
    callback = handle._callback
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Task):
        return owner.get_name()
    return str(getattr(callback, "__qualname__", callback.__class__.__name__))
