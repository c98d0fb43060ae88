"""Files that another mount removes, replaces or renames while they are open."""

import errno
import mmap
import os
import signal
import subprocess
import sys

import pytest

from blockstore.gateway.fuse.mounting import unmount
from blockstore.ids import KiB, MiB
from tests.support.mounts.fixtures import NUMBERS
from tests.support.waiting import LIMIT_SECONDS, wait_until

N_RACES = int(os.environ.get("TEST_RACES", "12"))
MAPPING_READER = """
import mmap, sys
with open(sys.argv[1], "rb") as file:
    mapping = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
print(flush=True)
input()
print(set(mapping[:: mmap.PAGESIZE]), len(mapping))
"""


@pytest.fixture
def tree(store):
    return store.create_file_tree(f"held{next(NUMBERS)}")


def is_freed(tree):
    return tree.check()[0] == []


@pytest.mark.parametrize("options", [(), ("-o", "ro")], ids=["writable", "read-only"])
def test_mapping_survives_the_replacement_of_its_file(tree, store_path, mount, options):
    ours, theirs = mount(store_path, tree.name, *options).directory, mount(store_path, tree.name).directory
    (theirs / "cache.arrow").write_bytes(b"\1" * 8 * MiB)
    command = [sys.executable, "-c", MAPPING_READER, ours / "cache.arrow"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        reader.stdout.readline()
        (theirs / "new").write_bytes(b"\2" * MiB)
        (theirs / "new").rename(theirs / "cache.arrow")
        assert (ours / "cache.arrow").read_bytes() == b"\2" * MiB
        assert reader.communicate("\n", LIMIT_SECONDS)[0] == f"{{1}} {8 * MiB}\n"
    wait_until(lambda: is_freed(tree))


def test_reader_gets_every_byte_of_a_file_that_is_removed_meanwhile(tree, store_path, mount):
    ours, theirs = (mount(store_path, tree.name).directory for _ in range(2))
    removals = (
        lambda: (theirs / "f").unlink(),
        lambda: (theirs / "new").rename(theirs / "f"),
        lambda: tree.unlink("/f"),
        lambda: tree.rename("/new", "/f"),
    )
    for number in range(N_RACES):
        content = os.urandom((5 * KiB, 300 * KiB, 3 * MiB)[number % 3])
        tree.write("/new", b"other")
        tree.write("/f", content)
        file = os.open(ours / "f", os.O_RDONLY | os.O_DIRECT * (number % 5 == 0))
        with mmap.mmap(-1, 4 * MiB) as buffer:
            first = os.preadv(file, [memoryview(buffer)[: 4 * KiB]], 0)
            removals[number % 4]()
            rest = os.preadv(file, [memoryview(buffer)[first:]], first)
            is_complete = buffer[: first + rest] == content
        os.close(file)
        assert is_complete, number
    wait_until(lambda: is_freed(tree))


@pytest.mark.parametrize("has_copy", [False, True])
def test_file_that_was_renamed_during_a_pause_fails_every_call(tree, store_path, mount, has_copy):
    paused = mount(store_path, tree.name, stderr=subprocess.PIPE)
    tree.write("/f", b"old")
    file = os.open(paused.directory / "f", os.O_RDWR)
    assert os.pread(file, 9, 0) == b"old"
    paused.process.send_signal(signal.SIGSTOP)
    try:
        for number in range(2_100):
            tree.write(f"/{number}", b"")
        tree.rename("/f", "/renamed")
    finally:
        paused.process.send_signal(signal.SIGCONT)

    def fails(call, *arguments):
        try:
            call(file, *arguments)
        except OSError as error:
            return error.errno == errno.ESTALE
        return False

    wait_until(lambda: fails(os.pread, 9, 0))
    assert fails(os.pwrite, b"x", 0) and fails(os.fstat) and fails(os.fsync)  # noqa: PT018
    os.close(file)
    if has_copy:  # A container or a sandboxed service that starts meanwhile copies all mounts.
        command = ["unshare", "--mount", "sh", "-c", "echo; read line"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as copy:
            copy.stdout.readline()
            unmount(paused.directory, lazily=True)
            paused.process.terminate()
            assert f"process {copy.pid} " in next(
                line for line in paused.process.stderr if "kept alive" in line
            )
    else:
        unmount(paused.directory, lazily=True)
    paused.process.communicate(timeout=LIMIT_SECONDS)
    assert paused.process.returncode == 0
