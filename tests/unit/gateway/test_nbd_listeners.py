"""A TCP listener of the NBD gateway needs TLS, or an explicit choice of plain NBD on loopback."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any, cast

import pytest

from blockstore.errors import InvalidRequest
from blockstore.gateway.nbd.server import NbdListener
from blockstore_cli import main
from blockstore_cli.gateways import nbd
from tests.unit.mentions import mentions


def test_tcp_listener_needs_tls_or_plain() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        with pytest.raises(InvalidRequest):
            NbdListener(listening)
        NbdListener(listening, is_plain=True)
        NbdListener(listening, cast(Any, object()))


def test_plain_listener_must_be_on_loopback() -> None:
    with socket.socket() as unbound, pytest.raises(InvalidRequest):  # Its address is the wildcard.
        NbdListener(unbound, is_plain=True)


@pytest.mark.parametrize(
    "options",
    ["--listen 127.0.0.1:0", "--plain", "--listen 127.0.0.1:0 --plain --tls gateway.pem"],
)
def test_command_refuses_before_it_serves(
    options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(nbd, "run_gateway", lambda *args, **options: pytest.fail("The gateway started."))
    line = ["nbd", "serve", *options.split(), "--state", "state", "--store", "./store"]
    assert main.run(line) == InvalidRequest.exit_code
    assert capsys.readouterr().err == mentions("--plain")
    assert list(tmp_path.iterdir()) == []
