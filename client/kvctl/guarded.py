"""A command that must not outlive its permission to run, nor this process: with all that it has started.

It runs in a session of its own, so it keeps standard input and output and has no controlling terminal; signals that end a
program are passed on. A shell beside it waits on a pipe from this process, and kills the command's group when that closes, so
also when this process is killed.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence

LOOK_S = 0.05
PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
_GUARD = ("/bin/sh", "-c", 'read group && { read _; kill -s KILL -- "-$group"; }')
_GATE = """
import os, signal, sys
gate, words = int(sys.argv[1]), sys.argv[2:]
for number in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):
    signal.signal(number, signal.SIG_DFL)
try:
    if os.read(gate, 1):
        os.close(gate)
        os.execvp(words[0], words)
except OSError as error:
    print(f"kvctl: {words[0]}: {error.strerror}", file=sys.stderr)
    sys.exit(127 if isinstance(error, FileNotFoundError) else 126)
"""
"""Becomes the command once that is guarded. A shell would drop variables with names like `spring.profiles`."""


def guarded(words: Sequence[str], environment: Mapping[str, str], is_over: Callable[[], bool], grace_s: float) -> int:
    """Runs it until it ends, or `is_over`: then it gets SIGTERM, and SIGKILL after `grace_s`. Answers its exit code as a shell
    does."""
    quiet = subprocess.DEVNULL
    with subprocess.Popen(_GUARD, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True) as guard:
        assert guard.stdin is not None
        gate, opener = os.pipe()
        held_back = (sys.executable, "-ISc", _GATE, str(gate), *words)
        child = subprocess.Popen(held_back, env=environment, start_new_session=True, pass_fds=(gate,))
        os.write(guard.stdin.fileno(), b"%d\n" % child.pid)

        def send(number: int, _: object = None) -> None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, number)

        before = {number: signal.signal(number, send) for number in PASSED_ON}
        # (Ctrl-Z would stop the renewals, and not the command.)
        before[signal.SIGTSTP] = signal.signal(signal.SIGTSTP, signal.SIG_IGN)
        os.write(opener, b"\n")
        while not _ends(child, LOOK_S):
            if is_over():
                send(signal.SIGTERM)
                _ends(child, grace_s)
                break
    os.close(gate)
    os.close(opener)
    for number, handler in before.items():
        signal.signal(number, handler)
    code = child.wait()
    return code if code >= 0 else 128 - code


def _ends(child: subprocess.Popen[bytes], within_s: float) -> bool:
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(within_s)
    return child.returncode is not None
