"""Host names below `localhost`: which name a bucket, and which name the gateway."""

from __future__ import annotations

import pytest

from blockstore.gateway.s3.local_endpoints import with_local_domains


@pytest.mark.parametrize("endpoint", ["localhost", "s3.localhost:9000", "minio.localhost"])
def test_both_addressing_styles_work(send_signed, bucket, endpoint):
    assert send_signed("PUT", f"/{bucket.name}/a/b", b"1", {"Host": endpoint}).status == 200
    assert send_signed("PUT", "/a/c", b"2", {"Host": f"{bucket.name}.{endpoint}"}).status == 200
    assert (bucket.get("a/b"), bucket.get("a/c")) == (b"1", b"2")


def test_put_to_a_missing_bucket_does_not_land_in_another(send_signed, bucket):
    response = send_signed("PUT", f"/{bucket.name}/x", b"1", {"Host": "storage.localhost"})
    assert response.code == "NoSuchBucket"
    assert b"--domain storage.localhost" in response.body
    assert not bucket.exists("x")


@pytest.mark.parametrize("name", ["minio", "photos.s3"])
def test_host_with_two_meanings_is_refused(send_signed, store, bucket, name):
    host = {"Host": f"{name}.localhost"}
    send_signed("GET", "/", b"", host)  # A cached answer must not apply to writes.
    namesake = store.create_bucket(name)
    try:
        assert send_signed("PUT", f"/{bucket.name}/x", b"1", host).code == "InvalidRequest"
        assert send_signed("GET", f"/{bucket.name}/x", b"", host).code == "InvalidRequest"
        assert not bucket.exists("x")
        assert not namesake.exists(f"{bucket.name}/x")
    finally:
        store.delete_bucket(name)
    assert send_signed("PUT", f"/{bucket.name}/x", b"1", host).code != "InvalidRequest"


def test_explicit_localhost_domain_makes_every_subdomain_a_bucket():
    assert set(with_local_domains(["localhost"])) == {"localhost"}
