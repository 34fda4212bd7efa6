"""The core of the simulated event loop: virtual time, callbacks, timers, tasks and groups.

`loop` states the invariants and adapts this module to asyncio. The two are separate because mypyc cannot
turn subclasses of asyncio's classes into native classes.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import math
import random
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from heapq import heapify, heappop, heappush
from typing import Any, Final

from .futures import SimulatedFuture, SimulatedTask
from .processor import Processor

SWEEP_TASKS: Final = 1_024
"""Finished tasks are released after this many new ones, which reports their unretrieved exceptions."""
COLLECT_STEPS: Final = 500_000
"""The number of callbacks between two collections of cyclic garbage."""


def exponential(rng: random.Random, mean: float) -> float:
    """Return exactly what `rng.expovariate(1 / mean)` does, without a call into interpreted code."""
    return -math.log(1.0 - rng.random()) / (1 / mean)


class Handle:
    """A scheduled callback. It is a cheaper replacement for asyncio's `Handle` and `TimerHandle`."""

    __slots__ = ("args", "callback", "context", "due_at", "timer_of")

    def __init__(self, callback: Any, args: tuple[Any, ...], context: Context | None) -> None:
        self.callback = callback
        """The function to call, or None after `cancel`."""
        self.args = args
        self.context = copy_context() if context is None else context
        self.due_at = 0.0
        self.timer_of: Scheduler | None = None

    def cancel(self) -> None:
        """Prevent the call, and release its arguments."""
        if self.callback is not None:
            if self.timer_of is not None:
                self.timer_of.on_timer_cancelled()
            self.callback = None
            self.args = ()

    def cancelled(self) -> bool:
        """Return True after `cancel`."""
        return self.callback is None

    def when(self) -> float:
        """Return the true time at which a timer is due."""
        return self.due_at

    def __repr__(self) -> str:
        owner = getattr(self.callback, "__self__", None)
        if isinstance(owner, asyncio.Task):
            return owner.get_name()
        return str(getattr(self.callback, "__qualname__", type(self.callback).__name__))


class Group:
    """A simulated process: tasks, timers and executor calls that are paused and killed together.

    Everything scheduled from within a group belongs to it. `pause` is SIGSTOP, `resume` is SIGCONT and `kill`
    is SIGKILL. A killed group stays dead, so a restarted node needs a new group.
    """

    def __init__(self, scheduler: Scheduler, name: str, rate: float = 1.0, offset_s: float = 0.0) -> None:
        self.name = name
        self.rate = rate
        self.offset_s = offset_s
        """Within the group, `loop.time()` returns `offset_s + rate * true time`."""
        self.paused = False
        self.killed = False
        self.resumed_at = -math.inf
        """The time of the last resume, by its own clock."""
        self.processor: Processor | None = None
        """Charges time for the group's work. Without it, work takes no time."""
        self.backlog: list[Handle] | None = None
        """The callbacks that wait for the busy processor, or None if it is free."""
        self._scheduler = scheduler
        self._context = contextvars.copy_context()
        self._context.run(_group.set, self)
        self._deferred: list[Handle] = []

    def create_task[T](self, coro: Coroutine[Any, Any, T], *, name: str | None = None) -> asyncio.Task[T]:
        """Start a coroutine in this group."""
        return self._scheduler.create_task(coro, name=name, context=self._context.copy())

    def run[T](self, function: Callable[..., T], *args: Any) -> T:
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

    def resume(self) -> None:
        """Resume the group and run the deferred callbacks in order."""
        self.paused = False
        self.resumed_at = self.offset_s + self.rate * self._scheduler.now
        deferred = self._deferred
        self._deferred = []
        self._scheduler.ready.extend(deferred)

    def kill(self) -> None:
        """Kill the group at once. None of its callbacks runs again."""
        self.killed = True
        self._deferred = []
        self._scheduler.retain_killed_tasks(self)

    def _defer(self, handle: Handle) -> None:
        if not self.killed:
            self._deferred.append(handle)


_group: Final[contextvars.ContextVar[Group | None]] = contextvars.ContextVar("simulation_group", default=None)
_get_group: Final[Callable[[], Group | None]] = _group.get
_run_in: Final[Any] = Context.run


def current_group() -> Group | None:
    """Return the group of the running code, or None outside all groups."""
    return _get_group()


class Scheduler:
    """The callbacks, timers and tasks of one loop. `fuzz` shuffles the callbacks of each iteration."""

    def __init__(self, loop: asyncio.AbstractEventLoop, fuzz: random.Random | None) -> None:
        self.now = 0.0
        self.steps = 0
        self.is_stopping = False
        self.is_closed = False
        self.ready: list[Handle] = []
        self.timers: list[Any] = []
        """A heap of (true time, number, handle)."""
        self.tasks: dict[int, SimulatedTask] = {}
        self.killed_tasks: list[SimulatedTask] = []
        self._loop = loop
        self._fuzz = fuzz
        self._timer_number = 0
        self._timers_cancelled = 0
        self._task_number = 0
        self._future_number = 0
        self._working: list[Group] = []
        """The groups with a processor that have run a callback in this iteration."""
        self._freed: list[Group] = []
        """The groups whose processors become free in the next iteration."""

    def time(self) -> float:
        """Return the monotonic time of the current group, or the true time outside all groups."""
        group = _get_group()
        return self.now if group is None else group.offset_s + group.rate * self.now

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        """Run a callback in the next iteration, at the current virtual time."""
        if self.is_closed:
            raise RuntimeError("the simulated loop is closed")
        handle = Handle(callback, args, context)
        self.ready.append(handle)
        return handle

    def add_empty_step(self) -> None:
        """Take a place in the next iteration, which affects the order that `fuzz` chooses."""
        self.ready.append(Handle(tuple, (), None))

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        """Run a callback after `delay` seconds on the current group's clock."""
        group = _get_group()
        when = self.now + (delay if group is None else delay / group.rate)
        return self.add_timer(when, Handle(callback, args, context))

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        """Run a callback when the current group's clock shows `when`."""
        group = _get_group()
        return self.add_timer(
            when if group is None else group.true_time(when), Handle(callback, args, context)
        )

    def call_at_true(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        """Run a callback at a true time, regardless of any group's clock."""
        return self.add_timer(when, Handle(callback, args, context))

    def add_timer(self, when: float, handle: Handle) -> Handle:
        """Schedule a handle for a true time, and return it."""
        if self.is_closed:
            raise RuntimeError("the simulated loop is closed")
        handle.due_at = when
        handle.timer_of = self
        self._timer_number += 1
        heappush(self.timers, (when, self._timer_number, handle))
        return handle

    def on_timer_cancelled(self) -> None:
        """Rebuild the heap once most of its timers are cancelled. Most timeouts never fire."""
        self._timers_cancelled += 1
        if self._timers_cancelled > 1_000 and self._timers_cancelled * 2 > len(self.timers):
            self.timers[:] = [timer for timer in self.timers if timer[2].callback is not None]
            heapify(self.timers)
            self._timers_cancelled = 0

    # ---- Tasks ----

    def create_task(
        self, coro: Any, *, name: object = None, context: Context | None = None, eager_start: object = None
    ) -> asyncio.Task[Any]:
        """Create a numbered task, whose name does not depend on earlier runs. No task starts eagerly."""
        self._task_number += 1
        number = self._task_number
        # The constructor already hashes the task.
        task: Any = SimulatedTask.__new__(SimulatedTask)
        task.number = number
        task.group = _get_group() if context is None else context.get(_group)
        task.__init__(coro, loop=self._loop, name=name or f"task-{number}", context=context)
        self.tasks[number] = task
        self._maybe_sweep()
        return task

    def skip_task_number(self) -> None:
        """Count a chain of callbacks as a task."""
        self._task_number += 1
        self._maybe_sweep()

    def _maybe_sweep(self) -> None:
        if self._task_number % SWEEP_TASKS == 0:
            self.sweep()

    def create_future(self) -> asyncio.Future[Any]:
        """Create a numbered future."""
        self._future_number += 1
        future = SimulatedFuture(loop=self._loop)
        future.number = self._future_number
        return future

    def retain_killed_tasks(self, group: Group) -> None:
        """Keep a killed group's tasks alive, because collecting them would run their `finally` blocks."""
        for number in [number for number, task in self.tasks.items() if task.group is group]:
            if number not in self.tasks:
                continue  # The finalizer of an earlier task has caused a sweep.
            task = self.tasks.pop(number)
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            if not task.done():
                self.killed_tasks.append(task)
        # The group's callbacks and timers are dropped lazily when they become due. That is cheaper than
        # searching for them, and it keeps the order of the others.

    def sweep(self) -> None:
        """Release the finished tasks."""
        # Finalizers may use `self.tasks`, so the finished tasks are freed only after the assignment.
        before = self.tasks
        self.tasks = {number: task for number, task in before.items() if not task.done()}
        before.clear()

    # ---- Running ----

    def run(self, until: float, steps_max: int) -> bool:
        """Run until `is_stopping` is set. Return False at a limit, or if nothing is left to run."""
        while not self.is_stopping:
            if not self.ready and not self._advance(until):
                return False
            before = self.steps
            self._run_iteration()
            if self.steps > steps_max:
                return False
            if before // COLLECT_STEPS != self.steps // COLLECT_STEPS:
                gc.collect()
        return True

    def _advance(self, until: float) -> bool:
        """Advance virtual time to the next timer. Return False if there is none up to `until`."""
        timers = self.timers
        while timers:
            timer: Handle = timers[0][2]
            if timer.callback is not None:
                if timer.due_at > until:
                    self.now = until
                    return False
                if timer.due_at > self.now:
                    self.now = timer.due_at
                return True
            heappop(timers)
            if self._timers_cancelled:
                self._timers_cancelled -= 1
        return False

    def _take_batch(self) -> list[Handle]:
        """Remove and return the callbacks of the next iteration: backlogs, ready callbacks and due timers."""
        batch = self.ready
        self.ready = []
        while self._freed:
            freed = self._freed.pop()
            batch = (freed.backlog or []) + batch
            freed.backlog = None
        timers = self.timers
        while timers:
            handle: Handle = timers[0][2]
            if handle.due_at > self.now:
                break
            heappop(timers)
            batch.append(handle)
        return batch

    def _run_iteration(self) -> None:
        """Run each ready callback once. Callbacks that they schedule wait for the next iteration."""
        batch = self._take_batch()
        count = len(batch)
        if count > 1:
            if self._fuzz is not None:
                self._fuzz.shuffle(batch)
            batch.reverse()
        # Popping frees each handle before the next one runs, as in asyncio.
        while batch:
            handle = batch.pop()
            if handle.callback is None:
                continue
            group = handle.context.get(_group)
            if group is not None:
                if group.backlog is not None:
                    group.backlog.append(handle)
                    continue
                if group.killed or group.paused:
                    group._defer(handle)
                    continue
                if group.processor is not None and group not in self._working:
                    self._working.append(group)
            try:
                # Unpacking is slow, and the steps of tasks have at most one argument.
                args = handle.args
                if not args:
                    _run_in(handle.context, handle.callback)
                elif len(args) == 1:
                    _run_in(handle.context, handle.callback, args[0])
                else:
                    _run_in(handle.context, handle.callback, *args)
            except SystemExit, KeyboardInterrupt:
                self.ready = batch[::-1] + self.ready
                raise
            except BaseException as error:
                self._loop.call_exception_handler(
                    {"message": "Exception in callback", "exception": error, "handle": handle}
                )
        self.steps += count
        while self._working:
            self._charge(self._working.pop())

    def _charge(self, group: Group) -> None:
        """Hold back a group's callbacks for as long as the work of its last iteration takes."""
        processor = group.processor
        if processor is not None and processor.charge(self.now):
            group.backlog = []
            self.add_timer(processor.busy_until, Handle(self._on_work_done, (group,), Context()))

    def _on_work_done(self, group: Group) -> None:
        # The backlog leads the next iteration, so that no newer callback of the group overtakes it.
        self._freed.append(group)
        self.add_empty_step()
