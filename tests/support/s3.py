"""A real S3 server: SeaweedFS, which `make tools` installs. Unlike rclone's, it honors write conditions."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from obstore.exceptions import BaseError
from obstore.store import S3Store

from kvctl.playground.cluster import free_base_port
from tests.support import harness
from tests.support.source_files import ROOT

BUCKET = "backups"
ACCESS_KEY = "test-access-key"
SECRET_KEY = "test-secret-key"
READER_ACCESS_KEY = "reader-access-key"
"""With `SECRET_KEY`, this key may list and read, but not write."""
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclass(frozen=True)
class S3Server:
    """A running server with one bucket."""

    environment: dict[str, str]
    """The variables that give kvctl and kvnode access to the bucket."""
    store: S3Store
    filer_port: int
    url: str = f"s3://{BUCKET}"

    def unfinished_uploads(self) -> dict[str, int]:
        """Return the number of stored parts of each upload that was neither completed nor aborted."""
        return {path: len(self._entries(path)) for path in self._entries(f"/buckets/{BUCKET}/.uploads")}

    def _entries(self, directory: str) -> list[str]:
        url = f"http://127.0.0.1:{self.filer_port}{directory}/"
        try:
            with _DIRECT.open(
                urllib.request.Request(url, headers={"Accept": "application/json"})
            ) as response:
                return [entry["FullPath"] for entry in json.load(response)["Entries"] or ()]
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
            return []


@contextmanager
def start_s3(host: str = "127.0.0.1") -> Iterator[S3Server]:
    """Run a server whose S3 port listens on `host`, or skip the test if SeaweedFS is not installed."""
    weed = shutil.which("weed", path=f"{ROOT}/build/tools/bin:{os.environ['PATH']}")
    if weed is None:
        pytest.skip("SeaweedFS is not installed: make tools")
    base = free_base_port(8)
    ports = {name: base + 2 * number for number, name in enumerate(("master", "volume", "filer", "s3"))}
    endpoint = f"http://{host}:{ports['s3']}"
    identities = [
        {"name": key, "credentials": [{"accessKey": key, "secretKey": SECRET_KEY}], "actions": actions}
        for key, actions in ((ACCESS_KEY, ["Read", "List", "Write"]), (READER_ACCESS_KEY, ["Read", "List"]))
    ]
    store = S3Store(
        BUCKET,
        endpoint=endpoint,
        access_key_id=ACCESS_KEY,
        secret_access_key=SECRET_KEY,
        client_options={"allow_http": True},
        retry_config={"max_retries": 0},
    )
    with tempfile.TemporaryDirectory(prefix="kvnode-s3-") as directory:
        log = Path(directory, "log")
        Path(directory, "s3.json").write_text(json.dumps({"identities": identities}))
        command = [
            weed,
            "server",
            f"-dir={directory}",
            "-ip=127.0.0.1",
            "-master.peers=none",
            "-master.volumeSizeLimitMB=256",
            "-volume.max=32",
            "-volume.minFreeSpace=0",
            f"-filer.localSocket={directory}/filer.sock",
            "-s3",
            f"-s3.ip.bind={host}",
            f"-s3.config={directory}/s3.json",
            f"-s3.localSocket={directory}/s3.sock",
            "-s3.port.iceberg=0",
            *(f"-{name}.port={port}" for name, port in ports.items()),
            *(f"-{name}.port.grpc={port + 1}" for name, port in ports.items()),
        ]
        with (
            log.open("w") as output,
            subprocess.Popen(command, cwd=directory, stdout=output, stderr=output) as process,
        ):

            def is_ready() -> bool:
                assert process.poll() is None, f"SeaweedFS has exited: {log.read_text()}"
                try:
                    _create_bucket(ports["filer"])
                    store.put("ready", b"ready")
                    store.delete("ready")
                except OSError, BaseError:
                    return False
                return True

            try:
                harness.until(is_ready, what="the start of SeaweedFS")
                environment = {
                    "AWS_ENDPOINT_URL": endpoint,
                    "AWS_ALLOW_HTTP": "true",
                    "AWS_ACCESS_KEY_ID": ACCESS_KEY,
                    "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
                }
                yield S3Server(environment, store, ports["filer"])
            finally:
                process.kill()
                for name, port in ports.items():  # No option moves these sockets.
                    Path(f"/tmp/seaweedfs-{name}-grpc-{port + 1}.sock").unlink(missing_ok=True)


def _create_bucket(filer_port: int) -> None:
    """Create the bucket as a directory of the filer, because obstore has no call for that."""
    request = urllib.request.Request(f"http://127.0.0.1:{filer_port}/buckets/{BUCKET}/", method="POST")
    try:
        _DIRECT.open(request, timeout=10).close()
    except urllib.error.HTTPError as error:
        if error.code != 409:  # An earlier attempt has created it.
            raise
