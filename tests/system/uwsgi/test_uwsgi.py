"""Applications under uWSGI, which forks its workers in C."""

import http.client
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import blockstore
from tests.support.waiting import LIMIT_SECONDS, wait_until

WORKERS = ("--master", "--processes", "4", "--enable-threads")

APPLICATION = """
import blockstore, uwsgi

def open_bucket():
    global bucket
    bucket = {opening}.create_bucket("web", exist_ok=True)
    bucket.put("loaded", b"")

{start}

def application(environ, start_response):
    name = environ["PATH_INFO"][1:]
    bucket.put(name, name.encode())
    start_response("200 OK", [("Worker", str(uwsgi.worker_id()))])
    return [bucket.get(name)]
"""


@contextmanager
def serving(folder, opening, options, start="open_bucket()"):
    """Yield the server's process and port."""
    (folder / "app.py").write_text(APPLICATION.format(opening=opening, start=start))
    with socket.create_server(("127.0.0.1", 0)) as listener, (folder / "log").open("w") as log:
        command = [Path(sys.executable).with_name("uwsgi"), "--wsgi-file", "app.py"]
        command += ["--http-socket", f"fd://{listener.fileno()}", "--need-app", "--die-on-term", *options]
        with subprocess.Popen(
            command, cwd=folder, stdin=subprocess.DEVNULL, stderr=log, pass_fds=[listener.fileno()]
        ) as server:
            port = listener.getsockname()[1]
            listener.close()
            try:
                yield server, port
            finally:
                server.terminate()
                server.wait(LIMIT_SECONDS)
                print((folder / "log").read_text())


def put_through_all_workers(port, prefix, n_workers=4):
    """Store objects through concurrent requests until each worker has served one. Return their names."""
    names, workers = [], set()

    def put(name):
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=LIMIT_SECONDS)) as connection:
            connection.request("PUT", f"/{name}")
            response = connection.getresponse()
            assert (response.status, response.read()) == (200, name.encode())
            return response.headers["Worker"]

    def put_batch():
        names.extend(batch := [f"{prefix}-{len(names) + number}" for number in range(24)])
        workers.update(pool.map(put, batch))
        return len(workers) == n_workers

    with ThreadPoolExecutor(8) as pool:
        wait_until(put_batch)
    return names


def check_stored(store, names):
    assert store.bucket("web").read_many(names) == [name.encode() for name in names]


def test_workers_use_a_connection_of_the_master(cluster, tmp_path):
    opening = f"blockstore.connect({cluster.location!r}, credentials={str(cluster.credentials)!r})"
    with serving(tmp_path, opening, WORKERS) as (_, port):
        names = put_through_all_workers(port, tmp_path.name)
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        check_stored(store, names)
    assert "Traceback" not in (tmp_path / "log").read_text()


@pytest.mark.parametrize("options", [WORKERS, WORKERS[1:], ("--master",)], ids=" ".join)
def test_embedded_store_is_refused_before_the_fork(tmp_path, options):
    with serving(tmp_path, "blockstore.open('store')", options) as (server, _):
        assert server.wait(LIMIT_SECONDS) != 0
    assert "Start uWSGI with --lazy-apps" in (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("options", "start"),
    [
        ((*WORKERS, "--lazy-apps"), "open_bucket()"),
        (WORKERS, "uwsgi.post_fork_hook = open_bucket"),
        ((*WORKERS, "--py-call-uwsgi-fork-hooks"), "open_bucket()"),
        (("--enable-threads",), "open_bucket()"),
    ],
    ids=["lazy apps", "after the fork", "all hooks", "one process"],
)
def test_embedded_store_works_in_the_workers(tmp_path, options, start):
    with serving(tmp_path, "blockstore.open('store')", options, start) as (_, port):
        names = put_through_all_workers(port, "object", 4 if "--processes" in options else 1)
    with blockstore.open(tmp_path / "store") as store:
        check_stored(store, names)
