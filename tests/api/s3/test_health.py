"""Health checks on the S3 port."""

from __future__ import annotations

import pytest
import trio

from blockstore.errors import NotFound, Unavailable
from blockstore.gateway.s3.health import LIVENESS_PATHS, READINESS_PATHS, RESULT_SECONDS, HealthChecks
from blockstore.runtime.http.messages import HttpRequest, HttpResponse
from tests.support.s3.harness import DOMAIN, send


class ProbedStore:
    def __init__(self):
        self.n_probes, self.error = 0, NotFound("access key", "access key", "")

    async def access_key(self, name, timeout):
        self.n_probes += 1
        await trio.sleep(timeout)
        raise self.error


async def respond_s3(request):
    return HttpResponse(404)


async def status_of(health, path):
    return (await health.respond(HttpRequest("GET", path, "", {}, True))).status


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_checks_need_no_key_and_have_no_body(port, method):
    for path in (*LIVENESS_PATHS, *READINESS_PATHS):
        response = send(port, method, path.decode())
        assert (response.status, response.body) == (200, b""), path


def test_buckets_and_objects_with_the_same_names_stay_reachable(store, s3, port, bucket):
    store.create_bucket("healthz").put("x", b"1")
    store.create_bucket("minio").put("health/live", b"2")
    target = {"Bucket": "minio", "Key": "health/live"}
    assert s3.get_object(**target)["Body"].read() == b"2"
    assert send(port, "GET", s3.generate_presigned_url("get_object", target)).body == b"2"
    assert s3.list_objects(Bucket="healthz")["Contents"][0]["Key"] == "x"
    assert send(port, "GET", "/minio/health/live").body == b""
    assert send(port, "PUT", "/minio/health/live", b"3").status == 403
    assert send(port, "GET", "/healthz", None, {"Host": f"{bucket.name}.{DOMAIN}"}).status == 403


async def test_public_bucket_takes_precedence():
    health = HealthChecks(ProbedStore(), respond_s3, trio.Event(), public=["minio"])
    assert [await status_of(health, path) for path in LIVENESS_PATHS] == [200, 404]


async def test_concurrent_checks_share_one_probe(autojump_clock):
    store = ProbedStore()
    health = HealthChecks(store, respond_s3, trio.Event())
    async with trio.open_nursery() as nursery:
        for path in READINESS_PATHS * 25:
            nursery.start_soon(status_of, health, path)
    assert store.n_probes == 1


async def test_readiness_follows_the_store_and_fails_during_shutdown(autojump_clock):
    store, is_stopping = ProbedStore(), trio.Event()
    health, absent = HealthChecks(store, respond_s3, is_stopping), store.error
    for store.error, expected in ((absent, 200), (Unavailable("no leader"), 503), (absent, 200)):
        await trio.sleep(2 * RESULT_SECONDS)
        assert {await status_of(health, path) for path in READINESS_PATHS} == {expected}
        assert await status_of(health, b"/healthz") == 200
    is_stopping.set()
    assert await status_of(health, b"/readyz") == 503


async def test_maintenance_check_fails_with_412(autojump_clock):
    is_stopping = trio.Event()
    health = HealthChecks(ProbedStore(), respond_s3, is_stopping)
    is_stopping.set()
    request = HttpRequest("GET", b"/minio/health/cluster", "maintenance=true", {}, True)
    assert (await health.respond(request)).status == 412


def test_only_the_maintenance_query_is_a_health_check(port):
    assert send(port, "GET", "/minio/health/cluster?maintenance=true").status == 200
    assert send(port, "GET", "/minio/health/cluster?maintenance=true&acl").status == 403
