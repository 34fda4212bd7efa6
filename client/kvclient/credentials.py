"""By what a client or a node shows who it is, and whom it trusts.

On disk that is a directory with the names that Kubernetes gives these things: `ca.crt`; `tls.crt` and `tls.key`; `token`.
"""

from __future__ import annotations

import os
import re
import ssl
from dataclasses import dataclass, field, replace
from pathlib import Path

from kvclient.addresses import redact_message
from kvclient.errors import InvalidArgument

FILES = AUTHORITIES, CERTIFICATE, KEY, TOKEN = "ca.crt", "tls.crt", "tls.key", "token"
DIRECTORY_VARIABLE, TOKEN_VARIABLE = "KVCLIENT_CREDENTIALS", "KVCLIENT_TOKEN"
ANY_NODE = "node.kvnode"
"""The DNS name in every node's certificate, for which clients ask whatever the address; n1 also has n1.node.kvnode."""
TOKEN_FORM = re.compile(r"kvt_([0-9a-f]{12})_[0-9a-f]{64}")
"""Its id, and 256 random bits."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """PEM texts, and a token. With `authorities` connections have TLS. Where there are both, the token says who calls, and not
    the certificate. Raises `InvalidArgument` for what does not fit together."""

    authorities: bytes = field(default=b"", repr=False)
    certificate: bytes = field(default=b"", repr=False)
    key: bytes = field(default=b"", repr=False)
    token: str = field(default="", repr=False)
    directory: Path | None = None
    """Where they were read; a client follows what changes there."""

    def __post_init__(self) -> None:
        if self.token and not TOKEN_FORM.fullmatch(self.token):
            raise _unusable(self.directory, "the token is not one as `kvctl token new` prints it")
        if (self.certificate or self.key) and not (self.authorities and self.certificate and self.key):
            raise _unusable(self.directory, f"a certificate takes all of {AUTHORITIES}, {CERTIFICATE} and {KEY}")
        if self.authorities:
            import kvwire

            try:
                kvwire.ssl_channel_credentials(self.authorities, self.key or None, self.certificate or None)
            except (ssl.SSLError, ValueError) as error:
                why = f"one of {AUTHORITIES}, {CERTIFICATE} and {KEY} is not PEM, or the key has a password"
                if "MISMATCH" in str(error):
                    why = f"{KEY} is not the key of {CERTIFICATE}"
                raise _unusable(self.directory, why) from None

    @classmethod
    def read(cls, directory: str | os.PathLike[str]) -> Credentials:
        """What the directory has, which is `ca.crt` at least. Raises `InvalidArgument`."""
        return cls(directory=Path(directory).absolute()).renewed()

    @classmethod
    def of_environment(cls, directory: str = "") -> Credentials:
        """Those in `directory`, or else in that of KVCLIENT_CREDENTIALS; if there is no token, KVCLIENT_TOKEN. Maybe none."""
        directory = directory or os.environ.get(DIRECTORY_VARIABLE, "")
        found, token = cls.read(directory) if directory else PLAIN, os.environ.get(TOKEN_VARIABLE, "").strip()
        return replace(found, token=token) if token and not found.token else found

    def renewed(self) -> Credentials:
        """As their directory has them now; this very object if nothing has changed. Raises `InvalidArgument`."""
        if self.directory is None:
            return self
        authorities, certificate, key, token = (_content(self.directory, name) for name in FILES)
        if not authorities or (self.certificate and not certificate):
            raise _unusable(self.directory, f"{CERTIFICATE if authorities else AUTHORITIES} is missing; `kvctl cert` writes it")
        found = authorities, certificate, key, token.decode(errors="replace").strip() or self.token
        is_same = found == (self.authorities, self.certificate, self.key, self.token)
        return self if is_same else Credentials(*found, self.directory)


PLAIN = Credentials()
"""None at all."""


def _content(directory: Path, name: str) -> bytes:
    try:
        return (directory / name).read_bytes()
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise _unusable(directory, f"{name} cannot be read: {error.strerror}") from None


def _unusable(directory: Path | None, why: str) -> InvalidArgument:
    where = TOKEN_FORM.sub("(a token)", f" in {redact_message(str(directory))}") if directory else ""
    return InvalidArgument(f"credentials{where}: {why}", metadata={"field": "credentials"})
