"""Timeouts of API methods, and long polling for events."""

import inspect
from functools import partial

import pytest
import trio

from blockstore import aio
from blockstore.codec import messages as m
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import Unavailable
from blockstore.ids import MiB, NodeId
from tests.unit.client.fake_store import opened_store, some_bytes

IN_VIRTUAL_TIME = True  # read by conftest.py

ARGUMENTS = {
    "name": "x", "names": ["x"], "data": b"1", "to": "y", "wanted": ["x"], "what": "b:x", "size": MiB,
    "snapshot": "s", "code": "c", "seconds": 1.0, "node": 1, "zone": ("z",), "action": "drain",
    "policy": "replicated(3)", "keep": "daily=3", "role": "read", "directory": "/d",
    "repository": "/r", "secret": "s", "volume": "x", "taken": 1.0, "at": "s",
    "digest": "drain-1-0-0123456789",
    "disk": 1, "overlap": 1.0, "path": "/nowhere/new.pem", "enabled": True,
    "address": "tcp://127.0.0.1:1", "peer": "p", "version": "1", "mode": None,
    "pairs": [("x", b"1")], "rule": aio.Expiry(days=1), "rules": [aio.Expiry(days=1)],
    "volumes": ["x"], "pattern": "x", "gateway": True, "url": "http://127.0.0.1:1/", "webhook": "w",
}  # fmt: skip
"""Values for required parameters."""
EXCLUDED_METHODS = {"list", "versions", "diff", "samples", "watch", "create_credential", "rotate_node_key"}
"""Methods that send requests only when iterated, or that do other work first."""


def calls(kind):
    for name, function in inspect.getmembers(kind, inspect.isfunction):
        parameters = inspect.signature(function).parameters
        if (
            name.startswith("_")
            or name in EXCLUDED_METHODS
            or getattr(parameters.get("timeout"), "default", None) is None
        ):
            continue
        if parameters["timeout"].default == OPERATION_SECONDS:
            needed = [
                parameter
                for parameter in parameters.values()
                if parameter.default is parameter.empty and parameter.name != "self"
            ]
            yield name, {parameter.name: ARGUMENTS[parameter.name] for parameter in needed}


CALLS = [(kind.__name__, *call) for kind in (aio.Store, aio.Bucket, aio.Snapshot) for call in calls(kind)]


@pytest.mark.parametrize("is_dead", [False, True])
@pytest.mark.parametrize(("kind", "name", "arguments"), CALLS)
async def test_call_to_unresponsive_store_times_out(fake, opened, bucket, kind, name, arguments, is_dead):
    snapshot = await bucket.snapshot("s")
    for node in fake.addresses:
        if is_dead:
            fake.kill(node)
        else:
            fake.paused.add(node)
    target = {"Store": opened[1], "Bucket": bucket, "Snapshot": snapshot}[kind]
    if name in ("restore", "restore_missing", "undelete"):
        arguments = {**arguments, "names": "x"}
    if name == "add_webhook":
        arguments = {**arguments, "volumes": "x"}
    for timeout in (0, 0.4, 7.0):
        began = trio.current_time()
        with pytest.raises(Unavailable):
            await getattr(target, name)(**arguments, timeout=timeout)
        assert 0.5 * timeout <= trio.current_time() - began < timeout + 0.1


@pytest.mark.parametrize("begin", ["list", "diff", "samples", "versions", "watch"])
async def test_iterators_time_out(fake, bucket, begin):
    snapshot = await bucket.snapshot("s")
    fake.paused |= set(fake.addresses)

    async def first():
        if begin == "samples":
            async with snapshot.samples(timeout=3.0) as batches:
                await anext(batches)
        elif begin in ("versions", "watch"):
            await anext(getattr(bucket, begin)(timeout=3.0))
        else:
            await anext(bucket.list(timeout=3.0) if begin == "list" else bucket.diff("s", timeout=3.0))

    began = trio.current_time()
    with pytest.raises(Unavailable):
        await first()
    assert 2.9 < trio.current_time() - began < 3.1


@pytest.mark.parametrize("kind", ["batch", "file", "text", "reader", "text reader"])
async def test_file_and_batch_operations_time_out(fake, bucket, kind):
    """Files use the timeout that they were opened with."""
    await bucket.put("x", some_bytes(MiB))
    if kind == "batch":
        batch = bucket.batch()
        batch.put("y", b"1")
        end = partial(batch.commit, timeout=3.0)
    elif kind in ("file", "text"):
        file = await bucket.open("y", "wb" if kind == "file" else "w", timeout=3.0)
        await file.write(b"1" if kind == "file" else "1")
        end = file.aclose
    else:
        mode = {"mode": "r", "encoding": "latin-1"} if kind == "text reader" else {}
        end = (await bucket.open("x", **mode, timeout=3.0)).read
    fake.paused |= set(fake.addresses)
    began = trio.current_time()
    with pytest.raises(Unavailable):
        await end()
    slack = 0.1 if kind in ("batch", "reader") else 1.0  # virtual time advances while a thread works
    assert 2.9 < trio.current_time() - began < 3.0 + slack


@pytest.mark.parametrize("kind", ["put", "file", "get", "open"])
async def test_timeout_applies_per_piece_of_large_value(fake, bucket, monkeypatch, kind):
    data = some_bytes(2 * MiB)
    monkeypatch.setattr("blockstore.client.session.TRANSFER_PIECE_BYTES", MiB // 4)
    await bucket.put("x", data)
    moved = m.AppendFragment if kind in ("put", "file") else m.ReadFragments
    fake.slow[moved] = 0.4
    began = trio.current_time()
    if kind == "put":
        await bucket.put("y", data, timeout=1.0)
    elif kind == "file":
        async with await bucket.open("y", "wb", timeout=1.0) as file:
            await file.write(data)
    elif kind == "get":
        assert await bucket.get("x", timeout=1.0) == data
    else:
        monkeypatch.setattr("blockstore.objects.object_reader.READ_BYTES_MAX", MiB // 4)
        assert await (await bucket.open("x", timeout=1.0)).read() == data
    assert trio.current_time() - began > 2.0
    fake.slow.clear()
    assert kind not in ("put", "file") or await bucket.get("y") == data


# --- long polling


@pytest.mark.parametrize("wait", [0.5, 1.6, 20.0, 100.0])
@pytest.mark.parametrize("timeout", [1.0, 30.0])
async def test_idle_event_poll_returns_empty_page(opened, wait, timeout):
    fake, store = opened
    fake.fail_next(m.FetchEvents, "keep")
    async with trio.open_nursery() as nursery:

        async def answer():
            await trio.sleep(wait + 0.1)
            fake.kept.pop().respond(m.Events((), 7))

        nursery.start_soon(answer)
        assert await store.events(after=7, wait=wait, timeout=timeout) == m.Events((), 7)
    requests = [message for _, message in fake.heard if isinstance(message, m.FetchEvents)]
    assert requests == [m.FetchEvents(7, wait)]


async def test_event_poll_fails_over_to_another_node():
    async with opened_store() as (fake, store):
        await store.nodes()
        fake.fail_next(m.FetchEvents, "hang up", "lose")
        began = trio.current_time()
        assert (await store.events(after=5, wait=3.0)).next == 6
        assert trio.current_time() - began < 3.0 + 2.0


@pytest.mark.parametrize("timeout", [None, 30.0])
async def test_healthy_store_adds_no_delay(opened, bucket, timeout):
    fake, store = opened
    began = trio.current_time()
    await bucket.put("x", some_bytes(MiB), timeout=timeout)
    for work in (
        store.status,
        store.nodes,
        store.buckets,
        bucket.snapshots,
        partial(bucket.get, "x"),
        bucket.facts,
    ):
        await work(timeout=timeout)
    assert trio.current_time() - began < 0.01
    assert NodeId(1) in fake.addresses
