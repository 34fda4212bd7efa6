"""Tests clients in processes that fork: `os.fork`, each kind of gunicorn worker, and a Celery pool."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import kvwire
from kvctl.playground.cluster import Playground
from tests.support import harness

APPS = Path(__file__).with_name("apps")


def app_uri(node: Playground) -> str:
    """Return a URI that selects kvwire, because grpcio may crash after a fork and blocks gevent."""
    return harness.uri(node, transport="kvwire")


@contextmanager
def python(
    *arguments: object, pass_fds: tuple[int, ...] = (), **variables: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python in the directory of the applications, and kill its process group afterwards."""
    command = [sys.executable, "-B", *map(str, arguments)]
    variables["PYTHONSAFEPATH"] = ""  # The applications are imported from the working directory.
    with subprocess.Popen(
        command, cwd=APPS, env=os.environ | variables, pass_fds=pass_fds, start_new_session=True
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize("program", ["blocking", "busy", "with_asyncio"])
def test_client_of_the_parent_works_in_forked_children(node: Playground, program: str) -> None:
    """The programs and their assertions are in apps/forks.py."""
    with python("forks.py", program, app_uri(node)) as process:
        assert process.wait(90) == 0


def test_child_of_a_process_that_used_grpcio_uses_kvwire(
    node: Playground, monkeypatch: pytest.MonkeyPatch
) -> None:
    """grpcio 1.86.1 may crash in such a child. The test changes the process id and does not fork."""
    with harness.connect_sync(node, "grpcio") as kv:
        (of_parent,) = kv._context.executor.pool.connections.values()
        with monkeypatch.context() as child:
            child.setattr(os, "getpid", lambda: 1)
            kv.put("in a child", "")
            (of_child,) = kv._context.executor.pool.connections.values()
            kv.close()
    of_parent.close()
    assert [isinstance(one.channel, kvwire.BlockingChannel) for one in (of_parent, of_child)] == [False, True]


PATCH_FIRST = "from gevent import monkey; monkey.patch_all(); "
GUNICORN = "from gunicorn.app.wsgiapp import run; run()"


@pytest.mark.parametrize(
    ("patch", "options"),
    [
        ("", "--preload"),
        ("", "--preload --threads 8"),
        ("", "--worker-class gevent"),
        ("", "--preload --worker-class gevent"),
        (PATCH_FIRST, "--preload --worker-class gevent"),
    ],
    ids=["sync", "threads", "gevent", "gevent-patched-after-import", "gevent-patched-before-import"],
)
def test_gunicorn_workers_use_the_client_lock_and_mirror_of_the_module(
    node: Playground, patch: str, options: str
) -> None:
    """Requests count under a lock and see a changed flag.

    With threads or gevent, a waiting request does not block the others.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener, harness.connect_sync(node) as kv:
        port = listener.getsockname()[1]
        prefix = f"web-{listener.getsockname()[1]}"
        arguments = (
            "-c",
            patch + GUNICORN,
            "--bind",
            f"fd://{listener.fileno()}",
            "--no-control-socket",
            "--workers",
            2,
        )

        def get(path: str) -> Any:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=90) as response:
                return json.load(response)

        with (
            python(
                *arguments,
                *options.split(),
                "web",
                pass_fds=(listener.fileno(),),
                APP_URI=app_uri(node),
                APP_PREFIX=prefix,
            ),
            ThreadPoolExecutor(6) as pool,
        ):
            replies = list(pool.map(get, ["/" if options == "--preload" else "/wait/6"] * 24))
            assert sorted(reply["count"] for reply in replies) == list(range(1, 25))
            harness.until(
                lambda: (
                    kv.put(f"{prefix}/flag", "new")
                    and {one["flag"] for one in pool.map(get, "//////")} == {"new"}
                )
            )


def test_gevent_with_grpcio_raises_clear_error(node: Playground) -> None:
    """A blocking call of grpcio would stop every greenlet."""
    program = PATCH_FIRST + "import sys, kvclient; kvclient.connect_sync(sys.argv[1]).get('k')"
    command = [sys.executable, "-c", program, harness.uri(node, transport="grpcio")]
    done = subprocess.run(command, capture_output=True, text=True)
    assert "grpcio would block all greenlets of this gevent process; use transport=kvwire" in done.stderr


def test_celery_pool_works_after_a_task_was_killed_for_its_time_limit(
    node: Playground, tmp_path: Path
) -> None:
    """The parent has used the client by then, and must not keep the killed task's lock alive."""
    variables = {"APP_URI": app_uri(node), "APP_BROKER": str(tmp_path), "C_FORCE_ROOT": "1"}
    worker = (
        "-m",
        "celery",
        "--app",
        "tasks",
        "worker",
        "--pool",
        "prefork",
        "--concurrency",
        1,
        "--max-tasks-per-child",
        2,
    )
    worker += ("--without-mingle", "--without-gossip")
    send = "from tasks import *; count.delay(); overrun.delay(); [count.delay() for _ in range(5)]"
    with python("-c", send, **variables) as sender:
        assert sender.wait(60) == 0
    expected = {b"celery/count": "6", b"celery/timeouts": "1"}
    with harness.connect_sync(node) as kv, kv.mirror("celery/") as seen, python(*worker, **variables):
        seen.wait_for(lambda: {key: item.text for key, item in seen.items()} == expected, wait_timeout=90)
