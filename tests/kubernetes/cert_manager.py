"""A substitute for cert-manager, which issues the `Certificate` objects of self-signed and CA issuers."""

from __future__ import annotations

import base64
import datetime
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tests.kubernetes.control_plane import Object
from tests.kubernetes.workstation import Workstation

GROUP = "apis/cert-manager.io/v1"
PEM = serialization.Encoding.PEM
EXTENDED_USAGES = {
    "server auth": ExtendedKeyUsageOID.SERVER_AUTH,
    "client auth": ExtendedKeyUsageOID.CLIENT_AUTH,
}


def issue_certificates(workstation: Workstation) -> None:
    """Create the missing secret of each certificate whose issuer is ready."""
    issuers = {name: item["spec"] for name, item in workstation.objects("issuers", GROUP).items()}
    secrets = workstation.objects("secrets")
    for spec in (item["spec"] for item in workstation.objects("certificates", GROUP).values()):
        issuer = issuers.get(spec["issuerRef"]["name"], {})
        authority = secrets.get(issuer["ca"]["secretName"]) if "ca" in issuer else None
        if spec["secretName"] not in secrets and (authority or "selfSigned" in issuer):
            data = {name: base64.b64encode(pem).decode() for name, pem in _issue(spec, authority).items()}
            secret = {"metadata": {"name": spec["secretName"]}, "type": "kubernetes.io/tls", "data": data}
            workstation.plane.request("POST", f"/api/v1/namespaces/{workstation.namespace}/secrets", secret)


def _issue(spec: Object, authority: Object | None) -> dict[str, bytes]:
    assert (spec["privateKey"]["algorithm"], spec["privateKey"]["size"]) == ("ECDSA", 256)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, spec["commonName"])])
    signer: Any = key
    parent = None
    if authority is not None:
        signer = serialization.load_pem_private_key(base64.b64decode(authority["data"]["tls.key"]), None)
        parent = x509.load_pem_x509_certificate(base64.b64decode(authority["data"]["tls.crt"]))
    now = datetime.datetime.now(datetime.UTC)
    expires = now + datetime.timedelta(hours=int(spec["duration"].removesuffix("h")))
    builder = x509.CertificateBuilder(
        parent.subject if parent else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now,
        expires,
    )
    builder = builder.add_extension(x509.BasicConstraints(spec.get("isCA", False), None), critical=True)
    names = [
        *map(x509.DNSName, spec.get("dnsNames", ())),
        *map(x509.UniformResourceIdentifier, spec.get("uris", ())),
    ]
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    if usages := [EXTENDED_USAGES[usage] for usage in spec.get("usages", ()) if usage in EXTENDED_USAGES]:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    certificate = builder.sign(signer, hashes.SHA256())
    return {
        "ca.crt": (parent or certificate).public_bytes(PEM),
        "tls.crt": certificate.public_bytes(PEM),
        "tls.key": key.private_bytes(
            PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        ),
    }
