"""Tests that loading a private key needs no writable directory, which a container may not have."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest
import trustme

from kvwire.core.credentials import ssl_server_credentials


def test_key_stays_in_memory_although_python_lacks_memfd_create(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """conda-forge's Python 3.14.8 lacks the function, and the Debian package contains that build."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    certificate = trustme.CA().issue_cert("localhost")
    ssl_server_credentials([(certificate.private_key_pem.bytes(), certificate.cert_chain_pems[0].bytes())])
