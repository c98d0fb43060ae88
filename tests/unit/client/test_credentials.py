"""Creating credentials: permissions, and cleanup after a failure."""

import pytest
import trio

from blockstore.codec.credential import create_authority, issue, read_bundle, write_bundle
from blockstore.codec.server_certificate import check_server
from blockstore.errors import AlreadyExists, InvalidRequest, PermissionDenied
from blockstore.runtime.interfaces import Address
from tests.unit.client.fake_store import opened_store

IN_VIRTUAL_TIME = True  # read by conftest.py


@pytest.fixture(scope="module")
def authority():
    return create_authority("dev")


@pytest.fixture
def own(authority, tmp_path):
    """The administrator's bundle."""
    path = str(tmp_path / "admin.pem")
    write_bundle(path, issue(authority, "client", "admin", with_authority=True))
    return path


@pytest.mark.parametrize("role", ["read", "write", "admin"])
async def test_only_admin_can_create_credentials(own, tmp_path, role):
    path = tmp_path / "new.pem"
    async with opened_store(credentials=own) as (_, store):
        created = await store.create_credential("alice", role, path)
        assert [created] == await store.credentials()
    bundle = read_bundle(str(path))
    assert (created.name, created.role, created.revoked) == ("alice", role, False)
    assert (bundle.fingerprint, bundle.identity) == (created.fingerprint, ("client", "alice"))
    assert path.stat().st_mode & 0o777 == 0o600
    async with opened_store(credentials=str(path)) as (_, store):
        if role == "admin":
            await store.create_credential("bob", "read", tmp_path / "next.pem")
        else:
            with pytest.raises(PermissionDenied, match="cannot sign"):
                await store.create_credential("bob", "admin", tmp_path / "next.pem")
            assert not (tmp_path / "next.pem").exists()


async def test_a_credential_that_is_refused_leaves_no_key_behind(own, tmp_path):
    path = tmp_path / "new.pem"
    async with opened_store(credentials=own) as (_, store):
        await store.create_credential("alice", "read", tmp_path / "first.pem")
        with pytest.raises(AlreadyExists, match="credential 'alice'"):
            await store.create_credential("alice", "admin", path)
        assert not path.exists()
        assert [credential.role for credential in await store.credentials()] == ["read"]


async def test_cancelled_creation_leaves_no_key_file(own, tmp_path):
    path = tmp_path / "new.pem"
    async with opened_store(credentials=own) as (fake, store):
        fake.paused |= set(fake.addresses)
        with trio.move_on_after(1) as scope:
            await store.create_credential("alice", "read", path)
        assert scope.cancelled_caught
        assert not path.exists()
        fake.paused.clear()
        # Use another name, because the nodes may still apply the first request.
        await store.create_credential("bob", "read", path)


async def test_existing_file_is_not_overwritten(own, tmp_path):
    path, dangling = tmp_path / "thesis.tex", tmp_path / "link"
    path.write_text("mine")
    dangling.symlink_to(tmp_path / "nowhere")
    async with opened_store(credentials=own) as (_, store):
        for target in (path, dangling):
            with pytest.raises(AlreadyExists, match=target.name):
                await store.create_credential("alice", "read", target)
        assert await store.credentials() == []
    assert path.read_text() == "mine"


async def test_plain_store_cannot_create_credentials(tmp_path):
    async with opened_store() as (_, store):
        with pytest.raises(InvalidRequest, match="--s3"):
            await store.create_credential("alice", "read", tmp_path / "new.pem")


async def test_client_certificate_is_rejected_as_server(authority):
    address = Address("node", 1)
    check_server(address, issue(authority, "node", "1").der)
    with pytest.raises(PermissionDenied, match="client alice"):
        check_server(address, issue(authority, "client", "alice").der)
