"""Tests that the console's changes lose nothing, and reach only what the user has chosen."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

import kvclient
from kvctl.playground.cluster import Playground
from tests.console.tab import Tab
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.console import Console, running_console
from tests.support.reports import ParsedPage


@pytest.fixture(scope="module")
def cluster() -> Iterator[Playground]:
    with start_cluster(nodes=1, shards=2, etcd=True) as started:
        yield started


@pytest.fixture(scope="module")
def console(cluster: Playground) -> Iterator[Console]:
    with running_console("--dir", cluster.directory, "--timeout", 30) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: Playground) -> Iterator[kvclient.Client]:
    with harness.connect_sync(cluster) as connected:
        yield connected


def draft_in(page: str) -> str:
    (field,) = ParsedPage(page).all("textarea")
    return field.text.removeprefix("\n")


def test_going_back_does_not_pair_an_old_draft_with_a_new_revision(
    tab: Tab, console: Console, client: kvclient.Client
) -> None:
    """A browser would restore the field, but not the hidden revision, so Save would overwrite."""
    client.put("back", "first")
    tab.open(console, "key?key=back")
    tab.page.fill("textarea", "based on first")
    tab.click("All keys")
    tab.see("back", "#listing")
    client.put("back", "second")
    tab.page.go_back()
    tab.see("second", "pre")
    tab.click("Save")
    harness.until(lambda: client.get("back").version == 3 or tab.page.get_by_role("alert").count())
    assert client.get("back").text == "second"


def test_editor_formats_json_and_warns_before_it_saves_a_broken_document(
    tab: Tab, console: Console, client: kvclient.Client
) -> None:
    client.put("document", '{"b":1.10,"a":12345678901234567890}')
    tab.open(console, "key?key=document")
    tab.click("Format JSON")
    formatted = tab.page.input_value("textarea[data-unsaved]")
    assert formatted == '{\n  "b": 1.10,\n  "a": 12345678901234567890\n}'
    tab.page.fill("textarea", formatted[:-1])
    tab.click("Save")
    tab.see("not valid JSON", "#edit")
    assert client.get("document").version == 1
    tab.click("Save anyway")
    harness.until(lambda: client.get("document").text == formatted[:-1])


@pytest.mark.parametrize(
    ("stored", "typed", "status"),
    [("true", "True", 422), ("text", "{a}", 422), ("{}", "[]", 303), ("text", "other text", 303)],
)
def test_save_warns_only_about_text_that_should_be_json(
    console: Console, client: kvclient.Client, stored: str, typed: str, status: int
) -> None:
    revision = client.put("checked", stored).revision
    assert console.post("key?key=checked", f"revision={revision}&value={quote(typed)}").status == status
    assert client.get("checked").text == (typed if status == 303 else stored)


@pytest.mark.parametrize("form", ["action=format&value=[1]", "action=format&value=[", "value=["])
def test_formatting_and_warnings_keep_the_revision_that_the_user_has_seen(
    console: Console, client: kvclient.Client, form: str
) -> None:
    """With the current revision, the next Save would overwrite another client's write."""
    seen = client.put("raced", "[]").revision
    client.put("raced", "[2]")
    page = ParsedPage(console.post("key?key=raced", f"revision={seen}&{form}").text)
    assert page.all("input", type="hidden")[0].attributes["value"] == str(seen)
    assert client.get("raced").text == "[2]"


def test_failed_save_returns_the_draft(console: Console, client: kvclient.Client) -> None:
    assert draft_in(console.post("key?key=new", "revision=0&encoding=hex&value=00+f").text) == "00 f"
    client.put("large", bytes(100_000))
    conflict = console.post("key?key=large", "revision=0&value=mine")
    assert (conflict.status, draft_in(conflict.text)) == (409, "mine")


def test_conflict_does_not_escape_the_draft(console: Console, client: kvclient.Client) -> None:
    """A line separator would otherwise return as the six characters of its escape sequence."""
    client.put("pasted", "theirs")
    page = console.post("key?key=pasted", "revision=0&encoding=text&value=" + quote("a\u2028b")).text
    assert draft_in(page) == "61 e2 80 a8 62"
    assert "selected" in ParsedPage(page).all("option", value="hex")[0].attributes


@pytest.mark.parametrize("key", ["leased", "etcd/{default}leased"])
def test_edit_keeps_the_lease_and_notices_a_recreated_key(
    console: Console, client: kvclient.Client, key: str
) -> None:
    deleted = client.put(key, "same").revision
    client.delete(key)
    with client.lease(ttl=600) as lease:
        client.put(key, "same", lease=lease)
        before = client.get(key)
        page = f"key?key={quote(key)}"
        assert console.post(page, f"revision={deleted}&value=x").status == 409
        assert console.post(page, f"revision={before.revision}&value=a%0D%0Ab").status == 303
        assert (client.get(key).value, client.get(key).lease) == (b"a\nb", before.lease)


def test_prefix_delete_asks_again_if_there_are_more_keys_than_it_showed(
    console: Console, client: kvclient.Client
) -> None:
    client.put_many({"grown/1": "x", "grown/2": "x"})
    assert console.post("delete?prefix=grown/").status == 400
    again = console.post("delete?prefix=grown/", "count=1")
    assert (again.status, "Delete 2 keys?" in again.text) == (409, True)
    assert client.count(prefix="grown/") == 2
    done = console.post("delete?prefix=grown/", "count=2")
    assert (done.status, client.count(prefix="grown/")) == (303, 0)  # A reload must not repeat the POST.
    assert "Deleted 2 keys." in console.get(done.headers["Location"]).text


def test_prefix_delete_names_the_cluster_in_full(
    cluster: Playground, console: Console, client: kvclient.Client
) -> None:
    client.put("named/1", "x")
    names = [each.text for each in ParsedPage(console.get("delete?prefix=named/").text).all("b")]
    assert names.count(cluster.cluster_id) == 2  # The header and the question name it.


def test_longest_keys_are_paged_even_if_the_request_arrives_in_pieces(
    console: Console, client: kvclient.Client
) -> None:
    prefix = b"\xff" * 4095
    client.put_many({prefix + bytes([200 + number]): "x" for number in range(52)})
    first = ParsedPage(console.get(f"keys?prefix={quote(prefix)}").text)
    (link,) = [link.attributes["href"] for link in first.all("a") if link.text == "Next page"]
    host, _, port = console.host.partition(":")
    with socket.create_connection((host, int(port)), 120) as connection:
        connection.sendall(f"GET {console.path}{link} HTTP/1.1\r\nHost: {console.host}\r\n".encode())
        console.get("status")  # The server reads the first piece meanwhile.
        connection.sendall(f"Cookie: {console.cookie}\r\nConnection: close\r\n\r\n".encode())
        assert connection.makefile("rb").read().count(b'href="key?key=') == 2


def test_stopped_playground_does_not_change_another_cluster_at_its_address(
    cluster: Playground, client: kvclient.Client, tmp_path: Path
) -> None:
    """A port-forward to a production cluster is likely to use a playground's default port."""
    client.put("foreign/key", "x")
    stopped = Playground.create(tmp_path / "stopped", 1, int(cluster.endpoints[0].rpartition(":")[2]))
    with running_console("--dir", stopped.directory, "--timeout", 30) as console:
        for page, form in (
            ("key?key=foreign/new", "revision=0&value=x"),
            ("delete?prefix=foreign/", "count=1"),
            ("playground", "action=start-load&target=mixed"),
            ("playground", "action=slow-disk&target=n1"),
        ):
            reply = console.post(page, form)
            assert (reply.status, "belongs to another cluster" in reply.text) == (403, True)
        stopped.down(purge=True)
        assert "That did not work" in console.get("playground").text
        assert "That did not work" in console.post("playground", "action=enable-faults").text
        assert not stopped.directory.exists()
    assert client.count(prefix="foreign/") == 1


def test_node_that_the_console_has_paused_is_resumed_when_it_exits(cluster: Playground) -> None:
    try:
        with running_console("--dir", cluster.directory) as console:
            console.post("playground", "action=pause&target=n1")
            assert cluster.node("n1").state == "paused"
        assert cluster.node("n1").state == "running"
    finally:
        cluster.resume("n1")
