"""`blockstore mount --export` as users run it: a keeper that restarts its server."""

from __future__ import annotations

import errno
import json
import os
import random
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import InvalidRequest, NoSpace, NotFound, Unavailable
from blockstore.gateway.fuse.mounting import is_tree_mounted, unmount
from blockstore.gateway.fuse.takeover.restarts import HOPELESS_ATTEMPTS
from tests.support.mounts.crash_workload import FIXED_CONTENT, WORKLOADS
from tests.support.mounts.exported import COMMAND, errno_of, signal_and_wait
from tests.support.mounts.fixtures import NUMBERS, MountProcess
from tests.support.processes.fixtures import cluster
from tests.support.waiting import LIMIT_SECONDS, wait_until

__all__ = ["cluster"]


class KeptMount:
    """The directories of an exported mount, and the keepers that a test has started for it."""

    def __init__(self, store_path: str, name: str, directory: Path) -> None:
        self.store_path, self.name = store_path, name
        self.path, self.state = directory / "mount", directory / "state"
        self.path.mkdir()
        self.keepers: list[MountProcess] = []

    def start(self, *options: str) -> MountProcess:
        arguments = (self.store_path, self.name, self.path, "--export", str(self.state), *options)
        self.keepers.append(MountProcess(*arguments, stderr=subprocess.PIPE))
        return self.keepers[-1]

    def run(self, name: str, directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
        command = [*COMMAND, "mount", name, directory, "--store", self.store_path, "--export", self.state]
        return subprocess.run([*command, *options], capture_output=True, text=True, timeout=60, check=False)

    def read_pid(self, role: str) -> int:
        return int((self.state / f"{role}.pid").read_text())

    def replace_server(self, number: int) -> None:
        """Signal the server, and wait until its successor answers."""
        signal_and_wait(self.read_pid("server"), number)
        os.statvfs(self.path)

    def close(self) -> None:
        with suppress(OSError):
            unmount(self.path, lazily=True)
        for keeper in self.keepers:
            if keeper.process.returncode is None:
                keeper.end(signal.SIGKILL)
        with suppress(OSError, ValueError):
            signal_and_wait(self.read_pid("keeper"), 0)


@pytest.fixture
def kept(store: blockstore.Store, store_path: str, tmp_path: Path) -> Iterator[KeptMount]:
    mounted = KeptMount(store_path, f"kept{next(NUMBERS)}", tmp_path)
    store.create_file_tree(mounted.name)
    yield mounted
    mounted.close()


def run_umount(directory: Path) -> int:
    return subprocess.run([*COMMAND, "umount", directory], timeout=60, check=False).returncode


def test_ctrl_c_unmounts_unless_the_mount_is_in_use(kept, store) -> None:
    keeper = kept.start()
    assert kept.read_pid("keeper") == keeper.process.pid
    with open(kept.path / "a", "wb", buffering=0) as file:
        file.write(b"content")
        keeper.process.send_signal(signal.SIGINT)
        assert "still in use" in keeper.process.stderr.readline()
    assert keeper.end(signal.SIGINT) == 0
    assert not is_tree_mounted(kept.path)
    assert store.file_tree(kept.name).read("a") == b"content"


def test_errors_of_the_first_start_are_passed_on(kept) -> None:
    result = kept.run("missing", kept.path, "--json", "--background")
    assert (result.returncode, json.loads(result.stderr)["error"]) == (NotFound.exit_code, "NotFound")
    assert not is_tree_mounted(kept.path)
    assert kept.run(kept.name, kept.state.parent).returncode == InvalidRequest.exit_code


def test_state_directory_serves_one_mount(kept, tmp_path) -> None:
    kept.start()
    (tmp_path / "second").mkdir()
    assert kept.run(kept.name, tmp_path / "second").returncode == Unavailable.exit_code
    assert list(kept.path.iterdir()) == []


def test_fstab_helper_with_a_store_that_the_server_itself_serves(namespace, tmp_path) -> None:
    with blockstore.open(tmp_path / "store") as store:
        store.create_file_tree("home")
    kept = KeptMount(str(tmp_path / "store"), "home", tmp_path)
    helper = Path(sys.executable).with_name("mount.blockstore")
    options = f"store={kept.store_path},export={kept.state},alone"
    try:
        subprocess.run(
            [helper, "home", kept.path, "-o", options], capture_output=True, check=True, timeout=60
        )
        with open(kept.path / "a", "wb", buffering=0) as file:
            file.write(b"one")
            kept.replace_server(signal.SIGTERM)
            file.write(b"two")
            os.fsync(file)
            kept.replace_server(signal.SIGKILL)
            file.write(b"three")
        assert run_umount(kept.path) == 0
    finally:
        kept.close()
    with blockstore.open(kept.store_path) as store:
        assert store.file_tree("home").read("a") == b"onetwothree"


@pytest.mark.usefixtures("long_leases")
def test_killed_keeper_stores_everything_and_blocks_nothing(kept) -> None:
    keeper = kept.start("--alone")
    file = os.open(kept.path / "a", os.O_WRONLY | os.O_CREAT)
    os.write(file, b"buffered")
    server = kept.read_pid("server")
    keeper.process.kill()
    with suppress(ProcessLookupError):
        signal_and_wait(server, 0)
    assert errno_of(os.close, file) in (errno.ENOTCONN, errno.ECONNABORTED)
    kept.start("--alone")
    assert (kept.path / "a").read_bytes() == b"buffered"
    assert run_umount(kept.path) == 0
    assert not is_tree_mounted(kept.path)


def test_callers_fail_if_no_server_can_start(kept, store) -> None:
    keeper = kept.start()
    store.delete_file_tree(kept.name)
    signal_and_wait(kept.read_pid("server"), signal.SIGKILL)
    assert errno_of(os.statvfs, kept.path) in (errno.ENOTCONN, errno.ECONNABORTED)
    assert keeper.end(0) == Unavailable.exit_code
    assert is_tree_mounted(kept.path)  # so that nothing is written to the directory below


def test_mount_outlasts_a_broken_credential_file(namespace, cluster, tmp_path) -> None:
    key = tmp_path / "key.pem"
    with blockstore.open(cluster.location, credentials=cluster.credentials) as store:
        store.create_file_tree("home").write("a", b"content")
        store.create_credential("keeper", "edit", key)
    kept, correct = KeptMount(cluster.location, "home", tmp_path), key.read_bytes()
    try:
        keeper = kept.start("--credentials", str(key))
        key.write_text("garbage")
        signal_and_wait(kept.read_pid("server"), signal.SIGTERM)
        deaths = (line for line in keeper.process.stderr if "server_died" in line)
        assert len(list(islice(deaths, HOPELESS_ATTEMPTS + 1))) > HOPELESS_ATTEMPTS
        key.write_bytes(correct)
        assert (kept.path / "a").read_bytes() == b"content"
    finally:
        kept.close()


@pytest.mark.usefixtures("long_leases")
def test_unmounting_without_a_server_releases_the_tree(kept, store_path, mount) -> None:
    keeper = kept.start("--alone")
    server = kept.read_pid("server")
    os.kill(server, signal.SIGSTOP)
    unmount(kept.path, lazily=True)
    os.kill(server, signal.SIGKILL)
    assert keeper.end(0) == 0
    assert mount(store_path, kept.name).end() == 0


@pytest.fixture
def copy_mounts() -> Iterator[Callable[[], None]]:
    """A function that copies all mounts to another namespace, which lasts until the test ends."""
    with ExitStack() as stack:

        def copy() -> None:
            command = ["unshare", "--mount", "sh", "-c", "echo; read line"]
            holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert stack.enter_context(holder).stdout.readline()

        yield copy


@pytest.mark.usefixtures("long_leases")
def test_sigterm_ends_a_mount_that_only_another_namespace_holds(kept, store, store_path, copy_mounts) -> None:
    keeper = kept.start("--alone")
    copy_mounts()
    assert run_umount(kept.path) == 0
    refusal = kept.run(kept.name, kept.path)
    assert refusal.returncode == Unavailable.exit_code
    assert f"kill {keeper.process.pid}" in refusal.stderr
    store.create_file_tree(f"{kept.name}-other")
    other = MountProcess(store_path, f"{kept.name}-other", kept.path)
    kept.keepers.append(other)
    assert keeper.end() == 0
    assert is_tree_mounted(kept.path)
    assert other.end() == 0
    kept.keepers.append(MountProcess(store_path, kept.name, kept.path))


def test_one_sigterm_unmounts_and_ends_all_copies(kept, copy_mounts) -> None:
    keeper = kept.start()
    copy_mounts()
    assert keeper.end() == 0
    assert not is_tree_mounted(kept.path)


def test_sigterm_after_a_lazy_unmount_stores_open_files(kept, store) -> None:
    keeper = kept.start()
    file = os.open(kept.path / "a", os.O_WRONLY | os.O_CREAT)
    os.write(file, b"buffered")
    unmount(kept.path, lazily=True)
    assert keeper.end() == 0
    assert errno_of(os.close, file) in (errno.ENOTCONN, errno.ECONNABORTED)
    assert store.file_tree(kept.name).read("a") == b"buffered"


@pytest.mark.parametrize("is_exported", [True, False])
def test_mount_on_top_is_not_unmounted(kept, store_path, is_exported) -> None:
    if not is_exported:
        kept.keepers.append(MountProcess(store_path, kept.name, kept.path, stderr=subprocess.PIPE))
    below = kept.start() if is_exported else kept.keepers[0]
    subprocess.run(["mount", "-t", "tmpfs", "other", kept.path], check=True)
    below.process.terminate()
    assert select.select([below.process.stderr], [], [], LIMIT_SECONDS)[0]
    assert "still in use" in below.process.stderr.readline()
    assert not is_tree_mounted(kept.path)
    unmount(kept.path)
    assert below.end() == 0


def test_mount_recovers_from_a_full_state_disk(kept, store) -> None:
    def write_until_freed() -> dict[str, bool]:
        """Return for each file whether all calls succeeded."""
        results: dict[str, bool] = {}
        while filler.exists():
            name = str(len(results))
            results[name] = not errno_of((kept.path / name).write_bytes, b"content")
        return results

    kept.state.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4M", "state", kept.state], check=True)
    filler = kept.state / "filler"
    try:
        keeper = kept.start()
        unsynced = os.open(kept.path / "unsynced", os.O_WRONLY | os.O_CREAT)
        os.write(unsynced, b"content")
        assert errno_of(filler.write_bytes, bytes(4 << 20)) == errno.ENOSPC
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(write_until_freed)
            deaths = (line for line in keeper.process.stderr if "server_died" in line)
            codes = [line.split("=")[-1] for line in islice(deaths, HOPELESS_ATTEMPTS + 2)]
            filler.unlink()
            results = writing.result(60) | {"unsynced": not errno_of(os.close, unsynced)}
        (kept.path / "after").write_bytes(b"content")
        assert int(codes[-1]) == NoSpace.exit_code
        for name in ["after", *(name for name, is_stored in results.items() if is_stored)]:
            assert store.file_tree(kept.name).read(name) == b"content"
    finally:
        unmount(kept.state, lazily=True)


def test_snapshot_mount_survives_a_crash(kept, store) -> None:
    tree = store.file_tree(kept.name)
    tree.write("a", b"monday")
    tree.snapshot("monday")
    tree.write("a", b"tuesday")
    kept.start("--at", "monday")
    with open(kept.path / "a", "rb") as file:
        kept.replace_server(signal.SIGKILL)
        assert file.read() == b"monday"
    assert os.statvfs(kept.path).f_flag & os.ST_RDONLY


@pytest.mark.parametrize("options", [(), ("--alone",)])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_programs_get_an_error_or_the_right_bytes(kept, store, tmp_path, number, options) -> None:
    """After a handover, there is no error either. Readers never get one."""
    store.file_tree(kept.name).write("fixed", FIXED_CONTENT)
    keeper, rng = kept.start(*options), random.Random(number)
    command = [sys.executable, "-m", "tests.support.mounts.crash_workload"]
    programs: dict[str, subprocess.Popen] = {}

    def read_outcomes(kind: str) -> list[str]:
        return (tmp_path / kind).read_text().split()

    def wait_for_rounds(kind: str, n_rounds: int) -> None:
        goal = len(read_outcomes(kind)) + n_rounds
        wait_until(lambda: len(read_outcomes(kind)) >= goal or programs[kind].poll() is not None)

    try:
        for kind in WORKLOADS:
            with open(tmp_path / kind, "wb") as output:
                arguments = [kind, kept.path, kept.state, "1"]
                programs[kind] = subprocess.Popen(
                    [*command, *arguments], stdin=subprocess.PIPE, stdout=output
                )
        wait_until(lambda: all(map(read_outcomes, programs)))
        for _ in range(int(os.environ.get("TAKEOVER_ROUNDS", "5"))):
            wait_for_rounds(rng.choice(list(programs)), rng.randrange(6))
            kept.replace_server(number)
        for kind, program in programs.items():
            program.communicate(timeout=LIMIT_SECONDS)
            assert (program.returncode, read_outcomes(kind)[-1]) == (0, "succeeded"), kind
            assert number == signal.SIGKILL or "failed" not in read_outcomes(kind), kind
    finally:
        for program in programs.values():
            program.kill()
    # A loss that only `close` has reported fails the unmount (docs/reference/mounts.md, "Crashes").
    assert keeper.end() in ((0,) if number == signal.SIGTERM else (0, Unavailable.exit_code))
