"""`blockstore umount` warns if the mount lives on elsewhere."""

from __future__ import annotations

import json
import subprocess
import sys

from tests.support.waiting import LIMIT_SECONDS


def run_umount(*arguments) -> tuple[bool, str]:
    """Return whether the mount is still in use, and the warning."""
    command = [sys.executable, "-m", "blockstore_cli.main", "umount", "--json", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    return json.loads(result.stdout).get("still_in_use", False), result.stderr


def test_other_mount_namespace_is_named(mount, store_path) -> None:
    mounted = mount(store_path, "home")
    command = ["unshare", "--mount", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        container.stdout.readline()
        is_in_use, warning = run_umount(mounted.directory)
        assert is_in_use
        assert f"process {container.pid} " in warning
    mounted.process.communicate(timeout=LIMIT_SECONDS)


def test_bind_mount_is_named_and_the_last_unmount_is_silent(mount, store_path, tmp_path) -> None:
    mounted = mount(store_path, "home")
    subprocess.run(["mount", "--bind", mounted.directory, tmp_path], check=True)
    try:
        is_in_use, warning = run_umount(mounted.directory)
    finally:
        assert run_umount(tmp_path) == (False, "")
    assert is_in_use
    assert str(tmp_path) in warning
    mounted.process.communicate(timeout=LIMIT_SECONDS)


def test_open_file_after_a_lazy_unmount_is_reported(mount, store_path) -> None:
    mounted = mount(store_path, "home")
    with (mounted.directory / "open").open("w"):
        assert run_umount("--lazy", mounted.directory)[0]
    mounted.process.communicate(timeout=LIMIT_SECONDS)
