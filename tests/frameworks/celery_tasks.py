"""The Celery application of test_celery.py. Its broker is a directory, so it needs no server."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals
from kombu.transport import filesystem
from kombu.utils import json


class Channel(filesystem.Channel):
    """Publishes a message by a rename. In Kombu 5.7, a consumer can take a file that is still empty."""

    def _put(self, queue: str, payload: Any, **_: Any) -> None:
        draft = Path(self.data_folder_out, f"{time.monotonic_ns():020}-{os.getpid()}")
        draft.write_text(json.dumps(payload))
        draft.rename(f"{draft}.{queue}.msg")


class Transport(filesystem.Transport):
    Channel = Channel


def create_app(url: str, directory: Path) -> Celery:
    """Return an application that stores its results at `url`, and its messages in `directory`."""
    app = Celery(set_as_current=False)
    app.conf.update(
        result_backend=url,
        broker_url="filesystem://",
        broker_transport="tests.frameworks.celery_tasks:Transport",
        broker_transport_options={
            "data_folder_in": str(directory),
            "data_folder_out": str(directory),
            "control_folder": str(directory / "control"),
            "polling_interval": 0.05,
        },
        worker_enable_remote_control=False,
        worker_prefetch_multiplier=0,
    )

    @app.task(name="identity", shared=False)
    def identity(value: Any) -> Any:
        return value

    @app.task(name="repeat", shared=False)
    def repeat(text: str, count: int) -> str:
        return text * count

    @app.task(name="invert", shared=False)
    def invert(number: float) -> float:
        return 1 / number

    @app.task(name="flaky", bind=True, shared=False)
    def flaky(self: Task, value: Any) -> Any:
        """Fail twice, and then return `value` with the state that an earlier attempt has stored."""
        if self.request.retries < 2:
            raise self.retry(countdown=0)
        while (state := self.AsyncResult(self.request.id).state) == "PENDING":
            time.sleep(0.01)
        return [value, state]

    @app.task(name="replace", bind=True, shared=False)
    def replace(self: Task, replacement: dict[str, Any]) -> Any:
        return self.replace(app.signature(replacement))

    @app.task(name="extend", bind=True, shared=False)
    def extend(self: Task, addition: dict[str, Any], value: Any) -> Any:
        self.add_to_chord(app.signature(addition))
        return value

    @app.task(name="die_once", acks_late=True, reject_on_worker_lost=True, ignore_result=True, shared=False)
    def die_once(path: str, value: Any) -> Any:
        """In the first attempt, create a file and kill this process when it next publishes a task."""

        def die(**_: Any) -> None:
            Path(path).touch()
            os.kill(os.getpid(), signal.SIGKILL)

        if not os.path.exists(path):
            signals.before_task_publish.connect(die, weak=False)
        return value

    @app.task(name="wait_for_file", shared=False)
    def wait_for_file(path: str, value: Any) -> Any:
        while not os.path.exists(path):
            time.sleep(0.01)
        return value

    return app


if __name__ == "__main__":
    worker = create_app(os.environ["RESULT_BACKEND"], Path(os.environ["BROKER_DIRECTORY"]))
    worker.set_default()
    worker.backend.get(b"any")  # The pool's processes inherit a client with open connections.
    worker.worker_main(["worker", "--pool=prefork", "--concurrency=3", "--without-heartbeat"])
