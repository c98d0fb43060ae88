"""A mounter with a wrong credential or store ends no mount, and is not ready until it is corrected."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

import blockstore
from blockstore.errors import InvalidRequest
from blockstore.gateway.fuse.takeover.restarts import HOPELESS_ATTEMPTS
from tests.support.csi_node import PACKAGING
from tests.support.waiting import LIMIT_SECONDS, wait_until


@pytest.mark.parametrize("mistake", ["malformed", "role", "other-store", "no-store"])
def test_a_mount_outlasts_a_misconfigured_mounter(node, store, tree, tmp_path, mistake) -> None:
    node.stage(tree.name)
    pod = node.start_pod(node.publish(tree.name, "pod"))
    pod("os.write(file := os.open('file', os.O_WRONLY | os.O_CREAT), b'before')")
    wait_until(lambda: not node.probe_mounter())
    wrong, correct_command = tmp_path / "wrong", node.mounter.command
    if mistake == "malformed":
        wrong.touch(0o600)
        wrong.write_text("garbage")
    elif mistake == "role":
        store.create_credential("reader", "read", wrong)
    elif mistake == "other-store":
        blockstore.open(wrong).close()
    node.mounter.stop()
    node.mounter.command = [*correct_command, "--store" if "store" in mistake else "--credentials", wrong]
    node.mounter.start()
    pod.begin("os.write(file, b' after'), os.close(file)")
    if mistake == "malformed":
        assert node.mounter.process.wait(LIMIT_SECONDS) == InvalidRequest.exit_code
        assert str(wrong) in node.mounter.log()
        assert node.probe_mounter()
    else:
        wait_until(
            lambda: (
                node.mounter.log().count("server_died") > HOPELESS_ATTEMPTS
                or "mount_abandoned" in node.mounter.log()
            )
        )
        assert tree.name in node.probe_mounter()
        node.mounter.stop()
    node.mounter.command = correct_command
    node.mounter.start()
    pod.finish()
    assert tree.read("file") == b"before after"
    wait_until(lambda: not node.probe_mounter())


def test_a_mounter_without_mounts_is_not_ready_if_the_store_refuses_it(node, store, tmp_path) -> None:
    store.create_credential("revoked", "edit", tmp_path / "revoked.pem")
    store.revoke_credential("revoked")
    node.mounter.stop()
    node.mounter.command = [*node.mounter.command, "--credentials", tmp_path / "revoked.pem"]
    node.mounter.start()
    node.mounter.wait_for_log("store_unusable")
    node.mounter.wait_for_log("peer_connected")
    assert "cannot use the store" in node.probe_mounter()
    node.mounter.stop()


def test_a_mounter_with_a_wrong_address_is_not_ready_and_can_be_replaced(node, tree) -> None:
    target, correct_command = node.stage(tree.name), node.mounter.command
    node.mounter.stop()
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        node.mounter.command = [*correct_command, "--store", f"tcp://127.0.0.1:{unused.getsockname()[1]}"]
        node.mounter.start()
        node.mounter.wait_for_log("peer_connected")
        assert "store" in node.probe_mounter()
        node.mounter.stop()
    node.mounter.command = correct_command
    node.mounter.start()
    (target / "file").write_bytes(b"data")


def test_the_image_names_the_secret_that_is_malformed(tmp_path) -> None:
    secret = tmp_path / "mounter.pem"
    secret.write_text("garbage")
    command = [sys.executable, PACKAGING / "container/entry.py", "client", secret, "--version"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == InvalidRequest.exit_code
    assert str(secret) in result.stderr
