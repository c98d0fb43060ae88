"""Fuzz targets for certificates and credential files.

Each process generates the same corpus: keys are derived from a counter, signatures are deterministic, and the
clock is fixed.
"""

from __future__ import annotations

import base64
import datetime
from functools import partialmethod
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from blockstore.codec import credential
from blockstore.errors import InvalidRequest
from tests.support.certificates import is_signed_by
from tests.support.fuzz.decoder import FuzzTarget
from tests.support.fuzz.mutator import TEXT


def _bundle() -> credential.Bundle:
    """Return a deterministic administrator bundle."""
    numbers = count(1)
    then = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)

    def now(_: datetime.tzinfo) -> datetime.datetime:
        return then

    def key(curve: ec.EllipticCurve) -> ec.EllipticCurvePrivateKey:
        return ec.derive_private_key(next(numbers), curve)

    sign = partialmethod(x509.CertificateBuilder.sign, ecdsa_deterministic=True)
    with (
        patch.object(ec, "generate_private_key", key),
        patch.object(x509, "random_serial_number", lambda: next(numbers)),
        patch.object(
            credential, "datetime", SimpleNamespace(datetime=SimpleNamespace(now=now), UTC=datetime.UTC)
        ),
        patch.object(x509.CertificateBuilder, "sign", sign),
    ):
        authority = credential.create_authority("c1")
        return credential.issue(authority, "client", "admin", with_authority=True)


_BUNDLE = _bundle()


def _certificate() -> FuzzTarget:
    def decode(data: bytes) -> object:
        is_ours = is_signed_by(data, _BUNDLE.ca_certificate)
        return is_ours, credential.identity_of(data)

    return FuzzTarget(decode, [_BUNDLE.der])


_MARKS = (
    b"-----BEGIN CERTIFICATE-----\n",
    b"-----END CERTIFICATE-----\n",
    b"-----BEGIN PRIVATE KEY-----\n",
    b"-----BEGIN A-----\n" * 3_000,
)


def _credential_bundle() -> FuzzTarget:
    """Return the fuzz target for credential files.

    An input that starts with a DER sequence tag is treated as a certificate body. It is signed by the
    authority and placed in an otherwise valid file.
    """
    authority = load_pem_private_key(_BUNDLE.ca_key.encode(), None)
    assert isinstance(authority, ec.EllipticCurvePrivateKey)
    signing = ec.ECDSA(hashes.SHA256(), deterministic_signing=True)
    certificate = x509.load_der_x509_certificate(_BUNDLE.der)
    certificate_body = certificate.tbs_certificate_bytes
    start = _BUNDLE.der.index(certificate_body)
    algorithm = _BUNDLE.der[start + len(certificate_body) : _BUNDLE.der.index(certificate.signature) - 3]

    def signed(data: bytes, signature: bytes) -> bytes:
        return _der(0x30, data + algorithm + _der(0x03, b"\0" + signature))  # zero unused bits

    def parse(der: bytes) -> credential.Bundle:
        content = _BUNDLE.ca_certificate + _armoured(der) + _BUNDLE.key
        return credential.parse_bundle(content.encode(), "here")

    try:
        parse(signed(certificate_body, authority.sign(b"other content", signing)))
    except InvalidRequest as error:
        wrong_signature = str(error)
    else:
        raise AssertionError("a certificate with a wrong signature was accepted")

    def decode(data: bytes) -> object:
        if data[:1] != _SEQUENCE:
            return credential.parse_bundle(data, "here")
        try:
            return parse(signed(data, certificate.signature))
        except InvalidRequest as error:
            if str(error) != wrong_signature:
                raise
        # Only the signature is wrong. Signing is slow, so it is reserved for the few inputs that get here.
        return parse(signed(data, authority.sign(data, signing)))

    assert signed(certificate_body, certificate.signature) == _BUNDLE.der
    return FuzzTarget(decode, [_BUNDLE.to_pem().encode(), certificate_body], tokens=(*TEXT, *_MARKS))


_SEQUENCE = b"\x30"


def _der(tag: int, content: bytes) -> bytes:
    length = len(content)
    if length < 128:
        return bytes((tag, length)) + content
    size = -(-length.bit_length() // 8)
    return bytes((tag, 0x80 | size)) + length.to_bytes(size, "big") + content


def _armoured(der: bytes) -> str:
    text = base64.b64encode(der).decode()
    return f"-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n"


CERTIFICATES = {
    "certificate": _certificate(),
    "credential-bundle": _credential_bundle(),
}
