#!/usr/bin/env bash
# obstore 0.12.1: a store with an `http://` endpoint cannot be created on a host that has no CA certificates.
#
# One expects a plain HTTP client to need none. Instead, the constructor fails with "Generic HTTP client error: builder
# error", and only the debug text below it says "No CA certificates were loaded from the system". Slim container images
# are such hosts. Install ca-certificates even if the store is reached without TLS.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check obstore==0.12.1
mkdir "$folder/none"

SSL_CERT_FILE=/dev/null SSL_CERT_DIR="$folder/none" "$folder/venv/bin/python" - <<'PYTHON'
from obstore.exceptions import GenericError
from obstore.store import S3Store

try:
    S3Store("bucket", endpoint="http://127.0.0.1:9000", client_options={"allow_http": True})
except GenericError as error:
    print(error)
    assert "No CA certificates" in str(error)
else:
    raise SystemExit("the store needs no CA certificates now: this finding is over")
PYTHON
