"""Maps the console's URLs to pages and actions. `guard` has already checked each request.

All URLs are relative and have one segment, and the query holds the whole state of a view. A live page polls
its own URL with htmx. GET never changes anything, and every POST needs a console that may write.
"""

from __future__ import annotations

import math
import re
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from kvclient import Client, CompareFailed
from kvcommon.keyspaces import split_key
from kvcommon.namespaces import key_in
from kvctl.cli.errors import CliError, ExitCode, not_found, usage
from kvctl.cli.format import count_text
from kvctl.cli.output import Encoding
from kvctl.cli.time_args import Bounds, Period
from kvctl.console import json_text, keys, latency, palette
from kvctl.console.charts import cluster_charts, node_charts
from kvctl.console.feed import WAIT_S_MAX
from kvctl.console.overview import Nodes, headline_of, last_backup_of, nodes_of
from kvctl.console.playground import DELAY_MS, FAULT_S, HOT_KEY, Controls
from kvctl.console.rendering import PERIODS, render, url
from kvctl.console.sources import Sources
from kvctl.console.timeline import timeline_of
from kvctl.console.traces import Wanted
from kvctl.history import ClusterHistory
from kvctl.playground.cluster import PlaygroundError
from kvctl.remote.keyspaces import KeyspaceClient

FORM_SIZE_BYTES_MAX = 1024 * 1024
RANGE = ("since", "until")
"""The fields of a query that select the period, which the links between pages keep."""
TRACES_FRESH_S = 5
"""Opening the latency page fetches the traces again if they are older."""
AREA = ("from", "to", "min", "max")
"""The fields of a query that select an area of the heat map."""
HISTORY_MAX = 20
CHANGE_TIMEOUT_S = 30
"""A change that times out has an unknown outcome, so it gets more time than a query."""
STATUS_CODES = {
    ExitCode.NOT_FOUND: 404,
    ExitCode.USAGE: 400,
    ExitCode.REFUSED: 403,
    ExitCode.COMPARE_FAILED: 409,
}


class Fields(dict[str, bytes]):
    """The fields of a query or a form. They are bytes, because a key need not be text."""

    def __init__(self, encoded: bytes) -> None:
        pairs = parse_qsl(encoded.decode("latin-1"), encoding="latin-1")
        super().__init__((name, value.encode("latin-1")) for name, value in pairs)

    def __missing__(self, name: str) -> bytes:
        return b""

    def text(self, name: str) -> str:
        return self[name].decode(errors="replace").strip()

    def key(self, name: str) -> bytes:
        """Return a key or a prefix. A form sends it as hex if a text field would not preserve it."""
        return Encoding.HEX.decode(self.text(f"{name}_hex"), f"the {name}") or self[name]

    def number(self, name: str) -> float | None:
        """Return a field that is a time or a duration in milliseconds, or None if it is missing."""
        if not self[name]:
            return None
        with suppress(ValueError):
            if math.isfinite(number := float(self[name])) and 0 <= number < 1e13:
                return number
        raise usage(f"{name} must be a number of milliseconds, but is {self.text(name)!r}")

    def seen(self, name: str) -> int:
        """Return the revision or the count that the user has seen. No change is made without it."""
        if not self[name].isdigit() or len(self[name]) > 19:
            raise usage(f"the form does not contain the {name}", "open the page again")
        return int(self[name])


def _holds_json(client: Client, key: bytes) -> bool:
    stored = client.get(key, timeout=CHANGE_TIMEOUT_S)
    return stored is not None and not json_text.syntax_error(stored.value)


class Visit:
    """One request. Each public method responds to one URL, and may raise `CliError`."""

    def __init__(self, sources: Sources, section: str, request: Request, form: bytes) -> None:
        self._sources = sources
        self._section = section
        self._query = Fields(request.scope["query_string"])
        self._form = Fields(form)
        self._is_poll = "hx-request" in request.headers
        self._is_get = request.method == "GET"
        self._url = url(request.scope["path"].rpartition("/")[2] or ".", self._query)

    def respond(self, view: Callable[[Visit], Response]) -> Response:
        """Call `view`, and turn its error into a page."""
        try:
            if not self._is_get and not self._sources.may_write:
                raise CliError(
                    ExitCode.REFUSED,
                    "READ_ONLY",
                    "the console is read-only",
                    "start it with kvctl ui --write",
                )
            return view(self)
        except PlaygroundError as error:
            return self._failure(CliError(ExitCode.PLAYGROUND, "PLAYGROUND", error.message, error.hint))
        except CliError as error:
            return self._failure(error)

    def _failure(self, error: CliError) -> Response:
        # The script shows only successful polls. Polling lets the page return when the cluster does.
        status = 200 if self._is_poll else STATUS_CODES.get(error.code, 503)
        retries = self._is_get and error.code is ExitCode.UNAVAILABLE
        draft, is_hex = self._draft()
        return self._page(
            "error", status, error=error, draft=draft, is_hex=is_hex, poll_s=2 if retries else 0
        )

    def _typed(self) -> bytes:
        # A browser sends every line break as CR LF. Values that contain a CR are edited as hex.
        return self._form["value"].replace(b"\r\n", b"\n")

    def _draft(self) -> tuple[str, bool]:
        """Return what the user has submitted as a value, and whether it is hex."""
        if self._form.text("encoding") == "hex":
            return self._typed().decode(errors="replace"), True
        return keys.draft_of(self._typed())

    def _page(self, template: str, status: int = 200, /, **values: Any) -> Response:
        sources = self._sources
        common: dict[str, Any] = {
            "section": self._section,
            "poll_url": self._url,
            "poll_s": 0,
            "sources": sources,
        }
        common["range"] = {name: self._query.text(name) for name in RANGE if template != "error"}
        if cluster := sources.cluster:
            health = cluster.health.read(0)
            identity = cluster.identity.read(0).value
            common |= {"health": health, "headline": headline_of(health), "identity": identity}
        return HTMLResponse(render(template, **common | values), status)

    def home(self) -> Response:
        return RedirectResponse("overview" if self._sources.cluster else "latency", 303)

    def status(self) -> Response:
        return self._page("status")

    # Overview.

    def overview(self) -> Response:
        return self._page("overview", poll_s=1, **self._cluster_views())

    def _period(self) -> Period:
        """Return the page's period. By default, trace files are shown in full."""
        period = Period(*map(self._query.text, RANGE))
        period.bounds(("From", "To"))
        is_whole = self._sources.has_files and self._section == "latency"
        return period if any(period) or is_whole else Period(next(iter(PERIODS.values())))

    def _cluster_views(self) -> dict[str, Any]:
        cluster = self._sources.require_cluster()
        period = self._period()
        cluster.history[period].refresh()
        cluster.refresh_overview()
        health = cluster.health.read()
        placement = cluster.placement.read(0.1).value
        records = cluster.records.read(0.1)
        history = cluster.history[period].read(0.1 if health.error else WAIT_S_MAX)
        episodes = history.value.episodes if history.value else []
        return {
            "nodes": health.value and nodes_of(health.value, placement),
            "backup": health.value and last_backup_of(health.value),
            "period": period,
            "history": history,
            "charts": history.value and cluster_charts(history.value),
            "records": records,
            "timeline": records.value and timeline_of(records.value.availability(period), episodes),
            # The page then asks again as soon as it has loaded, instead of a second later.
            "is_incomplete": None in (health.value, records.value, history.value),
        }

    def node(self) -> Response:
        cluster = self._sources.require_cluster()
        name = self._query.text("name")
        period = self._period()
        cluster.history[period].refresh()
        health = cluster.health.read()
        history = cluster.history[period].read()
        nodes = None
        if health.value is not None:
            zones = nodes_of(health.value, cluster.placement.read(0.1).value).zones
            own = {zone: [row] for zone, rows in zones.items() for row in rows if row.member.name == name}
            if not own:
                raise not_found(f"{name!r} is not a member of the cluster", "the overview lists the nodes")
            nodes = Nodes(own)
        values: dict[str, Any] = {"name": name, "nodes": nodes, "period": period, "history": history}
        if (found := history.value) and name in found.nodes:
            values["charts"] = node_charts(found, name)
            values["own"] = ClusterHistory(found.bounds, {name: found.nodes[name]})
        return self._page("node", poll_s=2, is_incomplete=found is None, **values)

    # Latency.

    def latency(self) -> Response:
        area = latency.Area(*map(self._query.number, AREA))
        filters = {name: self._query.text(name) for name in latency.FILTERS}
        period = self._period()
        detail = Bounds(int(area.from_ms), int(area.to_ms or 0)) if area.from_ms else None
        feed = self._sources.traces[Wanted(period, detail if self._sources.cluster else None)]
        reading = feed.read(0)
        # The traces stay as they are while the user explores them, and cost the nodes nothing meanwhile.
        is_exploring = not self._sources.cluster or self._query.keys() - set(RANGE)
        is_old = time.time() - reading.at_s > TRACES_FRESH_S and not is_exploring
        if "refresh" in self._query and not self._is_poll:
            self._sources.trace_reader.reread_files()
        is_new = reading.value is None and reading.error is None
        if is_new or (not self._is_poll and (reading.value is None or is_old or "refresh" in self._query)):
            feed.refresh()
        reading = feed.read()
        analysis = None
        if (traces := reading.value) and not reading.is_loading:
            with traces.opened() as store:
                analysis = latency.analyse(store, filters, area, latency.LISTED_MAX, traces.bounds)
        poll_s = 0.3 if reading.is_loading else 0
        values = {"reading": reading, "analysis": analysis, "filters": filters, "period": period}
        return self._page("latency", selection=self._selection(), poll_s=poll_s, **values)

    def _selection(self) -> dict[str, bytes]:
        """Return the filter, the area and the period. A trace's URL keeps them for the way back."""
        return {name: self._query[name] for name in (*latency.FILTERS, *AREA, *RANGE)}

    def trace(self) -> Response:
        trace_id = self._query.text("id")
        if trace_id.count("-") == 3:  # This is a W3C traceparent.
            trace_id = trace_id.split("-")[1]
        if not re.fullmatch("[0-9a-fA-F]{1,32}", trace_id):
            raise not_found(f"no trace id starts with {trace_id!r}", "a trace id has 32 hexadecimal digits")
        sources = self._sources
        feed = sources.traces[Wanted(self._period(), trace_id=trace_id if sources.cluster else "")]
        reading = feed.read(0)
        # The request may have been made, or its other parts traced, since the last attempt.
        if (reading.value is None and reading.error is None) or (sources.cluster and not self._is_poll):
            feed.refresh()
        reading = feed.read()
        if reading.is_loading:
            return self._page("trace", view=None, selection=self._selection(), poll_s=0.3)
        if (traces := reading.value) is None:
            raise reading.error or not_found("no traces have been read yet")
        try:
            with traces.opened() as store:
                view = latency.trace_view(store, trace_id, self._query.text("span"))
        except CliError as error:
            if traces.failure or error.code is not ExitCode.NOT_FOUND:
                raise traces.failure or error from None
            hint = (
                "nodes keep their latest traces, and of older ones the slowest, the failed and a few typical"
            )
            raise not_found(error.message, hint) from None
        return self._page("trace", view=view, selection=self._selection())

    # Keys.

    def _has_leaders(self) -> bool:
        reading = self._sources.require_cluster().health.read()
        return reading.value is None or not reading.value.health.leaderless

    def keys(self) -> Response:
        cluster = self._sources.require_cluster()
        prefix = self._query.key("prefix")
        start = self._query["start"]
        values: dict[str, Any] = {"prefix": prefix, "start": start or self._query["token"], "poll_s": 2}
        try:
            with cluster.client() as client:
                read = partial(keys.browse, client, prefix, start, token=self._query["token"])
                listing, is_stale = keys.read_best(read, self._has_leaders())
        except CliError as error:
            identity = cluster.identity.read().value  # The page offers the prefixes that the user may read.
            readable = (
                [key_in(self._sources.namespace, each) for each in identity.may.read] if identity else []
            )
            values["readable"] = list(filter(None, readable))
            return self._page("keys", listing=None, is_stale=False, error=error, **values)
        return self._page("keys", listing=listing, is_stale=is_stale, error=None, **values)

    def key(self, status: int = 200, draft: tuple[str, bool] | None = None, problem: str = "") -> Response:
        """Show a key. `draft` is an unsaved value with whether it is hex, and `problem` is a flaw of it."""
        cluster = self._sources.require_cluster()
        key = self._query.key("key")
        self._url = url("key", self._query)  # After a conflict, the request's URL is that of the change.
        with cluster.client() as client:
            item, is_stale = keys.read_best(
                lambda level: client.get(key, consistency=level), self._has_leaders()
            )
        history: list[Any] | CliError | None = None
        parts = split_key(self._sources.namespace + key)
        if "history" in self._query and parts:
            try:
                with cluster.admin() as admin:
                    history = list(
                        reversed(deque(KeyspaceClient(admin, parts[0]).history(parts[1]), HISTORY_MAX))
                    )
            except CliError as error:
                history = error
        value = b"" if item is None else item.value
        is_editable = len(value) <= keys.SHOWN_SIZE_BYTES_MAX
        if status == 409 and (is_stale or not is_editable):  # The page would have no editor to say so.
            message = "another client has changed this key, so nothing was written"
            raise CliError(ExitCode.COMPARE_FAILED, "COMPARE_FAILED", message, "open the key again")
        if draft and (is_stale or not is_editable):
            raise usage(
                "the key cannot be edited at the moment, so nothing was written", "open the key again"
            )
        text, is_hex = draft or keys.draft_of(value if is_editable else b"")
        # A draft stays based on the revision that the user has seen, until a conflict has shown a later one.
        stored_revision = 0 if item is None else item.revision
        revision = self._form.seen("revision") if draft and status != 409 else stored_revision
        return self._page(
            "key",
            status,
            key=key,
            item=item,
            is_stale=is_stale,
            has_history=parts is not None,
            history=history,
            is_editable=is_editable,
            is_hex=is_hex,
            draft=text,
            is_unsaved=draft is not None,
            revision=revision,
            problem=problem,
            may_force=status == 422 and self._form.text("action") != "format",
            is_conflict=status == 409,
            poll_s=2 if history is None else 0,  # Reading a history scans the keyspace's changes.
        )

    def save_key(self) -> Response:
        key = self._query["key"]
        value = self._typed()
        if self._form.text("encoding") == "hex":
            value = Encoding.HEX.decode(value.decode(errors="replace"), "the value")
        action = self._form.text("action")
        if action == "format":
            return self._format(value)
        self._sources.check_cluster()
        with self._sources.require_cluster().client() as client:
            if action != "force" and (error := json_text.syntax_error(value)):
                is_text = keys.plain_text(value) is not None
                if (is_text and json_text.looks_like_document(value)) or _holds_json(client, key):
                    return self.key(
                        422, self._draft(), f"This is not valid JSON, so it was not saved. {error}."
                    )
            try:
                client.put(key, value, if_revision=self._form.seen("revision"), timeout=CHANGE_TIMEOUT_S)
            except CompareFailed:
                return self.key(409, self._draft())
        return RedirectResponse(url("key", key=key), 303)

    def _format(self, value: bytes) -> Response:
        """Return the editor with the draft indented. This writes nothing."""
        if error := json_text.syntax_error(value):
            return self.key(422, self._draft(), f"This is not valid JSON, so it was not formatted. {error}.")
        text = json_text.indented(value.decode(), keys.SHOWN_SIZE_BYTES_MAX)
        if text is None or len(text.encode()) > keys.SHOWN_SIZE_BYTES_MAX:
            return self.key(422, self._draft(), "The formatted value would be too large to edit here.")
        return self.key(200, keys.draft_of(text.encode()))

    def confirm_delete(self, status: int = 200) -> Response:
        prefix = self._prefix_to_delete()
        if "deleted" in self._query:
            return self._page("delete", prefix=prefix, deleted=self._query.seen("deleted"))
        cluster = self._sources.require_cluster()
        cluster.health.read(CHANGE_TIMEOUT_S)  # The page must name the cluster.
        with cluster.client() as client:
            count = client.count(prefix=prefix, timeout=CHANGE_TIMEOUT_S)
            first = client.range_page(prefix=prefix, limit=5, keys_only=True).items
        return self._page(
            "delete", status, prefix=prefix, count=count, first=first, deleted=None, has_grown=status == 409
        )

    def delete(self) -> Response:
        self._sources.check_cluster()
        if not (key := self._query["key"]):
            return self._delete_prefix()
        with self._sources.require_cluster().client() as client:
            try:
                client.delete(key, if_revision=self._form.seen("revision"), timeout=CHANGE_TIMEOUT_S)
            except CompareFailed:
                return self.key(409)
        return RedirectResponse(url("key", key=key), 303)

    def _delete_prefix(self) -> Response:
        prefix = self._prefix_to_delete()
        confirmed = self._form.seen("count")
        progress = [0]
        try:
            with self._sources.require_cluster().client() as client:
                if client.count(prefix=prefix, timeout=CHANGE_TIMEOUT_S) > confirmed:
                    return self.confirm_delete(409)
                client.delete_prefix(prefix, on_progress=progress.append, timeout=CHANGE_TIMEOUT_S)
        except CliError as error:
            if progress[-1]:
                error.message += f"; {count_text(progress[-1], 'key')} had been deleted by then"
            raise
        # Without a redirect, reloading the result would delete the keys that were written since.
        return RedirectResponse(url("delete", prefix=prefix, deleted=progress[-1]), 303)

    def _prefix_to_delete(self) -> bytes:
        if not self._query["prefix"]:
            raise usage("an empty prefix matches every key", "choose a prefix on the Keys page")
        return self._query["prefix"]

    # Activity.

    def activity(self) -> Response:
        feeds = self._sources.require_cluster().activity
        for feed in feeds.values():
            feed.refresh()
        return self._page("activity", poll_s=2, **{name: feed.read(0.1) for name, feed in feeds.items()})

    # Playground.

    def _controls(self) -> Controls:
        if self._sources.controls is None:
            raise not_found(
                "these controls exist only for a playground that the console may change",
                "start one with kvctl cluster up, and run kvctl ui again",
            )
        return self._sources.controls

    def playground(self) -> Response:
        controls = self._controls()
        facts = {"delay_ms": DELAY_MS, "fault_s": FAULT_S, "hot_key": HOT_KEY}
        views = self._cluster_views()
        return self._page(
            "playground", poll_s=1, loads=controls.loads, processes=controls.nodes(), **facts, **views
        )

    def control(self) -> Response:
        action = self._form.text("action")
        if action != "stop-load":
            self._sources.check_cluster()
        self._controls().perform(action, self._form.text("target"))
        return RedirectResponse("playground", 303)


ROUTES: tuple[tuple[str, str, str, Callable[[Visit], Response]], ...] = (
    ("GET", "/", "", Visit.home),
    ("GET", "/status", "", Visit.status),
    ("GET", "/overview", "overview", Visit.overview),
    ("GET", "/node", "overview", Visit.node),
    ("GET", "/latency", "latency", Visit.latency),
    ("GET", "/trace", "latency", Visit.trace),
    ("GET", "/keys", "keys", Visit.keys),
    ("GET", "/key", "keys", Visit.key),
    ("POST", "/key", "keys", Visit.save_key),
    ("GET", "/delete", "keys", Visit.confirm_delete),
    ("POST", "/delete", "keys", Visit.delete),
    ("GET", "/activity", "activity", Visit.activity),
    ("GET", "/playground", "playground", Visit.playground),
    ("POST", "/playground", "playground", Visit.control),
)
"""The method, the path, the section of the navigation and the view of each URL."""


def create_app(sources: Sources) -> Starlette:
    """Return the pages as an ASGI application. It must be served only behind a `Guard`."""

    def endpoint(section: str, view: Callable[[Visit], Response]) -> Callable[[Request], Awaitable[Response]]:
        async def respond(request: Request) -> Response:
            form = b""
            async for chunk in request.stream():
                form += chunk
                if len(form) > FORM_SIZE_BYTES_MAX:
                    return PlainTextResponse("The value is too large for the console. Use kvctl put.\n", 413)
            return await run_in_threadpool(Visit(sources, section, request, form).respond, view)

        return respond

    return Starlette(
        routes=[
            *(
                Route(path, endpoint(section, view), methods=[method])
                for method, path, section, view in ROUTES
            ),
            Route("/static/palette.css", Response(palette.css(), media_type="text/css")),
            Mount("/static", StaticFiles(packages=[("kvctl.console", "static")])),
        ]
    )
