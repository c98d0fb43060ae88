"""The gRPC server and the Identity service."""

from __future__ import annotations

import socket
import sys
from pathlib import Path

import grpc
import pytest

from blockstore import errors
from blockstore.gateway.csi import messages
from blockstore.gateway.csi.errors import StatusCode
from blockstore.gateway.csi.identity import identity_routes
from blockstore.gateway.csi.server import serve_grpc
from blockstore.gateway.csi.wire import Message
from blockstore.version import RELEASE
from blockstore_cli import main
from tests.support.csi_client import CsiClient, serving
from tests.support.csi_controller import fails_with


def test_identity_is_reported_in_the_bytes_that_the_specification_defines() -> None:
    with serving(identity_routes()) as client:
        info = client.call_raw("/csi.v1.Identity/GetPluginInfo", b"")
        assert info == b"\x0a\x0eblockstore.csi\x12%c%s" % (len(RELEASE), RELEASE.encode())
        capabilities = client.call_raw("/csi.v1.Identity/GetPluginCapabilities", b"")
        assert capabilities == bytes.fromhex("0a040a020801 0a0412020801")
        assert client.call_raw("/csi.v1.Identity/Probe", b"") == bytes.fromhex("0a020801")
        with fails_with(StatusCode.INVALID_ARGUMENT):
            client.call_raw("/csi.v1.Identity/Probe", b"\x0a")
        assert client.status(messages.NODE_GET_INFO) == StatusCode.UNIMPLEMENTED


def test_errors_become_status_codes() -> None:
    assert all(code == grpc.StatusCode[code.name].value[0] for code in StatusCode)
    cases = [
        (errors.NotFound("tree"), StatusCode.NOT_FOUND),
        (errors.archived("tree", "a"), StatusCode.FAILED_PRECONDITION),
        (errors.read_only_volume("mirror"), StatusCode.FAILED_PRECONDITION),
        (errors.PermissionDenied("no"), StatusCode.PERMISSION_DENIED),
        (errors.NoSpace("disk"), StatusCode.RESOURCE_EXHAUSTED),
        (errors.DeadlineExceeded("late"), StatusCode.UNAVAILABLE),
        (errors.QuorumLost("volume", 1, 2), StatusCode.UNAVAILABLE),
        (errors.Busy("queue"), StatusCode.UNAVAILABLE),
        (errors.InvalidRequest("\udc80" + "😀" * 20_000), StatusCode.INVALID_ARGUMENT),
        (FileNotFoundError(2, "local file"), StatusCode.INTERNAL),
        (KeyError("a bug"), StatusCode.INTERNAL),
    ]
    raised = iter(cases)

    def fail(_: Message) -> messages.ProbeResponse:
        raise next(raised)[0]

    with serving([messages.PROBE.served_by(fail)]) as client:
        assert [client.status(messages.PROBE) for _ in cases] == [code for _, code in cases]


def test_only_a_stale_socket_is_replaced(tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.mktemp("csi") / "csi.sock"
    path.write_text("a file")
    with pytest.raises(errors.AddressInUse), serve_grpc(path, []):
        pass
    path.unlink()
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    with serve_grpc(path, identity_routes()), CsiClient(path) as client:
        with pytest.raises(errors.AddressInUse), serve_grpc(path, []):
            pass
        assert client.status(messages.PROBE) is None


def test_command_names_the_missing_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "grpc", None)
    assert main.run(["csi", "controller", "--socket", str(tmp_path / "csi.sock")]) == 64
    assert "pip install grpcio" in capfd.readouterr().err
