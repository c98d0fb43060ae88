"""Each interface reads a large file while another process deletes or replaces it (invariant 26).

`TEST_RACES` sets the number of races for each interface.
"""

import os
import random
import subprocess
import sys
from collections import Counter

import fsspec
import pytest

from blockstore.ids import MiB
from blockstore_cli import main
from tests.support.mounts.fixtures import NUMBERS

N_RACES = int(os.environ.get("TEST_RACES", "15"))
SIZE = 24 * MiB

WRITER = """
import sys, time, blockstore
with blockstore.open(sys.argv[1]) as store:
    tree = store.file_tree(sys.argv[2])
    for line in sys.stdin:
        change, size, delay = line.split()
        tree.write("/f", b"o" * int(sys.argv[3]))
        new = b"n" * int(size)
        if change == "rename":
            tree.write("/new", new)
        print(flush=True)
        time.sleep(float(delay))
        if change == "write":
            tree.write("/f", new)
        elif change == "rename":
            tree.rename("/new", "/f")
        else:
            tree.unlink("/f")
        print(flush=True)
"""


def read_pieces(file):
    with file:
        return b"".join(iter(lambda: file.read(300_000), b""))


def read_whole(file):
    with file:
        return file.read()


@pytest.mark.parametrize("interface", ["api", "handle", "fsspec", "fs cp", "fs cat", "mount"])
def test_reader_gets_one_version_or_an_error(store, store_path, mount, tmp_path, capfdbinary, interface):
    tree, rng, outcomes = store.create_file_tree(f"races{next(NUMBERS)}"), random.Random(interface), Counter()
    fs, copy = fsspec.filesystem("blockstore", store=store_path), tmp_path / "copy"
    mounted = mount(store_path, tree.name) if interface == "mount" else None

    def run(*words):
        capfdbinary.readouterr()
        if main.run(["--store", store_path, "fs", *words]):
            raise OSError("The command has failed.")
        return capfdbinary.readouterr().out

    def read_copy():
        run("cp", "--replace", f"{tree.name}:/f", str(copy))
        return copy.read_bytes()

    def read_fsspec():
        path = f"{tree.name}/f"
        return rng.choice([lambda: fs.cat_file(path), lambda: read_pieces(fs.open(path))])()

    read = {
        "api": lambda: tree.read("/f"),
        "handle": lambda: rng.choice([read_pieces, read_whole])(tree.open("/f", "rb")),
        "fsspec": read_fsspec,
        "fs cp": read_copy,
        "fs cat": lambda: run("cat", f"{tree.name}:/f"),
        "mount": lambda: rng.choice([read_pieces, read_whole])((mounted.directory / "f").open("rb")),
    }[interface]
    command = [sys.executable, "-c", WRITER, store_path, tree.name, str(SIZE)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
        for number in range(N_RACES):
            change, size = ("write", "rename", "unlink")[number % 3], rng.choice([SIZE, 2 * MiB, 100])
            print(change, size, rng.random() * 0.03, file=writer.stdin, flush=True)
            assert writer.stdout.readline()
            try:
                data = read()
            except OSError:
                outcomes["error"] += 1
            else:
                outcomes["version"] += 1
                is_version = data in (b"o" * SIZE, b"n" * size)
                assert is_version, (change, size, len(data), bytes(sorted(set(data[::4096]))))
            assert writer.stdout.readline()
    tree.write("/f", b"o" * SIZE)
    is_intact = read() == b"o" * SIZE
    assert is_intact, outcomes
    assert mounted is None or mounted.end() == 0
