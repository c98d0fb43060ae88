"""`mount --kernel-read-ahead`."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from blockstore.errors import InvalidRequest
from blockstore.gateway.fuse import mounting
from blockstore.gateway.fuse.mount_options import FORCED_FLAGS
from blockstore.ids import MiB
from blockstore_cli.main import run
from blockstore_cli.mount_helper import translate_arguments


@pytest.mark.skipif(not os.access("/sys/class/bdi", os.W_OK), reason="needs a writable /sys")
@pytest.mark.parametrize("is_exported", [False, True])
def test_kernel_uses_the_size(store, store_path: str, mount, tmp_path: Path, is_exported: bool) -> None:
    store.file_tree("home").write("f", data := random.Random(1).randbytes(3 * MiB))
    mounted = mount(store_path, "home", "--kernel-read-ahead=4M", *[f"--export={tmp_path}"] * is_exported)
    assert (mounted.directory / "f").read_bytes() == data
    device = mounting.read_tree_device(mounted.directory)
    assert Path(f"/sys/class/bdi/{device}/read_ahead_kb").read_text() == "4096\n"


def test_refused_size_leaves_no_mount(
    namespace: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(device: str, n_bytes: int) -> None:
        raise PermissionError

    monkeypatch.setattr(mounting, "_write_read_ahead", refuse)
    with pytest.raises(InvalidRequest):
        mounting.OwnMount(tmp_path, MiB).mount("t", FORCED_FLAGS, allow_other=False)
    assert not mounting.is_tree_mounted(tmp_path)


@pytest.mark.parametrize("size", ["0", "17M"])
def test_size_from_fstab_is_checked(tmp_path: Path, capsys: pytest.CaptureFixture[str], size: str) -> None:
    assert run(translate_arguments(["t", str(tmp_path), "-o", f"store={tmp_path},kernel_read_ahead={size}"]))
    assert "4K and 16M" in capsys.readouterr().err
