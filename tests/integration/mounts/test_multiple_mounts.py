"""Several mounts of one file tree, and mounts that are killed or unmounted."""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import blockstore
from blockstore.gateway.fuse.mounting import is_tree_mounted, unmount
from blockstore.models.tree import Inode, entry_key, orphan_key
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import commit
from tests.support.mounts.fixtures import MountProcess
from tests.support.waiting import LIMIT_SECONDS, wait_until


@pytest.fixture(scope="module")
def two(
    store: blockstore.Store, home_mount: MountProcess, store_path: str, mount: Callable[..., MountProcess]
) -> tuple[Path, Path]:
    """The same directory through two mounts."""
    mount_b = mount(store_path, "home")
    (home_mount.directory / "both").mkdir()
    return home_mount.directory / "both", mount_b.directory / "both"


def test_close_to_open_consistency(two: tuple[Path, Path]) -> None:
    mount_a, mount_b = two
    for number in range(200):
        text = f"{number} " * (number % 50 + 1)
        if number % 3 == 0:
            (mount_a / "new").write_text(text)
            (mount_a / "new").rename(mount_a / "f")
        elif number % 3 == 1:
            (mount_a / "f").write_text(text)
        else:
            with (mount_a / "f").open("r+") as file:
                file.truncate(0)
                file.write(text)
        assert (mount_b / "f").read_text() == text, number
        assert (mount_b / "f").stat().st_size == len(text)
        mount_a, mount_b = mount_b, mount_a


def test_open_and_lock_revalidate_cached_attributes(two: tuple[Path, Path]) -> None:
    """The kernel may cache attributes for a few milliseconds, but not across an open or a lock."""
    mount_a, mount_b = two
    (mount_a / "seen").write_text("")
    for number in range(150):
        text = f"{number} " * (number + 1)
        (mount_b / "seen").stat()
        (mount_a / "seen").write_text(text)
        assert (mount_b / "seen").read_text() == text, number
        with (mount_b / "seen").open("rb") as file:
            with (mount_a / "seen").open("a") as writer:
                fcntl.flock(writer, fcntl.LOCK_EX)
                writer.write("more")
                writer.flush()
                fcntl.flock(writer, fcntl.LOCK_UN)
            fcntl.flock(file, fcntl.LOCK_SH)
            assert os.fstat(file.fileno()).st_size == len(text) + 4, number
            assert file.read() == text.encode() + b"more", number
        mount_a, mount_b = mount_b, mount_a


def test_open_file_sees_writes_from_other_mount(two: tuple[Path, Path]) -> None:
    mount_a, mount_b = two
    (mount_a / "grows").write_bytes(b"1\n")
    with (mount_b / "grows").open("rb", buffering=0) as file, (mount_a / "grows").open("r+b", 0) as writer:
        assert file.read() == b"1\n"
        with (mount_a / "grows").open("ab") as log:
            log.write(b"2\n")
        wait_until(lambda: os.fstat(file.fileno()).st_size == 4)
        assert (mount_b / "grows").stat().st_size == 4
        assert file.read() == b"2\n"
        writer.write(b"3")  # The file size does not change.
        os.fsync(writer.fileno())
        wait_until(lambda: os.pread(file.fileno(), 4, 0) == b"3\n2\n")


def test_concurrent_appends_lose_no_record(two: tuple[Path, Path]) -> None:
    def append(directory: Path, mark: str) -> None:
        with (directory / "log").open("a", buffering=1) as file:
            for number in range(100):
                file.write(f"{mark}{number}\n")

    run_on_both_mounts(append, two)
    records = (two[0] / "log").read_text().splitlines()
    assert sorted(records) == sorted(f"{mark}{number}" for mark in "ab" for number in range(100))
    for mark in "ab":
        assert [record for record in records if record[0] == mark] == [
            f"{mark}{number}" for number in range(100)
        ]


def test_concurrent_appends_do_not_interleave_within_record(two: tuple[Path, Path]) -> None:
    def append(directory: Path, mark: str) -> None:
        with (directory / "kept").open("ab", buffering=0) as file:
            for number in range(150):
                file.write(f"{mark}{number} ".encode() * 300 + b"\n")
                if number % 20 == 19:
                    os.fsync(file.fileno())

    run_on_both_mounts(append, two)
    expected = [f"{mark}{number} " * 300 for mark in "ab" for number in range(150)]
    records = (two[0] / "kept").read_text().splitlines()
    assert sorted(records) == sorted(expected)
    assert (two[1] / "kept").read_text().splitlines() == records


def test_concurrent_writes_to_halves_of_block_both_survive(two: tuple[Path, Path]) -> None:
    (two[0] / "halves").write_bytes(bytes(2 << 20))

    def write(directory: Path, mark: str) -> None:
        with (directory / "halves").open("r+b", buffering=0) as file:
            for block in range(0, 512, 12):
                file.seek(block * 4096 + 2048 * (mark == "b"))
                file.write(mark.encode() * 2048)
                os.fsync(file.fileno())

    run_on_both_mounts(write, two)
    content = (two[0] / "halves").read_bytes()
    for block in range(512):
        expected = b"a" * 2048 + b"b" * 2048 if block % 12 == 0 else bytes(4096)
        assert content[block * 4096 : (block + 1) * 4096] == expected, block


def run_on_both_mounts(work: Callable[[Path, str], None], two: tuple[Path, Path]) -> None:
    """Run `work` concurrently on both mounts, which are labeled "a" and "b"."""
    with ThreadPoolExecutor() as pool:
        for future in [pool.submit(work, *args) for args in zip(two, "ab", strict=True)]:
            future.result()


def test_disjoint_writes_from_two_mounts_both_survive(two: tuple[Path, Path]) -> None:
    mount_a, mount_b = two
    (mount_a / "large").write_bytes(bytes(3 << 20))
    with (mount_a / "large").open("r+b") as first, (mount_b / "large").open("r+b") as second:
        for at in range(0, 3 << 20, 200_000):
            first.seek(at)
            first.write(b"1" * 50)
            second.seek(at + 100)
            second.write(b"2" * 50)
    content = (mount_a / "large").read_bytes()
    for at in range(0, 3 << 20, 200_000):
        assert content[at : at + 150] == b"1" * 50 + bytes(50) + b"2" * 50
    assert content == (mount_b / "large").read_bytes()


def test_open_invalidates_readahead(two: tuple[Path, Path]) -> None:
    (mount_a, mount_b), model = two, bytearray(12 << 20)
    (mount_a / "long").write_bytes(model)
    with (mount_b / "long").open("rb", buffering=0) as reader:
        for number in range(3, 12):
            while (at := reader.tell()) < (number - 1) << 20:
                is_right = reader.read(100_000) == model[at : at + 100_000]
                assert is_right, (number, at)
            with (mount_a / "long").open("r+b") as writer:
                writer.seek(number << 20)
                writer.write(b"%02d" % number)
            model[number << 20 : (number << 20) + 2] = b"%02d" % number
            (mount_b / "long").open("rb").close()
            assert os.pread(reader.fileno(), 4, number << 20) == b"%02d\0\0" % number
    is_right = (mount_b / "long").read_bytes() == model
    assert is_right


def test_renames_on_other_mount_become_visible(two: tuple[Path, Path]) -> None:
    mount_a, mount_b = two
    (mount_a / "a" / "b").mkdir(parents=True)
    (mount_a / "a" / "b" / "f").write_text("1")
    assert (mount_b / "a" / "b" / "f").read_text() == "1"
    with (mount_b / "a" / "b" / "f").open("a") as file:
        (mount_a / "a" / "b" / "f").rename(mount_a / "a" / "g")
        wait_until(lambda: not (mount_b / "a" / "b" / "f").exists())
        file.write("2")
    assert (mount_a / "a" / "g").read_text() == "12", "an open handle follows the renamed file"
    (mount_a / "a").rename(mount_a / "z")
    wait_until(lambda: not (mount_b / "a").exists())
    assert sorted(os.listdir(mount_b / "z")) == ["b", "g"]
    (mount_b / "z" / "b").rmdir()
    with pytest.raises(FileNotFoundError):
        (mount_a / "z" / "b" / "new").write_text("")


def test_directory_with_a_new_open_file_is_not_empty(two: tuple[Path, Path]) -> None:
    mount_a, mount_b = two
    (mount_b / "gone").mkdir()
    file = os.open(mount_a / "gone" / "f", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    with pytest.raises(OSError, match="not empty"):
        (mount_b / "gone").rmdir()
    (mount_a / "empty").mkdir()
    (mount_a / "full").mkdir()
    with (mount_a / "full" / "f").open("x"):
        with pytest.raises(OSError, match="not empty"):
            (mount_a / "full").rmdir()
        (mount_a / "empty").rename(mount_a / "moved")
        with pytest.raises(OSError, match="not empty"):
            (mount_a / "moved").rename(mount_a / "full")
        (mount_a / "moved").rmdir()
    os.write(file, b"1")
    os.close(file)
    assert (mount_b / "gone" / "f").read_bytes() == b"1"
    assert os.listdir(mount_a / "full") == ["f"]


@pytest.mark.usefixtures("long_leases")
def test_directory_lease_is_released_for_other_creators(
    store: blockstore.Store, two: tuple[Path, Path], store_path: str, mount: Callable[..., MountProcess]
) -> None:
    """A mount that creates many files in a directory leases it until another client needs it."""
    holder = mount(store_path, "home")
    tree, mount_a, mount_b = store.file_tree("home"), holder.directory / "both", two[1]
    (mount_a / "mine").mkdir()
    files = [(mount_a / "mine" / f"{number}").open("x") for number in range(5)]
    for number in range(5):
        with pytest.raises(FileExistsError):
            (mount_b / "mine" / f"{number}").open("x")
    (mount_b / "mine" / "5").write_text("5")
    tree.write("/both/mine/6", b"6", exclusive=True)
    for number, file in enumerate(files):
        with file:
            file.write(f"{number}")
    with pytest.raises(FileExistsError):
        (mount_a / "mine" / "6").open("x")
    for directory in (mount_a, mount_b):
        assert {path.name: path.read_text() for path in (directory / "mine").iterdir()} == {
            f"{number}": f"{number}" for number in range(7)
        }
    assert holder.end() == 0


def test_name_taken_by_older_client_fails_on_close(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    """An older client ignores directory leases. Its file wins, and only the conflicting close fails."""
    tree = store.create_file_tree("older")
    here = mount(store_path, "older").directory / "kept"
    here.mkdir()
    file = os.open(here / "x", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    os.write(file, b"mine")
    change = TreeTransaction()
    change.put(entry_key(here.stat().st_ino, b"x"), Inode(77, 0o100644, size=6, data=77), b"theirs")
    tree._run(lambda async_tree: commit(async_tree._session, change, LIMIT_SECONDS))
    with pytest.raises(FileExistsError):
        os.close(file)
    assert os.listdir(here) == ["x"]
    assert (here / "x").read_bytes() == b"theirs"


@pytest.mark.usefixtures("long_leases")
def test_clone_does_not_inherit_directory_leases(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    tree = store.create_file_tree("cloned")
    (mount(store_path, "cloned").directory / "kept").mkdir()
    tree.snapshot("now")
    clone = tree.clone("now", "clone")
    clone.write("/kept/x", b"1")
    assert clone.read("/kept/x") == b"1"


def test_killed_mount_keeps_closed_and_synced_data(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    tree = store.create_file_tree("killed")
    mounted = mount(store_path, "killed")
    (mounted.directory / "closed").write_text("1")
    file = os.open(mounted.directory / "synced", os.O_WRONLY | os.O_CREAT)
    os.write(file, b"2")
    os.fsync(file)
    os.write(file, b"3")
    mounted.end(signal.SIGKILL)
    with pytest.raises(OSError, match="onnect"):
        (mounted.directory / "closed").read_text()
    with pytest.raises(OSError, match="onnect"):
        os.close(file)
    # Unsynced data may have been stored too (docs/guides/mounts.md, "Guarantees").
    assert tree.read("/synced") in (b"2", b"23")
    assert tree.read("/closed") == b"1"
    # Mounting over the dead mount needs no cleanup.
    remounted = MountProcess(store_path, "killed", mounted.directory)
    assert (mounted.directory / "closed").read_text() == "1"
    remounted.end(signal.SIGKILL)
    command = [sys.executable, "-m", "blockstore_cli.main", "umount", mounted.directory]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, str(mounted.directory) in result.stdout) == (0, True), result.stderr
    assert os.listdir(mounted.directory) == []
    assert tree.check() == ([], 0)


def test_busy_mount_flushes_on_sigint_and_exits_when_idle(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    tree = store.create_file_tree("busy")
    mounted = mount(store_path, "busy", stderr=subprocess.PIPE)
    with (mounted.directory / "f").open("w") as file:
        file.write("1")
        file.flush()
        mounted.process.send_signal(signal.SIGINT)
        # The file must stay open until the unmount has failed, which happens after the flush.
        assert any("still in use" in line for line in mounted.process.stderr)
        assert tree.read("/f") == b"1"
        file.write("2")
    assert mounted.end(signal.SIGINT) == 0
    assert tree.read("/f") == b"12"
    assert os.listdir(mounted.directory) == []


def test_alone_option_excludes_other_mounts(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    store.create_file_tree("mine")
    mounted = mount(store_path, "mine", "--alone")
    (mounted.directory / "d").mkdir()
    (mounted.directory / "d" / "f").write_text("1")
    (mounted.directory / "d").rename(mounted.directory / "e")
    store.file_tree("mine").write("/e/f", b"2")  # This breaks the promise made by --alone.
    wait_until(lambda: (mounted.directory / "e" / "f").read_text() == "2")
    (mounted.directory / "e" / "f").write_text("1")
    assert [(mounted.directory / "e" / "f").read_text(), *os.listdir(mounted.directory)] == ["1", "e"]
    command = [
        sys.executable,
        "-m",
        "blockstore_cli.main",
        "mount",
        "mine",
        mounted.directory / "e",
        "--store",
        store_path,
    ]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (result.returncode, "'mine'" in result.stderr, "--alone" in result.stderr) == (75, True, True)
    assert mounted.end(signal.SIGHUP) == 0
    remounted = mount(store_path, "mine")  # The lock was released, so this does not wait.
    assert (remounted.directory / "e" / "f").read_text() == "1"


@pytest.mark.usefixtures("long_leases")
def test_clone_does_not_wait_for_the_mounts_of_its_source(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess]
) -> None:
    source = store.create_file_tree("original")
    mounted = mount(store_path, "original", "--alone")
    source.snapshot("now")
    source.clone("now", "duplicate")
    (mount(store_path, "duplicate", "--alone").directory / "f").write_text("clone")
    (mounted.directory / "f").write_text("source")
    assert (source.read("f"), store.file_tree("duplicate").read("f")) == (b"source", b"clone")


def test_mount_helper_accepts_fstab_options(
    store: blockstore.Store, store_path: str, home_mount: MountProcess, tmp_path: Path
) -> None:
    (tmp_path / "Jörgs Bücher").mkdir()
    (tmp_path / "m").symlink_to(tmp_path / "Jörgs Bücher")
    options = f"rw,_netdev,store={store_path},allow_other,x-systemd.automount"
    code = "from blockstore_cli.mount_helper import main; main()"
    command = [sys.executable, "-c", code, "home", str(tmp_path / "m"), "-o", options]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    assert (result.returncode, "mounted" in result.stdout) == (0, True), result.stderr
    (home_mount.directory / "fstab").write_text("1")
    assert (tmp_path / "m" / "fstab").read_text() == "1"
    assert subprocess.run([*command[:-1], "remount,ro,noexec,user_id=0"], check=False).returncode == 0
    [line] = [
        entry for entry in Path("/proc/self/mountinfo").read_text().splitlines() if str(tmp_path)[5:] in entry
    ]
    assert line.split()[5] == "ro,nosuid,nodev,noexec,relatime", "remount must not add a second mount"
    with pytest.raises(OSError, match="Read-only"):
        (tmp_path / "m" / "new").touch()
    umount = [sys.executable, "-m", "blockstore_cli.main", "umount", str(tmp_path / "m")]
    assert subprocess.run(umount, check=False).returncode == 0
    assert (
        subprocess.run([*command[:3], "never", *command[4:]], capture_output=True, check=False).returncode
        == 32
    )


def test_background_mount_stays_in_process_group_for_autofs(tmp_path: Path) -> None:
    """Until the mount exists, autofs lets only the process group that it started access the directory."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        command = [sys.executable, "-m", "blockstore_cli.main", "mount", "home", tmp_path, "--store", store]
        with subprocess.Popen([*command, "--background"], start_new_session=True) as process:
            silent.accept()[0].close()
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            groups = [os.getpgid(int(child)) for child in children]
            os.killpg(process.pid, signal.SIGKILL)
    assert groups == [process.pid]


def test_close_racing_with_unlink_leaks_no_space(
    store: blockstore.Store, mount: Callable[..., MountProcess], store_path: str
) -> None:
    tree = store.create_file_tree("closing")
    here = mount(store_path, "closing").directory
    for number in range(60):
        (here / "f").write_bytes(b"1" * 200_000)
        (here / "new").write_bytes(b"2")
        file = os.open(here / "f", os.O_RDONLY)
        work = (here / "f").unlink if number % 2 else partial((here / "new").rename, here / "f")
        removing = threading.Thread(target=work)
        removing.start()
        os.close(file)
        removing.join()
    wait_until(lambda: tree.check() == ([], 0))


def test_release_during_removal_leaks_no_space(
    store: blockstore.Store, store_path: str, tmp_path: Path
) -> None:
    tree = store.create_file_tree("releasing")
    for name in ("unlinked", "replaced", "new"):
        tree.write(name, b"1" * 200_000)
    mounted = MountProcess(store_path, tree.name, tmp_path, program="tests.integration.mounts.late_releases")
    try:
        os.close(os.open(tmp_path / "unlinked", os.O_RDONLY))
        (tmp_path / "unlinked").unlink()
        assert tree.check() == ([], 0)
        os.close(os.open(tmp_path / "replaced", os.O_RDONLY))
        (tmp_path / "new").rename(tmp_path / "replaced")
        assert tree.check() == ([], 0)
    finally:
        mounted.end()


def test_mount_reclaims_orphans_of_dead_mount(
    store: blockstore.Store, mount: Callable[..., MountProcess], store_path: str
) -> None:
    tree = store.create_file_tree("died")
    change = TreeTransaction()
    week_ago = time.time_ns() - 8 * 86_400 * 10**9
    change.put(orphan_key(77), Inode(77, 0o100644, ctime=week_ago))
    tree._run(lambda async_tree: commit(async_tree._session, change, LIMIT_SECONDS))
    assert len(tree.check()[0]) == 1
    here = mount(store_path, "died").directory
    wait_until(lambda: tree.check() == ([], 0))
    assert os.listdir(here) == []


def test_file_hard_linked_elsewhere_is_readable_under_lock(two: tuple[Path, Path]) -> None:
    (two[0] / "first").write_bytes(b"content")
    with (two[0] / "first").open("rb") as file:
        (two[1] / "second").hardlink_to(two[1] / "first")
        fcntl.flock(file, fcntl.LOCK_SH)
        assert file.read() == b"content"


def test_overwritten_data_does_not_reappear_after_extend(store, store_path, mount) -> None:
    """With `--alone`, a deferred creation replaces what an API client has written meanwhile."""
    tree = store.create_file_tree("replacing")
    path = mount(store_path, tree.name, "--alone").directory / "f"
    with path.open("wb") as file:
        tree.write("f", b"x" * 3_000_000)
        file.write(b"mine")
    os.truncate(path, 3_000_000)
    assert tree.read("f") == b"mine" + bytes(2_999_996)


def test_deleted_file_does_not_block_flush_of_others(
    store: blockstore.Store, mount: Callable[..., MountProcess], store_path: str
) -> None:
    tree = store.create_file_tree("gone")
    mounted = mount(store_path, "gone")
    names = [f"{number}" for number in range(8)]
    files = [os.open(mounted.directory / name, os.O_WRONLY | os.O_CREAT, 0o644) for name in names]
    for file in files:
        os.write(file, b"1")
    for name in names[::2]:
        wait_until(lambda wanted=name: tree.exists(f"/{wanted}"))
        tree.unlink(f"/{name}")
    mounted.process.send_signal(signal.SIGINT)
    wait_until(lambda: all(tree.exists(f"/{name}") and tree.read(f"/{name}") == b"1" for name in names[1::2]))
    for file in files:
        with suppress(OSError):  # Deleted files fail with ESTALE.
            os.close(file)
    assert mounted.end(signal.SIGINT) in (0, 130), "the mount may already be exiting"


def test_lazy_unmount_exits_after_last_close(
    store: blockstore.Store, mount: Callable[..., MountProcess], store_path: str
) -> None:
    store.create_file_tree("lazily")
    mounted = mount(store_path, "lazily")
    with (mounted.directory / "f").open("wb") as file:
        unmount(mounted.directory, lazily=True)
        mounted.process.send_signal(signal.SIGTERM)
        with pytest.raises(subprocess.TimeoutExpired):
            mounted.process.wait(1)
        file.write(b"late")
    assert mounted.process.wait(LIMIT_SECONDS) == 0
    mounted.process.communicate()
    assert store.file_tree("lazily").read("/f") == b"late"


@pytest.mark.usefixtures("long_leases")
def test_second_sigint_still_releases_tree_lock(
    store: blockstore.Store, mount: Callable[..., MountProcess], store_path: str
) -> None:
    store.create_file_tree("twice")
    mounted = mount(store_path, "twice")
    for number in range(200):
        (mounted.directory / f"{number}").mkdir()
    mounted.process.send_signal(signal.SIGINT)

    def interrupt_and_poll() -> bool:
        if not is_tree_mounted(mounted.directory):  # Unmounted, but the owner has not been notified yet.
            mounted.process.send_signal(signal.SIGINT)
        return mounted.process.poll() is not None

    wait_until(interrupt_and_poll, poll_seconds=0.001)
    mounted.process.communicate()
    assert mounted.process.returncode in (0, 130, -signal.SIGINT)
    assert len(os.listdir(mount(store_path, "twice", "--alone").directory)) == 200
