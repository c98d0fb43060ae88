"""The container's S3 server makes its store match the environment, and refuses what it would ignore."""

from __future__ import annotations

import pytest

import blockstore
from blockstore.errors import InvalidRequest, NotFound
from blockstore_cli.gateways.container import prepare_server

KEY = {"S3_ACCESS_KEY": "first", "S3_SECRET_KEY": "first-secret"}


def test_restarts_keep_the_data_and_follow_the_key(tmp_path):
    (data := tmp_path / "data").mkdir()
    (data / "lost+found").mkdir()
    (secret := tmp_path / "secret").write_text("second-secret\n")
    first = KEY | {"S3_BUCKETS": "one, two", "MINIO_PORT_9000_TCP": "set by Kubernetes"}
    prepare_server(data, first)
    with blockstore.open(data / "store") as store:
        store.bucket("two").put("x", b"1")
        app = store.create_access_key("app", "edit")
    prepare_server(data, first)
    with pytest.raises(InvalidRequest, match="fewer rights"):
        prepare_server(data, KEY | {"S3_ACCESS_KEY": "app"})
    with pytest.raises(InvalidRequest, match="too short"):
        prepare_server(data, KEY | {"S3_SECRET_KEY": "short"})
    prepare_server(data, {"MINIO_ROOT_USER": "first", "MINIO_ROOT_PASSWORD_FILE": str(secret)})
    with blockstore.open(data / "store") as store:
        assert store.access_key("first").secret == "second-secret"
    options = {"S3_PUBLIC_BUCKETS": "www", "MINIO_DOMAIN": "s3.test", "S3_ALLOW_PUBLIC_POLICIES": "true"}
    arguments = prepare_server(data, KEY | {"S3_ACCESS_KEY": "Second"} | options)
    assert {"--public=www", "--domain=s3.test", "--allow-public-policies", "--access-log=-"} <= set(arguments)
    with blockstore.open(data / "store") as store:
        assert [view.name for view in store.buckets()] == ["one", "two", "www"]
        assert store.bucket("two").get("x") == b"1"
        assert (store.access_key("app"), store.access_key("Second").secret) == (app, "first-secret")
        with pytest.raises(NotFound):
            store.access_key("first")


@pytest.mark.parametrize("entry", [".minio.sys", "node", "photos"])
def test_volume_with_other_data_is_refused(tmp_path, entry):
    (tmp_path / entry).mkdir()
    with pytest.raises(InvalidRequest):
        prepare_server(tmp_path, KEY)
    assert [path.name for path in tmp_path.iterdir()] == [entry]


@pytest.mark.parametrize(
    "change",
    [
        {"S3_SECRET_KEY": ""},
        {"S3_SECRET_KEY_FILE": "also-a-file"},
        {"MINIO_ROOT_USER": "another"},
        {"MINIO_KMS_AUTO_ENCRYPTION": "on"},
        {"S3_ALLOW_PUBLIC_POLICIES": "maybe"},
        {"BLOCKSTORE": "/elsewhere"},
    ],
)
def test_unusable_setting_is_refused_before_anything_is_created(tmp_path, change):
    with pytest.raises(InvalidRequest):
        prepare_server(tmp_path, KEY | change)
    assert not list(tmp_path.iterdir())
