"""What clients notice when gateways and nodes are killed or stopped."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from blockstore.ids import MiB
from blockstore_cli.dev import wait_until_settled
from tests.support.backup.s3_server import is_listening
from tests.support.waiting import wait_until
from tests.system.s3.bare_client import RawS3Connection
from tests.system.s3.folders import contents, fill
from tests.system.s3.gateways import LIMIT_SECONDS, S3GatewayProcess, kill_all, wait_for_exits, watching
from tests.system.s3.load import wait_for_progress, working
from tests.system.s3.programs import Aws, Boto3, Pyarrow, Rclone, Restic, S3cmd, S3fs, boto
from tests.system.s3.relay import S3Relay


@pytest.fixture(scope="module")
def victim(served) -> Iterator[S3GatewayProcess]:
    """A gateway to kill. A test that kills it must restart it."""
    with S3GatewayProcess(served) as gateway:
        yield gateway


@pytest.mark.parametrize("program", [Aws, Rclone, S3cmd, Boto3, S3fs, Pyarrow])
def test_multipart_upload_resumes_after_gateway_restart(program, victim, bucket, name, home, tmp_path):
    file = fill(tmp_path, {"file": 21 * MiB}) / "file"
    with S3Relay(victim.server) as relay:
        relay.interrupt(r"^PUT .*partNumber=2\b", victim.restart)
        program(relay.server, home).upload(file, f"{name}/large")
    assert relay.requests.count(relay.interrupted) >= 2
    # acknowledged parts are not resent
    assert sum("partNumber=1&" in f"{entry}&" for entry in relay.requests) == 1
    assert bucket.get("large") == file.read_bytes()
    assert [entry.name for entry in bucket.list()] == ["large"]


def test_restic_continues_after_gateway_restart(victim, name, home, tmp_path):
    with S3Relay(victim.server) as relay:
        restic, here = Restic(relay.server, home), fill(home / "here")
        relay.interrupt(f"^PUT /{name}/data/", victim.restart)
        restic(restic.at(name), "init")
        restic(restic.at(name), "backup", "here")
        restic(restic.at(name), "restore", "latest", "--target=../back")
    assert relay.requests.count(relay.interrupted) >= 2
    assert contents(tmp_path / "back" / "here") == contents(here)


def test_two_gateways_serve_one_upload(door, victim, bucket, name):
    bodies = [random.Random(size).randbytes(size) for size in (5 * MiB, 6 * MiB, 5 * MiB + 1, 7)]
    with closing(boto(door)) as first, closing(boto(victim.server)) as second:
        upload = {"Bucket": name, "Key": "large"}
        upload["UploadId"] = second.create_multipart_upload(**upload)["UploadId"]
        for number in (4, 1, 3, 2):
            (first, second)[number % 2].upload_part(**upload, PartNumber=number, Body=bodies[number - 1])
        victim.restart()  # its parts outlive its session
        parts = [
            {key: part[key] for key in ("PartNumber", "ETag")} for part in first.list_parts(**upload)["Parts"]
        ]
        done = first.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        again = second.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        response = second.get_object(Bucket=name, Key="large")
        assert response["Body"].read() == b"".join(bodies)
        assert response["ETag"] == done["ETag"] == again["ETag"]
        assert not second.list_multipart_uploads(Bucket=name).get("Uploads")


def test_gateway_kill_fails_only_its_own_requests(door, victim, bucket, name):
    with working([door] * 8 + [victim.server] * 8, name) as workers:
        wait_for_progress(workers)
        victim.kill()
        try:
            wait_for_progress(workers[:8])
        finally:
            victim.start()
    assert [worker.error for worker in workers[:8]] == [None] * 8
    assert all(worker.was_cut_off for worker in workers[8:])
    for worker in workers:
        worker.check(door)


def test_graceful_shutdown_completes_in_flight_requests(served, bucket, name):
    body = random.Random(1).randbytes(24 * MiB)  # more than the sockets hold
    bucket.put("old", body)
    with S3GatewayProcess(served) as gateway, ExitStack() as stack:
        putting, getting, idle = (stack.enter_context(RawS3Connection(gateway.server)) for _ in range(3))
        assert idle.ask("GET", f"/{name}/none")[0] == 404
        getting.begin_get(f"/{name}/old")
        putting.begin_put(f"/{name}/new", body)
        putting.socket.sendall(body[:MiB])

        gateway.process.terminate()
        assert idle.socket.recv(1) == b""
        wait_until(lambda: not is_listening(gateway.server.port))
        putting.socket.sendall(body[MiB:])
        assert putting.respond() == (200, b"")
        assert getting.respond() == (200, body)
        assert gateway.process.wait(LIMIT_SECONDS) == 0
    assert bucket.get("new") == body


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM], ids=lambda how: how.name)
def test_two_processes_share_port_and_exit_with_parent(how, served, bucket, name):
    with S3GatewayProcess(served, "--processes", "2") as gateway, ExitStack() as stack:
        family = gateway.family()
        files = stack.enter_context(watching(family))
        stack.callback(kill_all, files)  # should the test fail
        before = [n_sockets(pid, gateway.server.port) for pid in family]
        connections = [stack.enter_context(RawS3Connection(gateway.server)) for _ in range(40)]
        for number, connection in enumerate(connections):
            assert connection.ask("PUT", f"/{name}/n", b"%d" % number)[0] == 200
            assert connections[number - 1].ask("GET", f"/{name}/n") == (200, b"%d" % number)
        assert (
            sum(n_sockets(pid, gateway.server.port) > n for pid, n in zip(family, before, strict=True)) == 2
        )

        gateway.process.send_signal(how)
        wait_for_exits(files)
        assert gateway.process.wait(LIMIT_SECONDS) == (0 if how == signal.SIGTERM else -how)
        assert not is_listening(gateway.server.port)


def test_node_kill_under_load_causes_no_errors(cluster, store, door, bucket, name):
    """The killed node owns the bucket and holds a third of its replicas."""
    with working([door] * 16, name) as workers:
        wait_for_progress(workers)
        (owner,) = (view.owner for view in store.buckets() if view.name == name)
        (node,) = (node for node in cluster.nodes if node.node == owner)
        node.kill()
        try:
            wait_for_progress(workers)
        finally:
            node.start()
        wait_until_settled(cluster)
        wait_for_progress(workers)
    assert [worker.error for worker in workers] == [None] * 16
    for worker in workers:
        worker.check(door)


def n_sockets(pid: int, port: int) -> int:
    """Return the number of the process's sockets with this local port."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    on_port = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
    count = 0
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            count += os.readlink(path) in on_port
    return count
