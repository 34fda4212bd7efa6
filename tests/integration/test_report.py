"""Tests the content and the interactions of the `kvctl report` page of a real cluster in Chromium."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

import kvclient
from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvcommon.histogram import Histogram, merged
from kvcommon.otlp_json import JsonLinesExporter
from kvctl.availability.fetch import AvailabilityRecords, collect
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvctl.traces.format import format_duration
from kvctl.traces.latency import read_latency
from tests.support import harness, programs
from tests.support.cluster import STABLE_LEADERS, start_cluster
from tests.support.synthetic_traces import Scene, trace_id_of, write

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.any_transport

PUT = ("put", kv_pb2.CONSISTENCY_STRONG, "")
PUTS = 60
GETS = 40
TXNS = 8
XSS_PAYLOAD = "<img src=x onerror=document.title=1>\"'</script><script>document.title=2</script>"


@dataclass(frozen=True)
class GeneratedReport:
    """A generated report, and the cluster's data that it should show."""

    path: Path
    killed: str
    """The name of the node that crashed."""
    puts: Histogram
    """The latency of strong puts, merged over all nodes."""
    availability: Availability


@pytest.fixture(scope="module")
def browser_path() -> str:
    """Return the path of the system's Chromium. Skip the tests if it or Playwright is missing."""
    return programs.chromium()


@pytest.fixture(scope="module")
def chromium(browser_path: str, generated: GeneratedReport) -> Iterator[Browser]:
    """Launch Chromium. The report must come first, because Playwright occupies this thread's event loop."""
    # `make test` collects this module without Playwright installed, so the import cannot be at the top.
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=browser_path) as browser:
        yield browser


@pytest.fixture
def page(chromium: Browser) -> Iterator[Page]:
    """Open an empty page in a wide window, without network access."""
    with chromium.new_context(offline=True, viewport={"width": 1280, "height": 900}) as context:
        yield context.new_page()


@pytest.fixture
def loaded(page: Page, generated: GeneratedReport) -> None:
    """Load the cluster's report into `page`."""
    page.goto(generated.path.as_uri())


def errors_of(page: Page) -> list[object]:
    """Return the page's uncaught exceptions and console messages, which include policy violations."""
    return [*page.page_errors(), *page.console_messages()]


def click(page: Page, selector: str) -> None:
    """Click the center of the first matching element, after the page has handled the scroll to it."""
    element = page.locator(selector).first
    # The page hides its tooltip on scroll events, which arrive with the next frame.
    element.evaluate(
        """async element => {
            element.scrollIntoView({block: "center"});
            for (let i = 0; i < 2; i++) await new Promise(requestAnimationFrame);
        }"""
    )
    element.click(force=True)


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory, browser_path: str) -> GeneratedReport:
    """Generate the report of a cluster that served some load while one node crashed and recovered."""
    directory = tmp_path_factory.mktemp("report")
    clients = directory / "clients.jsonl"
    with start_cluster(
        settings={**STABLE_LEADERS, "tracing.sample_ratio": 1.0, "tracing.tail_samples_per_s_max": 1000}
    ) as cluster:
        killed = asyncio.run(_load(cluster, clients))
        with Admin(cluster.endpoints, 10) as admin:
            snapshot = read_latency(admin)
            records = harness.until(
                lambda: _settled(admin, killed), what="the nodes' records of the outage to stabilize"
            )
        puts = merged(node.series[PUT] for node in snapshot.nodes.values() if PUT in node.series)
        path = directory / "report.html"
        report(str(clients), "-e", ",".join(cluster.endpoints), "-o", str(path))
    return GeneratedReport(
        path, killed, puts, availability(records.answers, records.missing, records.replicas)
    )


def _settled(admin: Admin, killed: str) -> AvailabilityRecords | None:
    """Return the availability records if they are stable. The nodes record a restart at different times."""
    first = collect(admin)
    second = collect(admin)
    outages = [
        next(
            node
            for node in availability(records.answers, records.missing, records.replicas).nodes
            if node.name == killed
        )
        for records in (first, second)
    ]
    has_ended = not any(outage.ongoing for outage in outages[1].outages)
    same = [outage.interval for outage in outages[0].outages] == [
        outage.interval for outage in outages[1].outages
    ]
    return second if has_ended and same and len(first.answers) == len(second.answers) == 3 else None


async def _load(cluster: Playground, clients: Path) -> str:
    """Run a mixed load, kill a leader, restart it once its failure is recorded, and return its name."""
    provider = TracerProvider(resource=Resource.create({"service.name": "shop"}))
    provider.add_span_processor(
        BatchSpanProcessor(JsonLinesExporter(clients, size_bytes_max=1 << 24, kept=1))
    )
    async with kvclient.connect(harness.uri(cluster), tracer_provider=provider) as client:
        for number in range(PUTS):
            await client.put(f"report/{number}", "x")
        for number in range(GETS):
            await client.get(f"report/{number}")
            await client.put(f"report/later/{number}", "x", consistency="eventual")
        for number in range(TXNS):
            await (
                client.txn().then(kvclient.Put(f"a/{number}", "1"), kvclient.Put(f"b/{number}", "2")).commit()
            )
        leader = harness.leader_name(cluster, b"report/0")
        cluster.kill(leader)
        await client.put("report/0", "again", timeout=harness.CONVERGENCE_TIMEOUT_S)
        await harness.until_async(
            lambda: asyncio.to_thread(_has_recorded_failure, cluster, leader),
            what=f"the record that {leader} failed",
        )
        cluster.start(leader)
        await asyncio.to_thread(harness.wait_caught_up, cluster, leader)
    provider.shutdown()
    return leader


def _has_recorded_failure(cluster: Playground, name: str) -> bool:
    with Admin(cluster.endpoints, 5) as admin:
        answers = admin.each(
            [node.address for node in cluster.nodes if node.state == "running"],
            lambda stub, timeout_s: stub.Events.future(
                cluster_pb2.EventsRequest(node=name), timeout=timeout_s
            ),
        )
    records = (answer.events for answer in answers.values() if isinstance(answer, cluster_pb2.EventsResponse))
    return any(event.to == message_pb2.NODE_STATE_FAILED for events in records for event in events)


def report(*arguments: str) -> None:
    """Run `kvctl report` as a subprocess."""
    subprocess.run(
        [sys.executable, "-m", "kvctl", "report", *arguments],
        check=True,
        timeout=60,
        stdout=subprocess.DEVNULL,
    )


@pytest.mark.usefixtures("loaded")
def test_page_works_offline_without_requests_or_errors(page: Page, generated: GeneratedReport) -> None:
    assert page.evaluate("document.documentElement.dataset.ready") == "1"
    assert page.evaluate("document.body.classList.contains('ready')") is True
    assert [request.url for request in page.requests()] == [generated.path.as_uri()]
    assert errors_of(page) == []


@pytest.mark.usefixtures("loaded")
def test_page_shows_cluster_latencies(page: Page, generated: GeneratedReport) -> None:
    """The page shows merged server latencies, client counts, and stage shares that sum to about 100 %."""
    rows = {tuple(cells[:2]): cells for cells in cells_of(page, "#latency table")}
    put = rows["put", "strong"]
    assert put[2] == f"{generated.puts.count:,}"
    assert put[4] == format_duration(generated.puts.percentile(50) * 1000)
    assert put[8] == format_duration(generated.puts.max_us * 1000)
    assert int(rows["put", "strong in the client"][2]) == PUTS + 1
    assert int(rows["get", "strong in the client"][2]) == GETS
    assert int(rows["txn", "strong in the client"][2]) == TXNS
    assert page.evaluate("document.querySelectorAll('#latency path.line').length") >= 6
    tables = [f"[role=tabpanel]:not([hidden]) .scroll:nth-of-type({place}) table" for place in (1, 2)]
    for stages in [cells_of(page, table) for table in tables]:
        assert len(stages) > 1
        assert 80 < sum(float(cells[1].strip("<>% ")) for cells in stages) < 105


def cells_of(page: Page, selector: str) -> list[list[str]]:
    """Return the text of a table's cells, row by row."""
    script = "[...document.querySelectorAll(%r)].map(r => [...r.cells].map(c => c.textContent))"
    return page.evaluate(script % f"{selector} tbody tr")  # type: ignore[no-any-return]


@pytest.mark.usefixtures("loaded")
def test_page_shows_recorded_crash_in_timeline(page: Page, generated: GeneratedReport) -> None:
    """The outage has the recorded position and duration, and the elections are marked."""
    node = next(node for node in generated.availability.nodes if node.name == generated.killed)
    assert node.figures.failures == 1
    assert node.figures.longest is not None
    lines = {cells[0]: cells for cells in cells_of(page, "#availability table.lines")}
    assert {name: lines[name][3] for name in ("n1", "n2", "n3")} == {"n1": "0", "n2": "0", "n3": "0"} | {
        generated.killed: "1"
    }
    assert {name for name in ("n1", "n2", "n3") if lines[name][2] == "100 %"} == {"n1", "n2", "n3"} - {
        generated.killed
    }
    box = page.evaluate(
        f"""(() => {{ const rows = [...document.querySelectorAll("table.lines tr")];
        const row = rows.find(r => r.cells[0].textContent == "{generated.killed}");
        const line = row.querySelector(".lane").getBoundingClientRect();
        const out = row.querySelector(".failed").getBoundingClientRect();
        return [(out.left - line.left) / line.width, out.width / line.width]; }})()"""
    )
    # The page's window ends slightly later, so compare a ratio that does not depend on the window's end.
    window = generated.availability.window
    outage = node.figures.longest.interval
    assert box[0] / box[1] == pytest.approx((outage.from_ms - window.from_ms) / outage.ms, rel=0.05)
    assert 0 < box[0] < box[0] + box[1] < 1
    failed_over = [
        item
        for shard in generated.availability.shards
        for item in shard.elections
        if item.cause == "NODE_FAILED"
    ]
    assert failed_over
    assert page.evaluate("document.querySelectorAll('table.lines .mark.election.error').length") >= len(
        failed_over
    )
    assert f"{generated.killed} failed at" in page.locator("header .findings li").all_text_contents()[0]
    assert any(
        "NODE_FAILED" in text or "leader failed" in text
        for text in page.locator("#availability details td").all_text_contents()
    )


@pytest.mark.usefixtures("loaded")
def test_page_shows_request_outcomes(page: Page, generated: GeneratedReport) -> None:
    """All client operations succeeded in the end, and the nodes' counts match their records."""
    clients = [
        cells
        for cells in cells_of(page, "#outcomes .scroll:last-of-type table")
        if cells[:2] == ["put", "strong"]
    ]
    assert [cells[2:5] for cells in clients][-1] == ["100 %", str(PUTS + 1), "0"]
    nodes = next(
        item
        for item in generated.availability.outcomes
        if (item.operation, item.consistency) == ("put", "STRONG")
    )
    (shown,) = [cells for cells in cells_of(page, "#outcomes table") if cells[:2] == ["put", "strong"]][:1]
    assert shown[3] == f"{nodes.answered:,}"
    assert shown[4] == f"{nodes.unanswered:,}"


@pytest.mark.usefixtures("loaded")
def test_click_on_a_slow_request_opens_its_waterfall(page: Page) -> None:
    """The explanation is always present. A click or the Enter key toggles the waterfall."""
    script = (
        "(() => { const c = document.querySelector('.slow'); "
        "return [c.open, c.querySelector('.waterfall').offsetHeight]; })()"
    )
    why = page.locator(".slow .why").all_text_contents()
    assert all(re.match(r"[A-Z]\w* (took|failed)", text) for text in why)
    assert page.evaluate(script)[0] is False
    click(page, ".slow summary")
    opened, height = page.evaluate(script)
    assert opened is True
    assert height > 60
    assert page.evaluate("document.querySelectorAll('.slow[open] .waterfall rect').length") >= 4
    click(page, ".slow summary")
    assert page.evaluate(script)[0] is False
    page.evaluate("document.querySelector('.slow summary').focus()")
    page.keyboard.press("Enter")
    assert page.evaluate(script)[0] is True
    click(page, ".expand")
    assert page.evaluate("[...document.querySelectorAll('.slow')].every(card => card.open)") is True


@pytest.mark.usefixtures("loaded")
def test_tabs_show_one_kind_of_request_at_a_time(page: Page) -> None:
    """Both clicks and arrow keys switch tabs."""
    shown = "[...document.querySelectorAll('[role=tabpanel]')].filter(p => p.offsetHeight).map(p => p.id)"
    assert page.evaluate(shown) == ["panel-0"]
    click(page, "#tab-1")
    assert page.evaluate(shown) == ["panel-1"]
    page.keyboard.press("ArrowLeft")
    assert page.evaluate(shown) == ["panel-0"]
    assert page.evaluate("document.activeElement.id") == "tab-0"


@pytest.mark.usefixtures("loaded")
def test_tooltip_shows_chart_values(page: Page) -> None:
    """The tooltip follows the pointer, or the arrow keys if a chart has the focus."""
    assert page.evaluate("document.getElementById('tip').hidden") is True
    click(page, "#latency .hit:nth-of-type(2)")
    assert page.evaluate("document.getElementById('tip').hidden") is False
    assert page.evaluate("document.getElementById('tip').textContent").startswith("p")
    click(page, "h2")
    assert page.evaluate("document.getElementById('tip').hidden") is True
    page.evaluate("document.querySelector('#stages [role=tabpanel]:not([hidden]) .plot').focus()")
    page.keyboard.press("ArrowRight")
    assert " · mean " in page.evaluate("document.getElementById('tip').textContent")
    page.keyboard.press("Escape")
    assert page.evaluate("document.getElementById('tip').hidden") is True


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_page_fits_narrow_window(page: Page, generated: GeneratedReport, scheme: str) -> None:
    """At 400 pixels, only wide tables scroll sideways. The background follows the color scheme."""
    page.set_viewport_size({"width": 400, "height": 900})
    page.emulate_media(color_scheme=scheme)
    page.goto(generated.path.as_uri())
    beyond = """[...document.querySelectorAll("main *, nav")]
        .filter(e => e.getBoundingClientRect().right > 401 && !e.closest(".scroll, .opened, nav, .unseen"))
        .map(e => e.outerHTML.slice(0, 80))"""
    assert page.evaluate("document.documentElement.scrollWidth") == 400
    assert page.evaluate(beyond) == []
    page.evaluate("document.querySelectorAll('details').forEach(card => { card.open = true; })")
    assert page.evaluate("document.documentElement.scrollWidth") == 400
    assert page.evaluate(beyond) == []
    background = [
        int(part)
        for part in re.findall(r"\d+", page.evaluate("getComputedStyle(document.body).backgroundColor"))
    ]
    assert (sum(background) > 384) == (scheme == "light")
    assert errors_of(page) == []


@pytest.mark.usefixtures("loaded")
def test_printed_page_shows_all_panels_on_white(page: Page) -> None:
    """The navigation is hidden, and the dark color scheme does not apply."""
    page.emulate_media(color_scheme="dark", media="print")
    assert (
        page.evaluate("[...document.querySelectorAll('[role=tabpanel]')].every(p => p.offsetHeight > 0)")
        is True
    )
    assert page.evaluate("document.querySelector('nav').offsetHeight") == 0
    assert page.evaluate("getComputedStyle(document.body).backgroundColor") == "rgb(255, 255, 255)"


def test_html_in_span_names_is_escaped(page: Page, tmp_path: Path) -> None:
    """The names appear as text, run no script and load no resource."""
    scene = Scene(trace_id_of(1))
    root = scene.client(
        XSS_PAYLOAD, 0, 100, error__type=XSS_PAYLOAD, failed=True, kvnode__consistency=XSS_PAYLOAD
    )
    server = scene.server(XSS_PAYLOAD, 2, 90, root, XSS_PAYLOAD, kvnode__sampled_by=XSS_PAYLOAD)
    scene.stages(server, XSS_PAYLOAD, 2, {XSS_PAYLOAD: 40, "wal_write": 48})
    target = tmp_path / "report.html"
    report(str(write(tmp_path / "traces.jsonl", scene.spans)), "-o", str(target))
    page.goto(target.as_uri())
    page.evaluate("document.querySelectorAll('details').forEach(card => { card.open = true; })")
    click(page, ".composition rect:last-of-type")
    assert XSS_PAYLOAD in page.evaluate(
        "document.getElementById('tip').textContent"
    ) or "wal_write" in page.evaluate("document.getElementById('tip').textContent")
    assert page.evaluate("document.title") == "kvnode report"
    assert page.evaluate("document.querySelectorAll('img, iframe, object, main script').length") == 0
    assert XSS_PAYLOAD in page.evaluate("document.body.innerText")
    assert [request.url for request in page.requests()] == [target.as_uri()]
    assert errors_of(page) == []
