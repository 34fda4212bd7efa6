"""An event loop on a background thread that is safe in servers that fork or use gevent."""

from __future__ import annotations

import _thread
import asyncio
import concurrent.futures
import contextlib
import os
import selectors
import signal
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

_running: set[LoopThread] = set()
"""Keeps a forked child from finalizing inherited loops, whose file descriptors may have been reused."""


class Stopped(ValueError):
    """The loop takes no more work. The base class and the message are those of a closed grpcio channel."""

    def __str__(self) -> str:
        return "Cannot invoke RPC on closed channel!"


def is_gevent_active() -> bool:
    """Return True if gevent has replaced this process's threads by greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


# A forked child would share an epoll or kqueue descriptor with its parent. poll keeps no state in the kernel.
_Selector: Any = getattr(selectors, "PollSelector", selectors.SelectSelector)


class _GeventSelector(_Selector):  # type: ignore[misc]
    """Lets other greenlets run while the loop waits. The loop must not yield to them anywhere else."""

    def select(self, timeout: float | None = None) -> Any:
        # asyncio tracks the running loop per native thread, so other greenlets would mistake this loop for
        # their own.
        loop = asyncio._get_running_loop()
        pid = os.getpid()
        asyncio._set_running_loop(None)
        ready = super().select(timeout)
        # Greenlets survive a fork, and the child must not read its parent's sockets.
        while pid != os.getpid():
            threading.Event().wait()
        asyncio._set_running_loop(loop)
        return ready


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__(_GeventSelector() if is_gevent_active() else _Selector())

    async def getaddrinfo(self, host: Any, port: Any, **hints: Any) -> Any:
        """Resolve a name on a daemon thread.

        The default executor refuses work in `atexit` handlers, and delays the exit.
        """
        found: concurrent.futures.Future[Any] = concurrent.futures.Future()
        found.set_running_or_notify_cancel()

        def resolve() -> None:
            try:
                found.set_result(socket.getaddrinfo(host, port, **hints))
            except Exception as error:
                found.set_exception(error)

        _thread.start_new_thread(resolve, ())  # Unlike `Thread.start`, this does not yield under gevent.
        return await asyncio.wrap_future(found)


class LoopThread:
    """Runs an event loop until `stop` is called. Any thread may call any method.

    Args:
        on_stop: Awaited on the loop before it ends. It must end all work that was submitted.
    """

    def __init__(self, on_stop: Callable[[], Awaitable[None]]) -> None:
        self._on_stop = on_stop
        self._pid = os.getpid()
        self._uses_gevent = is_gevent_active()
        self._loop = _Loop()
        self._stop_requested = self._loop.create_future()
        self._is_stopped = False
        # The lock is reentrant because a finalizer or a signal handler may call in while its own thread holds
        # it.
        self._mutex = threading.RLock()
        self._ended = threading.Event()
        _running.add(self)
        threading.Thread(target=self._run, name="kvwire channel", daemon=True).start()

    def is_serving(self) -> bool:
        """Return False after `stop`, and in a forked child."""
        return not self._is_stopped and self._pid == os.getpid()

    def call_soon(self, callback: Callable[..., None], *arguments: Any) -> None:
        """Schedule a callback on the loop. Raises `Stopped` after `stop`, and in a forked child."""
        if self._pid == os.getpid():
            with self._mutex:
                if not self._is_stopped:
                    self._loop.call_soon_threadsafe(callback, *arguments)
                    return
        raise Stopped

    def run_callback(self, callback: Callable[..., None], *arguments: Any) -> None:
        """Run a caller's callback from the loop.

        Under gevent the callback gets its own greenlet, because taking a lock may yield.
        """
        if self._uses_gevent:
            _thread.start_new_thread(callback, arguments)
        else:
            callback(*arguments)

    def submit(self, coroutine: Coroutine[Any, Any, Any]) -> concurrent.futures.Future[Any]:
        """Run a coroutine on the loop and return its future.

        Raises `Stopped` after `stop`, and in a forked child.
        """
        if self._pid == os.getpid():
            with self._mutex:
                if not self._is_stopped:
                    return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        coroutine.close()
        raise Stopped

    def stop(self) -> None:
        """Refuse new work, and let the loop end after the work that it has. Does not wait."""
        with contextlib.suppress(Stopped):
            if self._pid == os.getpid():
                with self._mutex:
                    self.call_soon(self._request_stop)
                    self._is_stopped = True

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the loop to end.

        This returns immediately on the loop's own thread and in a forked child.
        """
        if self._pid == os.getpid() and asyncio._get_running_loop() is not self._loop:
            self._ended.wait(timeout)

    def _request_stop(self) -> None:
        if not self._stop_requested.done():
            self._stop_requested.set_result(None)

    def _run(self) -> None:
        # asyncio sends without MSG_NOSIGNAL. A greenlet would change the mask of the application's thread.
        if hasattr(signal, "pthread_sigmask") and not self._uses_gevent:
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGPIPE})
        try:
            self._loop.run_until_complete(self._serve())
        finally:
            self._loop.close()
            _running.discard(self)
            self._ended.set()

    async def _serve(self) -> None:
        await self._stop_requested
        await self._on_stop()
        await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}), return_exceptions=True)
        # A transport closes its socket in the loop iteration after its `close`.
        await asyncio.sleep(0)
