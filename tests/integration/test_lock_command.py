"""Tests that `kvctl lock` is transparent to its command, and that no child process outlives the lock."""

from __future__ import annotations

import contextlib
import os
import pty
import select
import shlex
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

import kvclient
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.cluster import create_cluster

TIMEOUT_S = 30
ESCAPING = """
import os, signal, sys, time
if not os.fork():
    os.setsid()
    if not os.fork():
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        print(os.getpid(), flush=True)
        time.sleep(100)
    os._exit(0)
sys.stdin.read()
"""
"""A program that starts a daemon, which ignores SIGTERM in its own session, and runs until stdin closes."""
ECHOING = """
import os, signal
reader, writer = os.pipe()
os.set_blocking(writer, False)
signal.set_wakeup_fd(writer)
for name in "HUP INT QUIT TERM USR1 USR2 ALRM WINCH TSTP CONT".split():
    signal.signal(signal.Signals["SIG" + name], lambda *_: None)
print("ready", flush=True)
while True:
    print(signal.Signals(os.read(reader, 1)[0]).name, flush=True)
"""
"""A program that prints the name of each signal that it receives."""


class Lock:
    """A lock with a unique name, and the kvctl processes that run commands under it."""

    def __init__(self, cluster: Playground, stack: contextlib.ExitStack) -> None:
        self.name = uuid.uuid4().hex
        self.words = [
            sys.executable,
            "-m",
            "kvctl",
            "-e",
            ",".join(cluster.endpoints),
            "lock",
            self.name,
            "--ttl",
            "5",
            "--",
        ]
        self._stack = stack

    def start(self, *command: object, shell: str = 'exec "$@"', **options: Any) -> subprocess.Popen[bytes]:
        """Start kvctl in a new session. The line `shell` prepares what kvctl inherits."""
        pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        words = ["sh", "-c", shell, "sh", *self.words, *map(str, command)]
        process = subprocess.Popen(words, bufsize=0, start_new_session=True, **pipes | options)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def start_daemon(self) -> tuple[subprocess.Popen[bytes], psutil.Process]:
        """Run `ESCAPING`, and return kvctl and the daemon."""
        process = self.start(sys.executable, "-c", ESCAPING)
        daemon = psutil.Process(int(read_line(process.stdout)))
        self._stack.callback(lambda: daemon.is_running() and daemon.kill())
        return process, daemon


@pytest.fixture
def lock(cluster: Playground) -> Iterator[Lock]:
    """Provide a lock whose kvctl processes are killed after the test."""
    with contextlib.ExitStack() as stack:
        yield Lock(cluster, stack)


def read_line(stream: Any) -> str:
    """Return the next line of an unbuffered stream, or "" at its end."""
    assert select.select([stream], [], [], TIMEOUT_S)[0], "the command printed nothing"
    return str(stream.readline().decode().strip())


@pytest.mark.parametrize(
    ("event", "code"),
    [
        ("exit", 0),
        ("revoke", 76),
        ("delete", 76),
        ("kill", -9),
        ("kill_group", -9),
        ("stop", 76),
        ("stop_group", 76),
        ("kill_supervisor", 137),
    ],
)
def test_daemon_of_the_command_is_gone_before_the_next_holder_begins(
    lock: Lock, sync_client: kvclient.Client, event: str, code: int
) -> None:
    """The daemon has left the process group and the session, has lost its parent, and ignores SIGTERM."""
    process, daemon = lock.start_daemon()
    if event == "exit":
        process.stdin.close()
    elif event == "revoke":
        sync_client.revoke_lease(sync_client.lock_queue(lock.name)[0].lease)
        process.wait(TIMEOUT_S)  # A revocation frees the lock before the holder can know of it.
    elif event == "delete":
        sync_client.delete(sync_client.lock_queue(lock.name)[0].key)
        process.wait(TIMEOUT_S)
    elif event == "kill_supervisor":
        psutil.Process(process.pid).children()[0].kill()
    else:
        send = os.killpg if event.endswith("group") else os.kill
        send(process.pid, signal.SIGKILL if event.startswith("kill") else signal.SIGSTOP)
    with sync_client.lock(lock.name, wait_timeout=TIMEOUT_S):
        assert not daemon.is_running()
    process.send_signal(signal.SIGCONT)
    assert process.wait(TIMEOUT_S) == code


def test_command_keeps_running_for_longer_than_the_ttl(lock: Lock) -> None:
    """Each renewal moves the supervisor's deadline."""
    assert lock.start("sleep", 6).wait(TIMEOUT_S) == 0


def test_each_signal_reaches_the_command_exactly_once(lock: Lock) -> None:
    """A duplicate of a signal to the process group would appear in place of the next signal."""
    process = lock.start(sys.executable, "-c", ECHOING)
    assert read_line(process.stdout) == "ready"
    for name in (
        "SIGHUP",
        "SIGINT",
        "SIGQUIT",
        "SIGTERM",
        "SIGUSR1",
        "SIGUSR2",
        "SIGALRM",
        "SIGWINCH",
        "SIGHUP",
    ):
        for send in (os.killpg, os.kill):
            send(process.pid, signal.Signals[name])
            assert read_line(process.stdout) == name
            # Wait until kvctl's copy is no longer pending, or the kernel would merge the next signal with it.
            harness.until(lambda: f"ShdPnd:\t{0:016}" in Path(f"/proc/{process.pid}/status").read_text())


def test_late_relay_does_not_repeat_a_stop_signal_after_sigcont(lock: Lock) -> None:
    """The relay does not run between Ctrl-Z and `fg`, so the kernel discards its copy of SIGTSTP."""
    process = lock.start(sys.executable, "-c", ECHOING)
    assert read_line(process.stdout) == "ready"
    (supervisor,) = psutil.Process(process.pid).children()
    (relay,) = (child for child in supervisor.children() if ECHOING not in child.cmdline())
    relay.suspend()
    harness.until(lambda: relay.status() == psutil.STATUS_STOPPED)
    for send, name in ((os.killpg, "SIGTSTP"), (os.killpg, "SIGCONT"), (os.kill, "SIGHUP")):
        send(process.pid, signal.Signals[name])
        assert read_line(process.stdout) == name
        harness.until(lambda: f"ShdPnd:\t{0:016}" in Path(f"/proc/{process.pid}/status").read_text())


def test_group_signal_reaches_a_command_that_left_the_group(lock: Lock) -> None:
    """`timeout` creates its own process group, and must still receive Ctrl-C."""
    process = lock.start(sys.executable, "-c", f"import os; os.setpgid(0, 0){ECHOING}")
    assert read_line(process.stdout) == "ready"
    os.killpg(process.pid, signal.SIGINT)
    assert read_line(process.stdout) == "SIGINT"


def test_signal_to_all_processes_named_kvctl_reaches_the_command(lock: Lock) -> None:
    """`pkill -f kvctl` must not match the relay, which would assume that the command got the signal too."""
    process = lock.start(sys.executable, "-c", ECHOING)
    assert read_line(process.stdout) == "ready"
    root = psutil.Process(process.pid)
    for one in (*root.children(recursive=True), root):
        if "kvctl" in " ".join(one.cmdline()):
            one.terminate()
    assert read_line(process.stdout) == "SIGTERM"


def test_command_inherits_exactly_what_kvctl_inherited(lock: Lock, tmp_path: Path) -> None:
    """The descriptors, the ignored and blocked signals and the environment equal those of a direct run."""
    shell = 'trap "" HUP INT; exec env spring.profiles=a "$@" 7>log <&-'
    options: dict[str, Any] = {"cwd": tmp_path, "env": {"PATH": os.environ["PATH"]}}
    for command in (["env"], ["ls", "/proc/self/fd"], ["grep", "^Sig[IB]", "/proc/self/status"]):
        direct = subprocess.check_output(["sh", "-c", shell, "sh", *command], **options).splitlines()
        locked = lock.start(*command, shell=shell, **options).communicate(timeout=TIMEOUT_S)[0].splitlines()
        assert [line for line in locked if not line.startswith(b"KVCTL_LOCK_TOKEN=")] == direct


def test_pipes_closed_by_command_reach_eof(lock: Lock) -> None:
    """Neither kvctl nor its helper processes keep a copy open."""
    process = lock.start("sh", "-c", "echo through >&7; exec 7>&- >&-; read line", shell='exec "$@" 7>&1')
    assert [read_line(process.stdout), read_line(process.stdout), process.poll()] == ["through", "", None]


def test_script_without_a_shebang_runs_in_the_shell(lock: Lock, tmp_path: Path) -> None:
    """A shell and execvp(3) do the same."""
    script = tmp_path / "script"
    script.write_text('echo "$1"; exit 3\n')
    script.chmod(0o755)
    process = lock.start(script, "two words")
    assert (process.communicate(timeout=TIMEOUT_S)[0], process.returncode) == (b"two words\n", 3)


def test_waiter_leaves_queue_on_sighup(lock: Lock, sync_client: kvclient.Client) -> None:
    """Otherwise its entry would block the queue until its lease expires."""
    prefix = f"lock/{{{lock.name}}}/"
    with sync_client.lock(lock.name):
        process = lock.start("true")
        harness.until(lambda: len(list(sync_client.range(prefix=prefix))) == 2)
        process.send_signal(signal.SIGHUP)
        assert (process.wait(TIMEOUT_S), len(list(sync_client.range(prefix=prefix)))) == (129, 1)


def test_command_that_cannot_be_run_has_the_exit_code_of_a_shell(lock: Lock, tmp_path: Path) -> None:
    """kvctl exits with 127 or 126 without taking the lock."""
    assert [lock.start(command).wait(TIMEOUT_S) for command in (tmp_path / "absent", __file__)] == [127, 126]


def test_waiter_outlasts_an_outage_that_began_before_it_started(tmp_path: Path) -> None:
    """kvctl reports the outage, and runs its command once the cluster is up."""
    cluster = create_cluster(tmp_path / "cluster", 1, 1, None)
    with contextlib.ExitStack() as stack:
        lock = Lock(cluster, stack)
        lock.words[5:5] = ["--timeout", "0.5"]
        process = lock.start("echo", "ran")
        assert read_line(process.stderr).startswith(f"still waiting for lock/{{{lock.name}}}: ")
        with cluster:
            assert (read_line(process.stdout), process.wait(TIMEOUT_S)) == ("ran", 0)


def test_job_control_works_on_a_terminal(lock: Lock) -> None:
    """The command reads /dev/tty, Ctrl-Z and `fg` stop and resume it, and Ctrl-C ends a calling script."""
    master, slave = pty.openpty()
    # A test run started in the background ignores SIGINT, and the shell would pass that on to its jobs.
    login = "import os, signal; signal.signal(signal.SIGINT, signal.SIG_DFL); os.login_tty(0); "
    login += "os.execvp('bash', ['bash', '--norc', '--noediting', '-i'])"
    shell = subprocess.Popen(
        [sys.executable, "-c", login], stdin=slave, env=os.environ | {"PS1": "prompt>", "HISTFILE": ""}
    )

    def enter(text: str, expected: str) -> str:
        os.write(master, text.encode())
        shown = ""
        while expected not in shown:
            assert select.select([master], [], [], TIMEOUT_S)[0], shown
            shown += os.read(master, 4096).decode()
        return shown

    job = shlex.join([*lock.words, "sed", "-u", "s/ping/pong/", "/dev/tty"])
    try:
        enter(f"{job}\nping1\n", "pong1")
        enter("\x1a", "Stopped")
        (command,) = (
            child for child in psutil.Process(shell.pid).children(recursive=True) if child.name() == "sed"
        )
        assert command.status() == psutil.STATUS_STOPPED
        enter("fg\nping2\n", "pong2")
        enter("\x03", "prompt>")
        enter("echo code=$?\n", "code=130")
        enter(shlex.join([*lock.words, "sh", "-c", "kill -TSTP $$; echo res''umed"]) + "\n", "Stopped")
        enter("fg\n", "resumed")
        enter(shlex.join(["bash", "-c", f"{job}; echo continued"]) + "\nping3\n", "pong3")
        assert "continued" not in enter("\x03", "prompt>")
    finally:
        for process in (*psutil.Process(shell.pid).children(recursive=True), shell):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        shell.wait()
        os.close(master)
        os.close(slave)
