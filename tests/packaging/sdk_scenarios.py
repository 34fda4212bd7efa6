"""Uses the SDK against nodes with TLS. test_client_versions.py runs this file in another environment.

That environment lacks the server's dependencies. KVCLIENT_CREDENTIALS names the admin's credentials,
SCENARIO_URIS has the cluster's URI for each transport, and SCENARIO_DIRECTORY contains the credentials
`certificate`, `token` and `foreign`. The first two are those of a user who may use only keys and locks that
start with "shop".
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

import kvclient
from kvclient import Credentials, Increment, Key, Put
from kvcommon.otlp_json import JsonLinesExporter
from kvcommon.transport import TRANSPORTS
from tests.support.doc_examples import Example, examples

DIRECTORY = Path(os.environ["SCENARIO_DIRECTORY"])
EXAMPLES = [*examples("watch.md"), *examples("locks.md")]
EACH_CREDENTIAL = pytest.mark.parametrize("kind", ["certificate", "token"])


@pytest.fixture(params=os.environ["SCENARIO_URIS"].split(), ids=TRANSPORTS)
def uri(request: pytest.FixtureRequest) -> str:
    """Return the cluster's URI with each transport."""
    return request.param


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: f"{example.page.stem}-{example.line}")
def test_documented_example_runs(uri: str, example: Example) -> None:
    """The examples cover the asyncio client's watches, mirrors, leases, locks and elections."""
    example.run(uri)


@EACH_CREDENTIAL
async def test_asyncio_client_commits_within_its_permissions(uri: str, kind: str) -> None:
    async with kvclient.connect(uri, credentials=Credentials.read(DIRECTORY / kind)) as kv:
        await kv.put("shop/a", kind)
        async with kv.transaction() as transaction:
            transaction.put("shop/b", (await transaction.get("shop/a")).value)
        assert [item.text async for item in kv.range(start="shop/a", end="shop/c")] == [kind, kind]
        with pytest.raises(kvclient.PermissionDenied):
            await kv.get("other")


@EACH_CREDENTIAL
def test_blocking_client_locks_commits_and_watches(uri: str, kind: str) -> None:
    with kvclient.connect_sync(uri, credentials=Credentials.read(DIRECTORY / kind)) as kv:
        kv.put("shop/state", "open")
        with kv.watch("shop/state") as changes, kv.lock("shop-lock"):
            with pytest.raises(kvclient.LockTimeout), kv.lock("shop-lock", wait_timeout=0):
                pass
            txn = kv.txn().if_(Key("shop/state").value == "open")
            assert txn.then(Put("shop/state", "closed"), Increment("shop/days")).commit().succeeded
            assert changes.next(wait_timeout=30).text == "closed"


def test_threads_share_a_blocking_client(uri: str) -> None:
    """With this many threads, the client also sends batches."""
    with kvclient.connect_sync(uri) as kv, ThreadPoolExecutor(20) as threads:
        kv.delete("total")
        list(threads.map(lambda _: kv.increment("total"), range(200)))
        assert kv.get("total").text == "200"


def test_error_carries_the_details_that_the_node_sent(uri: str) -> None:
    with kvclient.connect_sync(uri) as kv:
        revision = kv.put("config", "v1").revision
        with pytest.raises(kvclient.CompareFailed) as caught:
            kv.compare_and_set("config", "v2", 0)
    assert caught.value.revision == revision


def test_node_of_another_ca_is_rejected_with_an_explanation(uri: str) -> None:
    credentials = Credentials.read(DIRECTORY / "foreign")
    kv = kvclient.connect_sync(uri, credentials=credentials)
    with closing(kv), pytest.raises(kvclient.Unavailable, match="certificate is not trusted"):
        kv.open()


def test_traced_put_is_exported(uri: str) -> None:
    """test_client_versions.py compares the file with the nodes' spans."""
    provider = TracerProvider()
    path = DIRECTORY / f"{uri.rpartition('=')[2]}.jsonl"
    provider.add_span_processor(SimpleSpanProcessor(JsonLinesExporter(path, size_bytes_max=1 << 20, kept=1)))
    with kvclient.connect_sync(uri, tracer_provider=provider) as kv:
        kv.put("traced", "1")
    provider.shutdown()
    assert '"client.call"' in path.read_text()
