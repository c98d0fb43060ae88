"""File content on a mount, checked against an in-memory model."""

from __future__ import annotations

import ctypes
import mmap
import os
import random
import tempfile
from pathlib import Path

import pytest

import blockstore
from blockstore.codec.messages import ListKeys, VolumeInfo
from blockstore.models.tree import is_block, span_of, span_prefix
from tests.support.mounts.fixtures import MountProcess
from tests.support.seeds import seeds
from tests.support.system_calls import copy_file_range
from tests.support.waiting import LIMIT_SECONDS

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 1, 2, 16
BYTES_MAX = 5 << 20
N_STEPS = 120


@pytest.mark.parametrize("has_name", [True, False])
@pytest.mark.parametrize("seed", seeds(4))
def test_random_file_operations_match_model(here: Path, seed: int, has_name: bool) -> None:
    rng, model, path = random.Random(seed), bytearray(), here / "f"
    libc = ctypes.CDLL(None, use_errno=True)
    file = os.open(path, os.O_RDWR | os.O_CREAT)
    history = []
    if not has_name:
        path.unlink()

    def some_range() -> tuple[int, int]:
        start = rng.choice([rng.randrange(BYTES_MAX), rng.randrange(1 << 20), len(model), (1 << 20) - 5])
        return start, rng.choice([1, 4096, 100_000, rng.randrange(1, 1_500_000)])

    def put(start: int, data: bytes) -> None:
        if start > len(model):
            model.extend(bytes(start - len(model)))
        model[start : start + len(data)] = data

    for _ in range(N_STEPS):
        start, length = some_range()
        operation = rng.choice(
            [
                "write",
                "write",
                "write",
                "read",
                "read in order",
                "truncate",
                "append",
                "map",
                "punch",
                "zero",
                "allocate",
                "sync",
                "open",
            ]
        )
        history.append((operation, start, length))
        if operation == "write":
            data = rng.randbytes(length)
            assert os.pwrite(file, data, start) == length
            put(start, data)
        elif operation == "read":
            is_right = os.pread(file, length, start) == model[start : start + length]
            assert is_right, (seed, history)
        elif operation == "truncate":
            os.truncate(path if has_name and rng.random() < 0.5 else file, start)
            put(start, b"")
            del model[start:]
        elif operation == "append":
            log = os.open(f"/proc/self/fd/{file}", os.O_WRONLY | os.O_APPEND)
            for _ in range(3):
                data = rng.randbytes(length % 10_000)
                assert os.write(log, data) == len(data)
                put(len(model), data)
            os.close(log)
        elif operation == "map" and model:
            with mmap.mmap(file, 0) as mapped:
                # Keep this out of the assert: pytest takes hours to diff megabytes.
                is_right = mapped[:] == model
                assert is_right, (seed, history)
                at = rng.randrange(len(model))
                data = rng.randbytes(min(length, len(model) - at))
                mapped[at : at + len(data)] = data
                put(at, data)
        elif operation in ("punch", "zero", "allocate"):
            mode = {"punch": KEEP_SIZE | PUNCH_HOLE, "zero": ZERO_RANGE, "allocate": 0}[operation]
            assert libc.fallocate(file, mode, ctypes.c_long(start), ctypes.c_long(length)) == 0
            end = min(start + length, len(model)) if operation == "punch" else start + length
            if operation == "allocate":
                put(max(len(model), end), b"")
            elif start < end:
                put(start, bytes(end - start))
        elif operation == "sync":
            os.fsync(file)
        elif operation == "read in order":
            if rng.random() < 0.5:
                os.fsync(file)
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            parts = [os.pread(file, 200_000, at) for at in range(0, len(model), 200_000)]
            is_right = b"".join(parts) == model
            assert is_right, (seed, history)
        elif operation == "open" and has_name:
            os.close(file)
            file = os.open(path, os.O_RDWR)
        assert os.fstat(file).st_size == len(model), (seed, history)
    is_right = os.pread(file, BYTES_MAX * 2, 0) == model
    assert is_right, (seed, history)
    os.close(file)
    is_right = not has_name or path.read_bytes() == model
    assert is_right, (seed, history)


def test_appends_are_batched_until_fsync(store: blockstore.Store, here: Path) -> None:
    (here / "log").write_bytes(b"0" * 900_000)
    tree, path = store.file_tree("home"), f"/{here.name}/log"

    def n_changes() -> int:
        return int(tree.etag(path).split("-")[1], 16)

    with (here / "log").open("ab", buffering=0) as log:
        before = n_changes()
        for number in range(200):
            log.write(b"line %03d\n" % number)
        os.fsync(log.fileno())
        assert n_changes() - before < 20, "the mount also flushes once per second"
    assert tree.read(path)[900_000:] == b"".join(b"line %03d\n" % number for number in range(200))


def test_punching_large_hole_writes_no_zeros(store: blockstore.Store, here: Path) -> None:
    content = os.urandom(6 << 20)
    (here / "f").write_bytes(content)
    with (here / "f").open("r+b") as file:
        start, length = (1 << 20) + 5_000, 4 << 20
        libc = ctypes.CDLL(None, use_errno=True)
        mode = KEEP_SIZE | PUNCH_HOLE
        assert libc.fallocate(file.fileno(), mode, ctypes.c_long(start), ctypes.c_long(length)) == 0
    is_right = (here / "f").read_bytes() == content[:start] + bytes(length) + content[start + length :]
    assert is_right
    tree = store.file_tree("home")
    number = tree.stat(f"/{here.name}/f").st_ino
    page = tree._run(
        lambda async_tree: async_tree._session.fetch_page(ListKeys(prefix=span_prefix(number)), LIMIT_SECONDS)
    )
    spans = {span_of(entry.key) for entry in page.entries if not is_block(entry.key)}
    assert spans == {1, 5}, "fully punched spans must be removed"
    sizes = [entry.size for entry in page.entries if entry.size]
    assert sizes == [4096, 4096, 1 << 20, 4096], "no zeros are written, and the first span loses its base"


@pytest.mark.parametrize("size", [0, 1_000, 200_000, (1 << 20) - 50, 1 << 20, 3_000_000])
def test_appended_bytes_are_visible_immediately(here: Path, size: int) -> None:
    for number in range(10):
        (here / "log").write_bytes(b"1" * size)
        if number % 2:
            assert (here / "log").stat().st_size == size
        with (here / "log").open("ab", buffering=0) as log:
            for added in (100, 200):
                log.write(b"2" * 100)
                assert os.fstat(log.fileno()).st_size == size + added
        assert (here / "log").stat().st_size == size + 200
        assert (here / "log").read_bytes()[-201:] == b"1" * bool(size) + b"2" * 200


def test_copy_file_range_shares_stored_data(store: blockstore.Store, here: Path) -> None:
    content = random.Random(1).randbytes((9 << 20) + 12_345)
    (here / "source").write_bytes(content)
    tree = store.file_tree("home")
    before = tree._run(lambda async_tree: async_tree._session.request(VolumeInfo(), LIMIT_SECONDS)).facts[
        "stored_bytes"
    ]
    with (here / "source").open("rb") as source, (here / "copy").open("wb") as copy:
        copied = 0
        while n_bytes := copy_file_range(source.fileno(), copy.fileno(), len(content)):
            copied += n_bytes
    assert copied == len(content)
    is_right = (here / "copy").read_bytes() == content
    assert is_right
    after = tree._run(lambda async_tree: async_tree._session.request(VolumeInfo(), LIMIT_SECONDS)).facts[
        "stored_bytes"
    ]
    assert after - before < 1 << 20
    with (here / "copy").open("r+b") as copy:
        copy.seek(5 << 20)
        copy.write(b"changed")
    is_right = (here / "source").read_bytes() == content
    assert is_right, "writing to the copy must not change the source"
    with (here / "source").open("rb") as source, (here / "part").open("wb") as copy:
        # Too small to share, so the bytes are copied.
        copy_file_range(source.fileno(), copy.fileno(), 3_000, 1_234)
    assert (here / "part").read_bytes() == content[1_234:4_234]


def test_seek_data_and_seek_hole(here: Path) -> None:
    with (here / "sparse").open("w+b") as file:
        file.seek(20 << 20)
        file.write(b"1")
        file.seek(40 << 20)
        file.write(b"2")
        file.truncate(60 << 20)
        file.flush()
        number = file.fileno()
        assert os.lseek(number, 0, os.SEEK_DATA) == 20 << 20
        assert os.lseek(number, 20 << 20, os.SEEK_HOLE) == 21 << 20
        assert os.lseek(number, 21 << 20, os.SEEK_DATA) == 40 << 20
        with pytest.raises(OSError, match="No such device"):
            os.lseek(number, 41 << 20, os.SEEK_DATA)
        assert os.lseek(number, 50 << 20, os.SEEK_HOLE) == 50 << 20


def test_all_handles_of_new_file_share_content(here: Path) -> None:
    with (here / "f").open("w") as first:
        first.write("a long text")
        first.flush()
        assert (here / "f").read_text() == "a long text"
        with (here / "f").open("w") as second:
            second.write("short")
        assert (here / "f").read_text() == "short"
        assert os.listdir(here) == ["f"]
        (here / "f").rename(here / "g")
        first.write(" and more")
    assert (here / "g").read_bytes() == b"short\0\0\0\0\0\0 and more"
    with (here / "h").open("w") as first:
        first.write("1")
        first.flush()
        os.chmod(here / "h", 0o600)
        (here / "h").unlink()
        assert os.fstat(first.fileno()).st_nlink == 0
    assert os.listdir(here) == ["g"]


def test_unlinked_file_is_usable_until_closed(here: Path) -> None:
    with tempfile.TemporaryFile(dir=here, buffering=0) as file:
        content = random.Random(1).randbytes(3 << 20)
        file.write(content)
        os.fsync(file.fileno())
        for at, data in ((5, b"a"), (2 << 20, b"b" * 99), (4 << 20, b"c")):
            os.pwrite(file.fileno(), data, at)
            content = content[:at].ljust(at, b"\0") + data + content[at + len(data) :]
            os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), 5 << 20, 0) == content
        file.truncate(2_500_000)
        os.fchmod(file.fileno(), 0o600)
        status = os.fstat(file.fileno())
        assert (status.st_nlink, status.st_size, status.st_mode & 0o777) == (0, 2_500_000, 0o600)
        assert os.pread(file.fileno(), 5 << 20, 1) == content[1:2_500_000]
    assert os.listdir(here) == []


def test_open_handles_follow_files_across_rename_exchange(here: Path) -> None:
    (here / "a").write_bytes(b"a")
    (here / "b").write_bytes(b"b")
    with (here / "a").open("r+b", 0) as first, (here / "b").open("r+b", 0) as second:
        libc = ctypes.CDLL(None, use_errno=True)
        names = os.fsencode(here / "a"), os.fsencode(here / "b")
        assert libc.renameat2(-100, names[0], -100, names[1], 2) == 0  # AT_FDCWD, RENAME_EXCHANGE
        first.write(b"A")
        second.write(b"B")
        os.fsync(first.fileno())
        os.fsync(second.fileno())
    assert ((here / "a").read_bytes(), (here / "b").read_bytes()) == (b"B", b"A")


def test_own_exchange_needs_no_search_for_open_files(
    store: blockstore.Store, store_path: str, tmp_path: Path
) -> None:
    name = store.create_file_tree("exchanging").name
    mounted = MountProcess(store_path, name, tmp_path, program="tests.integration.mounts.unfollowed_renames")
    try:
        test_open_handles_follow_files_across_rename_exchange(tmp_path)
    finally:
        mounted.end()
