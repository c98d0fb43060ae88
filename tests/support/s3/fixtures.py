"""One embedded store with a gateway for each module, and a bucket for each test."""

from __future__ import annotations

import itertools
from contextlib import closing

import pytest

import blockstore
from tests.support.s3 import harness

NUMBERS = itertools.count(1)


@pytest.fixture(scope="module")
def store_path(tmp_path_factory):
    return tmp_path_factory.mktemp("s3") / "store"


@pytest.fixture(scope="module")
def store(store_path):
    with blockstore.open(store_path) as opened:
        yield opened


@pytest.fixture(scope="module")
def key(store):
    return store.create_access_key("tests", "write")


@pytest.fixture(scope="module")
def port(store, store_path):
    with harness.gateway(store_path) as gateway_port:
        yield gateway_port


@pytest.fixture(scope="module")
def s3(port, key):
    with closing(harness.client(port, key)) as client:
        yield client


@pytest.fixture
def bucket(store):
    return store.create_bucket(f"bucket-{next(NUMBERS)}")


@pytest.fixture
def send_signed(port, key):
    """A function that signs a request and sends it unmodified."""

    def send_signed(method, target, body=b"", headers=None, payload=None):
        return harness.send(
            port, method, target, body, harness.signed(port, key, method, target, body, headers, payload)
        )

    return send_signed
