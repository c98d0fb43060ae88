"""Credential bundles: contents, files and rejection of invalid input."""

from __future__ import annotations

import datetime
import os
import re
import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from blockstore.codec.credential import (
    Authority,
    Bundle,
    create_authority,
    identity_of,
    issue,
    parse_bundle,
    read_bundle,
    write_bundle,
)
from blockstore.errors import InvalidRequest, PermissionDenied
from tests.support.certificates import is_signed_by

AUTHORITY = create_authority("photos")
ADMIN = issue(AUTHORITY, "client", "admin", with_authority=True)
NODE = issue(AUTHORITY, "node", "3")


def test_a_certificate_names_its_holder() -> None:
    assert identity_of(NODE.der) == ("node", "3")
    assert ADMIN.identity == ("client", "admin")
    assert len(NODE.fingerprint) == 64
    assert NODE.fingerprint != issue(AUTHORITY, "node", "3").fingerprint


def test_a_certificate_lasts_ten_years_and_serves_both_sides() -> None:
    certificate = x509.load_der_x509_certificate(NODE.der)
    now = datetime.datetime.now(datetime.UTC)
    assert certificate.not_valid_before_utc < now
    assert certificate.not_valid_after_utc - now > datetime.timedelta(days=3650)
    usage = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert set(usage) == {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}


def test_only_its_own_authority_signed_it() -> None:
    assert is_signed_by(NODE.der, AUTHORITY.certificate)
    assert not is_signed_by(NODE.der, create_authority("photos").certificate)
    assert not is_signed_by(b"nonsense", AUTHORITY.certificate)


def test_bundle_round_trips_through_file(tmp_path: Path) -> None:
    for bundle in (ADMIN, NODE):
        path = tmp_path / "bundle.pem"
        write_bundle(str(path), bundle)
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert read_bundle(str(path)) == bundle
    assert [entry.name for entry in tmp_path.iterdir()] == ["bundle.pem"]


def test_blocks_may_come_in_any_order_with_words_between() -> None:
    text = ADMIN.ca_key + "the key\n" + ADMIN.key + ADMIN.certificate + "\n" + ADMIN.ca_certificate
    assert parse_bundle(text.encode(), "x") == ADMIN


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_bundle_survives_reencoding_by_editor(encoding: str) -> None:
    bundle = issue(AUTHORITY, "client", "ann")
    text = "Zugang für Änne\r\n" + bundle.to_pem().replace("\n", "\r\n")
    assert parse_bundle(text.encode(encoding), "x") == bundle


def test_only_admin_bundle_can_sign() -> None:
    assert issue(ADMIN.authority, "client", "alice").identity == ("client", "alice")
    with pytest.raises(PermissionDenied):
        _ = NODE.authority


def test_private_keys_are_not_shown() -> None:
    assert "PRIVATE" not in repr(ADMIN)
    assert "PRIVATE" not in repr(AUTHORITY)


@pytest.mark.parametrize("name", ["", "a b", "-x", "x" * 49, "ä", "a\n", "a/b"])
def test_a_name_that_would_not_be_readable_is_refused(name: str) -> None:
    with pytest.raises(InvalidRequest, match=re.escape(repr(name))):
        issue(AUTHORITY, "client", name)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"none\.pem.*exist"):
        read_bundle(str(tmp_path / "none.pem"))
    with pytest.raises(InvalidRequest, match="regular file"):
        read_bundle(str(tmp_path))


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660])
def test_a_file_that_others_can_use_is_refused_with_the_remedy(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "my bundle.pem"
    write_bundle(str(path), NODE)
    path.chmod(mode)
    with pytest.raises(PermissionDenied, match=r"chmod 600 '.*my bundle\.pem'"):
        read_bundle(str(path))


def test_failed_write_keeps_existing_bundle(tmp_path: Path) -> None:
    path = tmp_path / "bundle.pem"
    write_bundle(str(path), NODE)
    with pytest.raises(InvalidRequest, match=r"missing/bundle\.pem"):
        write_bundle(str(tmp_path / "missing" / "bundle.pem"), ADMIN)
    os.mkdir(f"{path}.d")
    with pytest.raises(InvalidRequest, match=r"bundle\.pem\.d"):
        write_bundle(f"{path}.d", ADMIN)
    assert read_bundle(str(path)) == NODE
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["bundle.pem", "bundle.pem.d"]


OTHER = issue(create_authority("other"), "node", "3")
WRONG: dict[str, tuple[bytes, str]] = {
    "no PEM": (b"hello", "PEM block"),
    "not text": (b"\xff\x00" * 40, "decoded"),
    "empty": (b"", "PEM block"),
    "damaged": (NODE.to_pem().replace("MII", "M!!").encode(), "decoded"),
    "no key": ((NODE.ca_certificate + NODE.certificate).encode(), "no private key"),
    "another's key": (
        (NODE.ca_certificate + NODE.certificate + OTHER.key).encode(),
        "no private key",
    ),
    "a key too many": ((NODE.to_pem() + OTHER.key).encode(), "matches none"),
    "no authority": ((NODE.certificate + NODE.key).encode(), r"\b0\b.*\b1\b"),
    "two holders": ((NODE.to_pem() + OTHER.certificate).encode(), r"\b1\b.*\b2\b"),
    "another's authority": (
        Bundle(OTHER.ca_certificate, NODE.certificate, NODE.key).to_pem().encode(),
        "signed",
    ),
}


@pytest.mark.parametrize("case", WRONG)
def test_invalid_bundle_error_names_the_file(case: str) -> None:
    content, why = WRONG[case]
    with pytest.raises(InvalidRequest, match=why) as caught:
        parse_bundle(content, "some.pem")
    assert "'some.pem'" in str(caught.value)


def test_many_unterminated_pem_blocks_are_rejected_quickly() -> None:
    with pytest.raises(InvalidRequest, match="PEM block"):
        parse_bundle(b"-----BEGIN PRIVATE KEY-----\n" * 30_000, "a.pem")


def test_a_name_that_no_file_can_have_is_refused() -> None:
    with pytest.raises(InvalidRequest, match=re.escape(repr("a\0b.pem"))):
        read_bundle("a\0b.pem")


def test_only_the_authority_can_sign() -> None:
    """A node's key must not be able to issue certificates."""
    for pem, is_authority in ((AUTHORITY.certificate, True), (NODE.certificate, False)):
        extensions = x509.load_pem_x509_certificate(pem.encode()).extensions
        constraints = extensions.get_extension_for_class(x509.BasicConstraints)
        usage = extensions.get_extension_for_class(x509.KeyUsage)
        assert (constraints.critical, usage.critical) == (True, True)
        assert constraints.value == x509.BasicConstraints(is_authority, 0 if is_authority else None)
        assert usage.value.key_cert_sign == is_authority
        assert usage.value.digital_signature != is_authority
    forged = issue(Authority(NODE.certificate, NODE.key), "client", "root")
    assert not is_signed_by(forged.der, AUTHORITY.certificate)
    with pytest.raises(InvalidRequest):
        parse_bundle(forged.to_pem().encode(), "a.pem")
    assert (NODE.ca_key, "PRIVATE" in NODE.key) == ("", True)
    assert AUTHORITY.key not in NODE.to_pem()


@pytest.mark.parametrize("subject", ["node", "node ", "root", "user 3", "node 3 4", "client -x", "Node 3"])
def test_certificate_with_invalid_subject_is_rejected(subject: str) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, subject)])
    ca = x509.load_pem_x509_certificate(AUTHORITY.certificate.encode())
    ca_key = load_pem_private_key(AUTHORITY.key.encode(), None)
    assert isinstance(ca_key, ec.EllipticCurvePrivateKey)
    now = datetime.datetime.now(datetime.UTC)
    until = now + datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(ca.subject, name, key.public_key(), 1, now, until)
    certificate = builder.sign(ca_key, hashes.SHA256())
    with pytest.raises(InvalidRequest, match="identify"):
        identity_of(certificate.public_bytes(Encoding.DER))
    texts = (
        certificate.public_bytes(Encoding.PEM),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )
    with pytest.raises(InvalidRequest, match="identify"):
        parse_bundle(AUTHORITY.certificate.encode() + b"".join(texts), "a.pem")
