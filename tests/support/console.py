"""Runs `kvctl ui` as a process, and calls it as a browser without scripts would."""

from __future__ import annotations

import http.client
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import NamedTuple
from urllib.parse import urlsplit


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    headers: http.client.HTTPMessage
    text: str


class Console:
    """A running console, and the cookie that its printed URL gives."""

    def __init__(self, url: str, process: subprocess.Popen[str]) -> None:
        self.url = url
        self.process = process
        self.host = urlsplit(url).netloc
        self.login = self.request("GET", url.removeprefix(f"http://{self.host}"))
        self.cookie = self.login.headers["Set-Cookie"].partition(";")[0]
        self.path = self.login.headers["Refresh"].partition("url=")[2]

    def address(self, page: str) -> str:
        """Return the absolute URL of a page."""
        return f"http://{self.host}{self.path}{page}"

    def request(self, method: str, path: str, body: str | None = None, **headers: str) -> Reply:
        """Send a request with only these headers. In their names, "_" stands for "-"."""
        with closing(http.client.HTTPConnection(self.host, timeout=120)) as connection:
            connection.request(
                method, path, body, {name.replace("_", "-"): text for name, text in headers.items()}
            )
            response = connection.getresponse()
            return Reply(response.status, response.headers, response.read().decode())

    def get(self, page: str, **headers: str) -> Reply:
        return self.request("GET", self.path + page, **{"Cookie": self.cookie} | headers)

    def post(self, page: str, form: str = "", **headers: str) -> Reply:
        own = {"Cookie": self.cookie, "Origin": f"http://{self.host}"}
        return self.request("POST", self.path + page, form, **own | headers)


@contextmanager
def running_console(*arguments: object, python: Sequence[str] = (sys.executable,)) -> Iterator[Console]:
    """Run `kvctl ui` during the block, and check that it has printed no traceback."""
    command = [*python, "-m", "kvctl", "ui", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield Console(process.stdout.readline().strip(), process)
        finally:
            process.send_signal(signal.SIGTERM)
            errors = process.communicate()[1]
            if "Traceback" in errors:  # The block may have failed too, so an assertion is not enough.
                print(errors, file=sys.stderr)
    assert "Traceback" not in errors
