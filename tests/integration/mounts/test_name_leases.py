"""The parts of invariant 23 and of the failure log that need a real mount."""

from __future__ import annotations

import ctypes
import errno
import os
import signal
import struct
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from blockstore.ids import MiB
from blockstore.runtime.disk.directory_lock import is_mount_announced
from tests.support.mounts.fixtures import NUMBERS
from tests.support.waiting import wait_until


@pytest.mark.parametrize("is_exported", [False, True])
def test_mount_is_announced_and_can_do_without_the_name_cache(
    store, store_path, mount, tmp_path, is_exported
) -> None:
    tree = store.create_file_tree(f"names{next(NUMBERS)}")
    tree.mkdir("a")
    volume = next(view.volume for view in store.status().volumes if view.name == tree.name)
    control = Path(store_path) / "control"
    assert not is_mount_announced(control, volume)
    mounted = mount(store_path, tree.name, "--no-name-cache", *["--export", str(tmp_path)] * is_exported)
    assert is_mount_announced(control, volume)
    for _ in range(100):
        (mounted.directory / "a").stat()
    assert not is_in_name_cache(mounted.directory / "a")
    assert mounted.end() == 0
    assert not is_mount_announced(control, volume)


def test_kernel_caches_names_by_default(here) -> None:
    wait_until(lambda: here.exists() and is_in_name_cache(here))


def is_in_name_cache(path) -> bool:
    """Open the path with `openat2` and `RESOLVE_CACHED`, which fails if it would need a request."""
    how = struct.pack("QQQ", os.O_PATH, 0, 0x20)
    file = ctypes.CDLL(None).syscall(437, -100, os.fsencode(path), how, ctypes.c_size_t(len(how)))
    if file >= 0:
        os.close(file)
    return file >= 0


def test_cause_of_a_short_write_is_logged(store, store_path, mount) -> None:
    tree = store.create_file_tree(f"short{next(NUMBERS)}")
    mounted = mount(store_path, tree.name, stderr=subprocess.PIPE)

    def write_to_a_removed_file() -> int:
        file = os.open(mounted.directory / "weights", os.O_CREAT | os.O_WRONLY)
        os.write(file, b"x")
        os.fsync(file)
        tree.unlink("weights")
        try:
            n_bytes = os.pwrite(file, bytes(24 * MiB), 0)
        except OSError as error:  # A mount that already knows of the removal can refuse the first part too.
            if error.errno != errno.ESTALE:
                raise
            with suppress(OSError):
                os.close(file)
            return 0
        with pytest.raises(OSError, match="Stale"):
            os.close(file)
        return n_bytes

    n_bytes = write_to_a_removed_file() or write_to_a_removed_file() or write_to_a_removed_file()
    mounted.process.send_signal(signal.SIGTERM)
    log = mounted.process.communicate(timeout=60)[1]
    assert 0 < n_bytes < 24 * MiB
    assert f"request_failed op=WRITE path='/weights' offset={n_bytes} " in log
