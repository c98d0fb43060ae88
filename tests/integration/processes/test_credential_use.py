"""What an operator learns about credentials, and how they end, on three nodes with TLS."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time

import pytest

import blockstore
from blockstore.errors import InvalidRequest, PermissionDenied
from blockstore.gateway.objects.access_keys import AccessKeyCache
from blockstore.ids import MiB
from tests.integration.processes.test_scopes import nbd_over_tls
from tests.support.command_line import command  # noqa: F401
from tests.support.processes.teams import certify, connect, is_refused
from tests.support.waiting import LIMIT_SECONDS, wait_until

BIG = os.urandom(3 * MiB)


@pytest.fixture(scope="module")
def admin(cluster):
    with connect(cluster) as store:
        yield store


def read_accesses(cluster, credential):
    """Return the address, volume and operation of each line about a certificate, by node."""
    pattern = rf"volume_access credential='{credential}' address='(.*)' volume='(.*)' operation=(\w+)"
    return [re.findall(pattern, node.log.read_text()) for node in cluster.nodes]


def list_accesses(cluster, credential):
    return {access[1:] for accesses in read_accesses(cluster, credential) for access in accesses}


def find_view(admin, name):
    return next(view for view in admin.credentials() if view.name == name)


def test_nodes_record_each_volume_once(cluster, admin, tmp_path):
    admin.create_bucket("payroll").put("a", b"x")
    admin.create_file_tree("home")
    began = time.time()
    with connect(cluster, certify(cluster, tmp_path, "ann", role="edit")) as ann:
        for _ in range(50):
            ann.bucket("payroll").get("a")
            ann.file_tree("home").write("f", b"x")
    assert list_accesses(cluster, "ann") == {("payroll", "read"), ("home", "read"), ("home", "change")}
    for accesses in read_accesses(cluster, "ann"):
        assert len(accesses) == len(set(accesses))
        assert {address for address, _, _ in accesses} <= {"127.0.0.1", "local"}
    wait_until(lambda: began <= find_view(admin, "ann").last_used <= time.time())


def test_refused_change_is_not_recorded_as_one(cluster, admin, tmp_path):
    admin.create_bucket("notes")
    with connect(cluster, certify(cluster, tmp_path, "reader", role="read")) as reader:
        assert is_refused(lambda: reader.bucket("notes").put("a", b"x"))
    assert ("notes", "change") not in list_accesses(cluster, "reader")


def test_cloning_only_reads_its_source(cluster, admin, tmp_path):
    admin.create_bucket("source").snapshot("v1")
    with connect(cluster, certify(cluster, tmp_path, "team", "team-*", "source:read")) as team:
        team.bucket("source").clone("v1", "team-copy")
    assert {how for volume, how in list_accesses(cluster, "team") if volume == "source"} == {"read"}


def test_read_through_an_index_is_recorded(cluster, admin, tmp_path):
    bucket = admin.create_bucket("images", policy="replicated(3)")
    bucket.put("big", BIG)
    bucket.snapshot("v1")
    with connect(cluster, certify(cluster, tmp_path, "trainer", "images:read")) as trainer:
        index = trainer.bucket("images").at("v1").cached()
        owner = cluster.nodes[next(view.owner for view in admin.buckets() if view.name == "images") - 1]
        assert sum(map(bool, read_accesses(cluster, "trainer"))) == 1
        owner.kill()
        try:
            assert index.get("big") == BIG
            assert sum(map(bool, read_accesses(cluster, "trainer"))) > 1
        finally:
            owner.start()


async def test_nbd_clients_are_recorded_under_their_own_names(cluster, admin, tmp_path):
    admin.create_block_device("vm", MiB)
    with nbd_over_tls(cluster, tmp_path) as open_client:
        client = await open_client(certify(cluster, tmp_path, "guest", role="edit"))
        await client.go("vm")
        await client.write(0, b"x" * 4096)
        await client.stream.transport_stream.aclose()
        wait_until(lambda: list_accesses(cluster, "guest") == {("vm", "read"), ("vm", "change")})
    wait_until(lambda: find_view(admin, "guest").last_used)


async def test_only_the_right_secret_counts_as_a_use(cluster, admin):
    for name in ("guessed", "used"):
        admin.create_access_key(name, "read")
    async with blockstore.aio.connect(cluster.location, credentials=cluster.credentials) as store:
        cache = AccessKeyCache(store)
        assert not await cache.confirm_secret(await cache.find("guessed"), lambda secret: False)
        assert await cache.confirm_secret(await cache.find("used"), lambda secret: True)
    wait_until(lambda: find_view(admin, "used").last_used)
    assert not find_view(admin, "guessed").last_used


def test_edit_certificate_reads_secrets_only_as_a_gateway(configured, admin, command, tmp_path):  # noqa: F811
    secret = admin.create_access_key("app", "edit").secret
    plain, gateway = tmp_path / "plain.pem", tmp_path / "gateway.pem"
    command("credential", "create", "plain", "--role", "edit", "--out", plain)
    command("credential", "create", "gateway", "--role", "edit", "--gateway", "--out", gateway)
    command("credential", "secret", "app", "--credentials", plain, code=77)
    serve = [sys.executable, "-m", "blockstore_cli.main", "s3", "serve", "--listen", "127.0.0.1:0"]
    refused = subprocess.run([*serve, "--credentials", plain], capture_output=True, timeout=LIMIT_SECONDS)
    assert (refused.returncode, b"set-gateway plain on" in refused.stderr) == (77, True)
    assert command("credential", "secret", "app", "--credentials", gateway).out.strip() == secret
    assert command("credential", "set-gateway", "gateway", "off", "--json").json()["fetched_access_keys"] == [
        "app"
    ]
    command("credential", "secret", "app", "--credentials", gateway, code=77)


def test_revoke_fails_while_issued_secrets_work(configured, admin, command, tmp_path):  # noqa: F811
    admin.create_access_key("rotated", "edit")
    with connect(configured, certify(configured, tmp_path, "issuer", role="admin")) as issuer:
        issuer.create_access_key("created", "edit")
        issuer.rotate_access_key("rotated", overlap=0)
    revoke = "credential", "revoke", "issuer", "--yes", "--json"
    keys = command(*revoke, code=65).json()["fetched_access_keys"]
    assert keys == ["created", "rotated"]
    for key in keys:
        admin.rotate_access_key(key, overlap=0)
    command(*revoke)


def test_revoke_fails_while_issued_certificates_work(configured, admin, command, tmp_path):  # noqa: F811
    leaver = "--credentials", certify(configured, tmp_path, "leaver", role="admin")
    for name in ("renewed", "unrelated"):
        command("credential", "create", name, "--role", "read", "--out", tmp_path / f"{name}.pem")
    command("credential", "create", "spare", "--role", "admin", "--out", tmp_path / "spare.pem", *leaver)
    command("credential", "rotate", "renewed", "--overlap", "1d", "--out", tmp_path / "2.pem", *leaver)
    revoke = "credential", "revoke", "leaver", "--yes"
    result = command(*revoke, "--json", code=65).json()
    assert (result["issued_certificates"], result["fetched_access_keys"]) == (["renewed", "spare"], [])
    command("credential", "revoke", "spare", "--yes")
    advice = command(*revoke, code=65).out.splitlines()[-1]
    command(*advice.split()[1:], "--yes", "--out", tmp_path / "3.pem")
    command(*revoke)


def test_revoke_follows_certificates_that_rotate_themselves(configured, command, tmp_path):  # noqa: F811
    founder = "--credentials", certify(configured, tmp_path, "founder", role="admin")
    first, second = tmp_path / "first.pem", tmp_path / "second.pem"
    command("credential", "create", "heir", "--role", "admin", "--out", first, *founder)
    command(
        "credential", "rotate", "heir", "--overlap", "0", "--yes", "--out", second, "--credentials", first
    )
    with connect(configured, second) as heir:
        heir.create_access_key("hidden", "edit")
        wait_until(lambda: not heir.issued_certificates("founder"), "the overlap to end")
    revoke = "credential", "revoke", "founder", "--yes", "--json"
    command(*revoke, "--credentials", second)
    result = command(*revoke, code=65).json()
    assert (result["issued_certificates"], result["fetched_access_keys"]) == (["heir"], ["hidden"])


def test_prefix_must_end_with_a_slash_or_a_star(configured, admin, command):  # noqa: F811
    create = "credential", "create", "user-7", "--role", "read", "--s3", "--bucket"
    command(*create, "photos/users/7", code=64)
    with pytest.raises(InvalidRequest):
        admin.create_access_key("user-7", "read", prefixes=[("photos", "users/7")])
    command(*create, "photos/users/7*")
    assert admin.access_key("user-7").allows("photos", "users/70/a")
    assert "photos/users/7*" in command("credential", "list").out


def test_expired_certificate_loses_its_connections(configured, admin, command, tmp_path):  # noqa: F811
    first, second = tmp_path / "first.pem", tmp_path / "second.pem"
    create = "credential", "create", "contractor", "--role", "read", "--out", first
    assert command(*create, "--expires", "3d", "--json").json()["ends"] == pytest.approx(
        time.time() + 3 * 86_400, abs=LIMIT_SECONDS
    )
    with connect(configured, first) as contractor:
        wait_until(
            lambda: (
                ("credential-expiring", "contractor")
                in {(check.code, check.subject) for check in admin.status().facts}
            )
        )
        command("cluster", "mute", "credential-expiring", "--of", "contractor", "--for", "1h")
        command("credential", "rotate", "contractor", "--overlap", "1h", "--expires", "1s", "--out", second)
        wait_until(lambda: is_refused(contractor.buckets))
    with pytest.raises(PermissionDenied), connect(configured, second) as contractor:
        contractor.buckets()
    wait_until(lambda: find_view(admin, "contractor").state == "expired")
