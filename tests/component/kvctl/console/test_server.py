"""Tests over HTTP whom the console admits, and that it shows trace files without a cluster."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from kvctl.playground.cluster import free_base_port
from tests.support.console import Console, running_console
from tests.support.harness import until
from tests.support.kvctl_runner import Run, run  # noqa: F401
from tests.support.reports import ParsedPage
from tests.support.synthetic_traces import slow_put, trace_id_of, usual_puts, write

pytestmark = pytest.mark.slow

SLOW_TRACE = trace_id_of(900)


@pytest.fixture(scope="module")
def console(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Console]:
    spans = [*usual_puts(30), *slow_put().scene(SLOW_TRACE).spans]
    with running_console(write(tmp_path_factory.mktemp("console") / "traces.jsonl", spans)) as running:
        yield running


def loaded(console: Console, page: str) -> str:
    """Open a page, poll it as htmx does until it has read the traces, and return its text."""

    def read() -> str:
        text = ParsedPage(console.get(page, HX_Request="true").text).all("main")[0].words
        return "" if "Reading the traces" in text else text

    console.get(page)
    return until(read)


def test_token_is_exchanged_for_a_cookie_that_other_ports_do_not_get(console: Console) -> None:
    """A browser sends a cookie to every port of the host, but only for URLs below the cookie's path."""
    attributes = console.login.headers["Set-Cookie"].split("; ")[1:]
    assert sorted(attributes) == ["HttpOnly", f"Path={console.path}", "SameSite=strict"]
    assert len(console.path) > 16
    assert console.url.partition("token=")[2] not in console.cookie


@pytest.mark.parametrize("path", ["/", "/?token=", "/?token=wrong", "/?token=%ff", "/latency"])
def test_request_without_the_token_learns_nothing(console: Console, path: str) -> None:
    reply = console.request("GET", path)
    assert reply.status == 403
    assert console.path.strip("/") not in f"{reply.headers}{reply.text}"


@pytest.mark.parametrize("page", ["latency", "status", "static/console.js"])
def test_link_without_the_cookie_is_refused(console: Console, page: str) -> None:
    assert console.get(page).status == 200
    assert console.get(page, Cookie="").status == 403
    assert console.get(page, Cookie=console.cookie + "x").status == 403


@pytest.mark.parametrize("host", ["rebound.example", "127.0.0.1.example:80", "localhost@example", ""])
def test_other_host_is_refused_even_with_the_token(console: Console, host: str) -> None:
    assert console.get("latency", Host=host).status == 403
    assert console.request("GET", "/?" + console.url.partition("?")[2], Host=host).status == 403


def test_tunnel_may_use_another_port(console: Console) -> None:
    assert console.get("status", Host="localhost:9", Origin="http://localhost:9").status == 200


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://127.0.0.1:9"},
        {"Origin": "null"},
        {"Origin": ""},
        {"Sec_Fetch_Site": "same-site"},
        {"Sec_Fetch_Site": "cross-site"},
    ],
)
def test_request_of_another_site_or_port_is_refused(console: Console, headers: dict[str, str]) -> None:
    for reply in (console.get("latency", **headers), console.post("key?key=k", **headers)):
        assert (reply.status, "another website" in reply.text) == (403, True)


def test_change_without_an_origin_is_refused(console: Console) -> None:
    assert "another website" in console.request("POST", f"{console.path}key", Cookie=console.cookie).text


def test_every_response_forbids_inline_scripts_and_framing(console: Console) -> None:
    for reply in (console.login, console.get("latency"), console.get("missing"), console.request("GET", "/")):
        policy = reply.headers["Content-Security-Policy"]
        assert {"default-src 'none'", "script-src 'self'", "frame-ancestors 'none'"} <= set(
            policy.split("; ")
        )
        assert "unsafe" not in policy


def test_console_of_an_ordinary_cluster_is_read_only_and_works_without_any_node() -> None:
    with running_console("-e", f"127.0.0.1:{free_base_port(1)}") as console:
        for page in ("key?key=k", "delete?prefix=k", "playground"):
            reply = console.post(page, "revision=0&action=kill&target=n1")
            assert (reply.status, "the console is read-only" in reply.text) == (403, True)
        until(lambda: "No node responds." in console.get("overview").text)
        assert [console.get(page).status for page in ("latency", "keys", "activity")] == [200] * 3
        assert console.get("playground").status == 404


def test_port_that_is_in_use_is_a_usage_error(run: Run) -> None:  # noqa: F811
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = run("ui", "--port", str(taken.getsockname()[1]))
    assert (result.code, "cannot listen on 127.0.0.1" in result.err) == (2, True)


def test_trace_files_are_shown_without_a_cluster(console: Console) -> None:
    text = loaded(console, "latency?min=20")
    assert "The selected 1 of 31 requests" in text
    assert "42 of 52 ms waiting for fsync on n2" in text
    assert "No traced request matches the filter" in loaded(console, "latency?operation=get")
    assert "this page needs a cluster" in console.get("keys").text


@pytest.mark.parametrize("pasted", [SLOW_TRACE.upper(), f"00-{SLOW_TRACE}-00f067aa0ba902b7-01"])
def test_pasted_trace_id_opens_its_waterfall(console: Console, pasted: str) -> None:
    assert "n3 was FAILED, so n2 was needed for the quorum" in loaded(console, f"trace?id={pasted}")


@pytest.mark.parametrize("page", ["latency?min=nan", "latency?from=1e99", "trace?id=fedcba", "trace"])
def test_invalid_url_gets_an_explanation(console: Console, page: str) -> None:
    assert "That did not work" in loaded(console, page)
