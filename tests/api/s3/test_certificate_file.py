"""A running server picks up a renewed certificate, and survives a bad one."""

from __future__ import annotations

import copy
import socket
import ssl
from functools import partial

import pytest
import trio

from blockstore.gateway.certificate import CertificateFile
from blockstore.runtime.http.server import serve_http
from tests.support.s3.certificate import write_certificate


async def test_only_a_complete_file_replaces_the_certificate(tmp_path, caplog):
    path, trusted = write_certificate(tmp_path)
    old, old_file, certificate = trusted.read_text(), path.read_text(), CertificateFile(path)
    write_certificate(tmp_path)
    new, new_file = trusted.read_text(), path.read_text()
    listening = socket.create_server(("127.0.0.1", 0))
    fetch_served = partial(trio.to_thread.run_sync, ssl.get_server_certificate, listening.getsockname())
    bad_files = ["", new, new_file[:-60], new + old_file.removeprefix(old)]
    async with serve_http(listening, None, certificate.read_context):
        for content in bad_files:
            path.write_text(content)
            assert [await fetch_served(), await fetch_served()] == [old, old]
        path.unlink()
        assert await fetch_served() == old
        path.write_text(new_file)
        assert await fetch_served() == new
    assert caplog.text.count("certificate_not_reloaded") == len(bad_files) + 1
    assert caplog.text.count("does not match") == 1


@pytest.mark.parametrize("lacks_memfd", [False, True])
async def test_restarted_worker_serves_the_last_valid_certificate(tmp_path, monkeypatch, lacks_memfd):
    if lacks_memfd:
        monkeypatch.delattr("os.memfd_create", raising=False)  # as in conda-forge's Python
    path, trusted = write_certificate(tmp_path)
    parent = CertificateFile(path)
    write_certificate(tmp_path)
    copy.copy(parent).read_context()  # Like a forked worker, a copy shares only file descriptors.
    path.write_text("")
    listening = socket.create_server(("127.0.0.1", 0))
    async with serve_http(listening, None, copy.copy(parent).read_context):
        served = await trio.to_thread.run_sync(ssl.get_server_certificate, listening.getsockname())
    assert served == trusted.read_text()
