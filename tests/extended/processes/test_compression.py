"""An embedded store on a real btrfs with compression."""

import os
import shutil
import subprocess
from contextlib import suppress
from random import Random

import pytest

import blockstore
from blockstore.ids import MiB
from blockstore.runtime.machine.file_systems import is_compressing
from tests.support.mounts.fixtures import namespace

__all__ = ["namespace"]

TEXT = b"".join(b"line %d of a log\n" % number for number in range(230_000))


@pytest.fixture
def btrfs(namespace, tmp_path):
    if shutil.which("mkfs.btrfs") is None or not os.path.exists("/dev/loop-control"):
        pytest.skip("needs btrfs-progs and loop devices")
    image, directory = tmp_path / "image", tmp_path / "mounted"
    directory.mkdir()
    image.touch()
    os.truncate(image, 768 * MiB)
    subprocess.run(["mkfs.btrfs", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop,compress=zstd", image, directory], check=True)
    yield directory
    subprocess.run(["umount", directory], check=True)
    image.unlink()


def read_free_bytes(directory):
    subprocess.run(["sync", "-f", directory], check=True)
    return shutil.disk_usage(directory).free


def test_subvolumes_count_and_other_file_systems_do_not(btrfs, tmp_path):
    subprocess.run(["btrfs", "-q", "subvolume", "create", btrfs / "sub"], check=True)
    assert [is_compressing(path) for path in (btrfs, btrfs / "sub", tmp_path)] == [True, True, False]
    subprocess.run(["chattr", "+C", btrfs / "sub"], check=True)
    assert not is_compressing(btrfs / "sub")


def test_text_is_compressed_and_a_full_disk_still_deletes(btrfs):
    with blockstore.open(btrfs / "store") as store:
        bucket = store.create_bucket("logs")
        bucket.put("first", b"1")
        before = read_free_bytes(btrfs)
        for number in range(24):
            bucket.put(str(number), TEXT)
        assert before - read_free_bytes(btrfs) < 24 * len(TEXT) // 2
        noise = Random(0).randbytes(MiB)
        with suppress(OSError), open(btrfs / "filler", "wb", buffering=0) as filler:
            while filler.write(noise):
                pass
        assert read_free_bytes(btrfs) < MiB
        with pytest.raises(blockstore.NoSpace):
            bucket.put("large", noise * 32)
        for number in range(12):
            bucket.delete(str(number))
    with blockstore.open(btrfs / "store") as store:
        bucket = store.bucket("logs")
        assert {info.name for info in bucket.list()} == {"first", *map(str, range(12, 24))}
        assert all(bucket.get(str(number)) == TEXT for number in range(12, 24))
