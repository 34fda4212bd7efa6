"""Makes SIGTERM and SIGHUP act like Ctrl-C, so that commands need only one cleanup path."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType

from kvcommon.portable import IS_POSIX, TERMINATION_SIGNALS, signals_deferred

CLEANUP_S_MAX = 30.0
_REPEAT_INTERVAL_S = 0.1
_INTERRUPTED = 128 + signal.SIGINT


@contextmanager
def interruptible() -> Iterator[None]:
    """Treat the first SIGTERM or SIGHUP as Ctrl-C. An ignored signal, as under `nohup`, stays ignored.

    Later signals have no effect, because `timeout` and a closing terminal send two. The process exits after
    `CLEANUP_S_MAX` seconds even if its cleanup has not finished.

    Raises:
        SystemExit: With 128 plus the signal's number, if the block ends with KeyboardInterrupt or with exit
            code 130.
    """
    received: list[int] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        if received:
            return
        received.append(number)
        # asyncio, `kvctl bench` and `kvctl watch` install SIGINT handlers that stop them at a safe point.
        handler = signal.getsignal(signal.SIGINT)
        (handler if callable(handler) else signal.default_int_handler)(signal.SIGINT, frame)

    # Windows cannot send these signals to another process.
    stop_watching = _start_watching(received) if IS_POSIX else lambda: None
    caught = [number for number in TERMINATION_SIGNALS if signal.getsignal(number) == signal.SIG_DFL]
    for number in caught:
        signal.signal(number, on_signal)
    try:
        yield
    except (KeyboardInterrupt, SystemExit) as error:
        if isinstance(error, SystemExit) and error.code != _INTERRUPTED:
            raise
        raise SystemExit(128 + received[0] if received else _INTERRUPTED) from None
    finally:
        stop_watching()
        for number in caught:
            if signal.getsignal(number) is on_signal:
                signal.signal(number, signal.SIG_IGN if received else signal.SIG_DFL)


def _start_watching(received: list[int]) -> Callable[[], None]:
    """Run `_watch` on a thread, and return a function that ends it."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    wakeup_before = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    with uninterrupted():  # The thread inherits the mask, which leaves these signals to the main thread.
        threading.Thread(target=_watch, args=(reader, received), name="kvctl-interrupts", daemon=True).start()

    def stop() -> None:
        signal.set_wakeup_fd(wakeup_before)
        os.close(writer)

    return stop


def _watch(wakeup: int, received: list[int]) -> None:
    """Wait for a termination signal, and make sure that the process ends after it."""
    with open(wakeup, "rb", buffering=0) as pipe:
        number = next(
            (byte[0] for byte in iter(lambda: pipe.read(1), b"") if byte[0] in TERMINATION_SIGNALS), None
        )
        if number is None:
            return
        deadline = time.monotonic() + CLEANUP_S_MAX
        while time.monotonic() < deadline:
            time.sleep(_REPEAT_INTERVAL_S)
            # A buffered read does not run the handler of a signal that arrives between two of its system
            # calls, so send the signal again.
            if not received:
                os.kill(os.getpid(), number)
        os._exit(128 + number)


def uninterrupted() -> AbstractContextManager[None]:
    """Delay Ctrl-C, SIGTERM and SIGHUP until the end of a short block. Other threads must block them too."""
    return signals_deferred((signal.SIGINT, *TERMINATION_SIGNALS))
