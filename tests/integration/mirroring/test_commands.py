"""The `peer` and `mirror` commands and the public API, between real stores.

The stores' own jobs copy at the same time, so the tests assert states and never who copied what.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

import blockstore
from blockstore.client import mirror_control
from blockstore.codec.credential import parse_bundle, read_bundle
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, PreconditionFailed, ReadOnlyVolume
from blockstore_cli import main
from tests.support.store.variants import StoreVariant


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalCluster, LocalCluster]]:
    root = tmp_path_factory.mktemp("sites")
    with (
        LocalCluster.create(root / "berlin", 1, security="tls") as berlin,
        LocalCluster.create(root / "munich", 1, security="tls") as munich,
    ):
        yield berlin, munich


def connect(site: LocalCluster) -> blockstore.Store:
    return blockstore.connect(site.location, credentials=site.credentials, timeout=60)


def test_commands_switch_over_force_and_remove(sites, capsys) -> None:
    berlin, munich = sites

    def run(site: LocalCluster, command: str, code: int = 0):
        options = ["--store", site.location, "--credentials", str(site.credentials)]
        assert main.run([*command.split(), *options]) == code, capsys.readouterr()
        output = capsys.readouterr()
        return json.loads(output.out) if "--json" in command else output.out + output.err

    with connect(berlin) as there, connect(munich) as here:
        source = there.create_bucket("photos")
        source.put("a", b"1")
        run(munich, f"peer add self {munich.location} --peer-credentials {munich.credentials}", 64)
        run(munich, f"peer add berlin {berlin.location} --peer-credentials {berlin.credentials} --rate 5MB/s")
        run(berlin, f"peer add munich {munich.location} --peer-credentials {munich.credentials}")
        assert run(munich, "peer list --json") == [
            {"name": "berlin", "address": berlin.location, "rate": 5 << 20, "has_credential": True}
        ]
        run(berlin, "mirror add photos --peer munich", NotFound.exit_code)
        assert run(munich, "mirror add photos --peer berlin --json")["role"] == "mirror"
        assert run(berlin, "mirror add photos --peer munich --json")["role"] == "primary"
        run(munich, "mirror sync photos")
        copy = here.bucket("photos")
        assert (copy.get("a"), copy.role()) == (b"1", "mirror")
        assert "berlin" in run(munich, "mirror status")
        run(munich, "peer remove berlin", InvalidRequest.exit_code)

        run(munich, "mirror promote photos", PreconditionFailed.exit_code)
        source.put("b", b"2")
        run(berlin, "mirror demote photos")
        run(munich, "mirror promote photos")
        copy.put("c", copy.get("b"))
        run(berlin, "mirror sync photos")
        assert (source.get("c"), source.role()) == (b"2", "mirror")

        assert "will lose" in run(berlin, "mirror promote photos --force", InvalidRequest.exit_code)
        assert source.role() == "mirror"
        run(berlin, "mirror promote photos --force --yes")
        run(munich, "mirror sync photos")
        [status] = run(munich, "mirror status photos --json")
        assert (status["role"], status["diverged"]) == ("mirror", ["diverged-2"])

        run(berlin, "mirror remove photos")
        assert "promote photos --force" in run(munich, "mirror remove photos")
        run(munich, "mirror remove photos", NotFound.exit_code)
        with pytest.raises(ReadOnlyVolume):
            copy.put("d", b"3")
        run(munich, "mirror promote photos --force --yes")
        copy.put("d", b"3")
        assert (copy.role(), source.role()) == (None, "primary")
        run(munich, "peer remove berlin")
        assert here.peers() == here.mirrors() == []


@pytest.mark.parametrize("api", ["aio", "blocking", "asyncio"])
async def test_embedded_store_mirrors_a_cluster(sites, tmp_path, api) -> None:
    berlin = sites[0]
    with connect(berlin) as there:
        source = there.create_bucket(api)
        source.put("a", b"1")
        async with StoreVariant(api, {"location": tmp_path / "store"}).open() as store:
            await store.add_peer("berlin", berlin.location, credentials=berlin.credentials)
            await (await store.create_bucket(api)).put("mine", b"0")
            with pytest.raises(AlreadyExists):
                await store.add_mirror(api, peer="berlin")
            assert source.role() is None
            await store.add_mirror("copy", peer="berlin", remote=api)
            await store.sync_mirror("copy")
            source.put("b", b"2")
            source.demote()
            copy = await store.bucket("copy")
            await copy.promote()
            assert (await copy.get("b"), await store.role("copy")) == (b"2", "primary")


@pytest.mark.parametrize("role", ["admin", "read", "mirror"])
def test_peer_add_stores_no_ca_key_and_warns_of_other_roles(sites, tmp_path, capsys, role) -> None:
    berlin, path, location = sites[0], tmp_path / "peer.pem", tmp_path / "store"
    with connect(berlin) as there:
        there.create_credential(f"peer-{role}", role, path)
    issued = read_bundle(str(path))
    assert bool(issued.ca_key) == (role == "admin")

    command = ["peer", "add", "berlin", berlin.location, "--peer-credentials", str(path)]
    assert main.run([*command, "--store", str(location), "--json"]) == 0
    output = capsys.readouterr()
    assert json.loads(output.out)["credential_role"] == role
    assert ("credential create NAME --role mirror" in output.err) == (role != "mirror")

    with blockstore.open(location) as store:
        access = store.bridge.run(
            lambda opened: mirror_control.fetch_peer_access(opened.cluster_session(), "berlin", 60)
        )
    stored = parse_bundle(access.credential, "of the peer")
    assert (stored.key, stored.ca_key) == (issued.key, "")
