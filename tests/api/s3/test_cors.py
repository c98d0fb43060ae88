"""CORS configuration, preflight requests, and CORS headers on responses."""

from __future__ import annotations

import math
from contextlib import closing

import pytest

from blockstore.errors import Unavailable
from blockstore.gateway.objects import bucket_settings
from blockstore.gateway.objects.bucket_settings import BucketSettingsCache
from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import DOMAIN, client, gateway, raises_s3_error, send

APP = "https://app.test"
ALLOW_ORIGIN = "Access-Control-Allow-Origin"
RULES = [
    {
        "ID": "app <1>",
        "AllowedOrigins": [APP],
        "AllowedMethods": ["GET", "PUT", "POST"],
        "AllowedHeaders": ["Content-Type", "x-amz-*"],
        "ExposeHeaders": ["ETag", "x-amz-meta-by"],
        "MaxAgeSeconds": 0,
    },
    {"AllowedOrigins": ["*"], "AllowedMethods": ["HEAD"]},
]


@pytest.fixture
def shared(s3, bucket):
    """The name of a bucket with `RULES`."""
    s3.put_bucket_cors(Bucket=bucket.name, CORSConfiguration={"CORSRules": RULES})
    return bucket.name


def preflight(port, path, origin=APP, method="PUT", names="", **headers):
    headers |= {"Origin": origin, "Access-Control-Request-Method": method}
    return send(port, "OPTIONS", path, None, headers | {"Access-Control-Request-Headers": names})


def cors_headers(response):
    prefix = "Access-Control-"
    return {name[len(prefix) :]: value for name, value in response.headers.items() if name.startswith(prefix)}


def test_configuration_round_trip(s3, send_signed, port, shared):
    assert send_signed("PUT", f"/{shared}?cors", b"<CORSConfiguration/>").code == "MalformedXML"
    assert s3.get_bucket_cors(Bucket=shared)["CORSRules"] == RULES
    for _ in range(2):
        s3.delete_bucket_cors(Bucket=shared)
    with raises_s3_error("NoSuchCORSConfiguration"):
        s3.get_bucket_cors(Bucket=shared)
    assert preflight(port, f"/{shared}/a").code == "AccessForbidden"


def test_changing_rules_needs_the_role_write(store, port, shared):
    with closing(client(port, store.create_access_key("cors-editor", "edit"))) as editor:
        with raises_s3_error("AccessDenied"):
            editor.put_bucket_cors(Bucket=shared, CORSConfiguration={"CORSRules": RULES[1:]})
        with raises_s3_error("AccessDenied"):
            editor.delete_bucket_cors(Bucket=shared)
        assert editor.get_bucket_cors(Bucket=shared)["CORSRules"] == RULES


def test_preflight_needs_no_key(s3, port, shared):
    names = "content-type,X-Amz-Meta-By"
    url = s3.generate_presigned_url("put_object", {"Bucket": shared, "Key": "a"})
    for path, headers in ((url, {}), (f"/{shared}", {}), ("/a", {"Host": f"{shared}.{DOMAIN}"})):
        response = preflight(port, path, names=names, **headers)
        assert response.status == 200
        assert cors_headers(response) == {
            "Allow-Origin": APP,
            "Allow-Credentials": "true",
            "Allow-Methods": "GET, PUT, POST",
            "Allow-Headers": "content-type, x-amz-meta-by",
            "Expose-Headers": "ETag, x-amz-meta-by",
            "Max-Age": "0",
        }
    for_all = preflight(port, f"/{shared}/a", "https://other.test", "HEAD")
    assert cors_headers(for_all) == {"Allow-Origin": "*", "Allow-Methods": "HEAD"}


def test_preflight_is_refused_without_a_matching_rule(port, shared):
    for response in (
        preflight(port, f"/{shared}/a", origin=f"{APP}.other.test"),
        preflight(port, f"/{shared}/a", method="DELETE"),
        preflight(port, f"/{shared}/a", names="content-type, range"),
        preflight(port, "/missing/a"),
        preflight(port, "/"),
    ):
        assert (response.code, cors_headers(response)) == ("AccessForbidden", {})
    assert send(port, "OPTIONS", f"/{shared}/a", None, {"Origin": APP}).status == 400
    assert preflight(port, f"/{shared}/a", names="x-amz-a," * 201).status == 400


def test_rule_from_another_gateway_is_looked_up_before_a_refusal(s3, store_path, bucket, monkeypatch):
    monkeypatch.setattr(bucket_settings, "CACHE_SECONDS", math.inf)
    s3.put_bucket_cors(Bucket=bucket.name, CORSConfiguration={"CORSRules": RULES[1:]})
    with gateway(store_path) as other_port:
        assert preflight(other_port, f"/{bucket.name}/a", method="HEAD").status == 200
        s3.put_bucket_cors(Bucket=bucket.name, CORSConfiguration={"CORSRules": RULES})
        assert preflight(other_port, f"/{bucket.name}/a").status == 200


@pytest.mark.parametrize(
    ("headers", "allowed"), [({"Origin": APP}, APP), ({"Origin": "https://other.test"}, None), ({}, None)]
)
def test_every_response_has_cors_headers_and_varies(s3, send_signed, port, shared, headers, allowed):
    stored = send_signed("PUT", f"/{shared}/a", b"data", headers)
    responses = [
        stored,
        post_form(port, shared, presign(s3, shared, "b"), headers=headers),
        send_signed("GET", f"/{shared}/a", headers=headers | {"If-None-Match": stored.headers["ETag"]}),
        send(port, "GET", f"/{shared}/a", None, headers),  # rules grant no access
        send_signed("GET", f"/{shared}/missing", headers=headers),
    ]
    assert [response.status for response in responses] == [200, 204, 304, 403, 404]
    for response in responses:
        assert response.headers[ALLOW_ORIGIN] == allowed
        assert "Origin" in response.headers["Vary"].split(", ")


def test_only_requests_with_an_origin_look_up_rules(send_signed, port, shared, monkeypatch):
    lookups = []

    async def fail(self, bucket):
        lookups.append(bucket)
        raise Unavailable("The control plane does not respond.")

    monkeypatch.setattr(BucketSettingsCache, "find", fail)
    assert (
        send_signed("PUT", f"/{shared}/a").status,
        send_signed("GET", f"/{shared}/a").status,
        lookups,
    ) == (200, 200, [])
    response = send_signed("GET", f"/{shared}/a", headers={"Origin": APP})
    assert (response.status, cors_headers(response), len(lookups)) == (200, {}, 1)
    assert preflight(port, f"/{shared}/a").status == 503


def test_recreated_bucket_has_no_rules(s3, port, shared):
    assert preflight(port, f"/{shared}/a").status == 200
    s3.delete_bucket(Bucket=shared)
    s3.create_bucket(Bucket=shared)
    assert preflight(port, f"/{shared}/a").status == 403
