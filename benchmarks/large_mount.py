"""Start-up time and private memory of `mount --at` for a snapshot of many files. `FILES` sets the number."""

from __future__ import annotations

import os
import random
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import trio

import blockstore
from benchmarks.markdown import section, spread, table
from benchmarks.prepared_data import prepared, private_mb, report_progress
from blockstore import aio
from blockstore.api.internal import context_of
from blockstore.models.tree import Inode, entry_key
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.context import allocate_number
from blockstore.trees.storage import commit

N_FILES = int(os.environ.get("FILES", "2000000"))
FILES_PER_DIRECTORY = 800
N_READS = 5_000
N_ROUNDS = 3
TIMEOUT_SECONDS = 900


def format_path(number: int) -> tuple[str, str]:
    return f"n{number // FILES_PER_DIRECTORY:08}", f"{number:08}.JPEG"


async def write_store(folder: Path) -> None:
    """Write each directory's files in one commit, and take a snapshot."""
    async with aio.open(folder / "store") as store:
        tree = await store.create_file_tree("train")
        context = context_of(tree)
        for first in range(0, N_FILES, FILES_PER_DIRECTORY):
            if first % 100_000 == 0:
                report_progress(f"{first:,} of {N_FILES:,} files written")
            parent, _ = format_path(first)
            await tree.mkdir(parent, timeout=TIMEOUT_SECONDS)
            directory = (await tree.stat(parent, timeout=TIMEOUT_SECONDS)).st_ino
            change, now = TreeTransaction(), time.time_ns()
            numbers = range(first, min(N_FILES, first + FILES_PER_DIRECTORY))
            for number in numbers:
                ino, data = await allocate_number(context, TIMEOUT_SECONDS), b"%08d" % number
                inode = Inode(ino, stat.S_IFREG | 0o644, 0, 0, len(data), 1, now, now, now, data=ino)
                change.put(entry_key(directory, format_path(number)[1].encode()), inode, data)
            change.touch(directory, now, len(numbers))
            await commit(context.session, change, TIMEOUT_SECONDS)
        await tree.snapshot("v1", timeout=TIMEOUT_SECONDS)


@contextmanager
def mounted(store: Path, directory: Path, indexes: Path) -> Generator[int]:
    """Mount the snapshot, and provide the mount's process ID."""
    command = [sys.executable, "-m", "blockstore_cli.main", "mount", "train", str(directory), "--at=v1"]
    command += [f"--store={store}", f"--index={indexes}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            if not process.stdout.readline():
                raise RuntimeError("The snapshot could not be mounted. See the error above.")
            yield process.pid
        finally:
            process.terminate()
            process.communicate(timeout=TIMEOUT_SECONDS)


def read_file(directory: Path, number: int) -> None:
    if directory.joinpath(*format_path(number)).read_bytes() != b"%08d" % number:
        raise RuntimeError(f"File {number} has the wrong content.")


def run_mount(store: Path, directory: Path, indexes: Path, rng: random.Random) -> tuple[float, float, float]:
    """Return the seconds until the first file and until the index is loaded, and the private MB."""
    start = time.perf_counter()
    with mounted(store, directory, indexes) as pid:
        read_file(directory, rng.randrange(N_FILES))
        first_seconds = time.perf_counter() - start
        while str(indexes) not in Path(f"/proc/{pid}/maps").read_text():
            if time.perf_counter() - start > TIMEOUT_SECONDS:
                raise TimeoutError("The mount did not load its index.")
            time.sleep(0.05)
        index_seconds = time.perf_counter() - start
        report_progress(f"first file after {first_seconds:.2f} s, index after {index_seconds:.2f} s")
        for _ in range(N_READS):
            read_file(directory, rng.randrange(N_FILES))
        return first_seconds, index_seconds, private_mb(pid)


def measure() -> str:
    with (
        prepared(f"mount-{N_FILES}", lambda folder: trio.run(write_store, folder)) as folder,
        blockstore.open(folder / "store") as store,
        tempfile.TemporaryDirectory() as temporary,
    ):
        store.file_tree("train", timeout=TIMEOUT_SECONDS).stat("/", timeout=TIMEOUT_SECONDS)
        directory, indexes = Path(temporary, "mount"), Path(temporary, "indexes").resolve()
        directory.mkdir()
        rng = random.Random(7)
        runs = [run_mount(folder / "store", directory, indexes, rng) for _ in range(1 + N_ROUNDS)]
        index_bytes = sum(path.stat().st_size for path in indexes.iterdir())
    rows = [
        ["Not cached", *(f"{figure:.1f}" for figure in runs[0])],
        ["Cached", *(spread(figures, ".1f") for figures in zip(*runs[1:], strict=True))],
    ]
    return section(
        "Large mounted snapshots",
        f"""`mount --at` serves {N_FILES:,} tiny files from an embedded store that another process serves.
        Times run from starting the command, with a warm page cache. Private memory is measured after
        {N_READS:,} random reads. It excludes the index file, which takes {index_bytes / N_FILES:.0f} bytes
        per file. The store may still be packing the new files.""",
        table(["Index", "First file (s)", "Index loaded (s)", "Private memory (MB)"], rows),
    )


if __name__ == "__main__":
    print(measure())
