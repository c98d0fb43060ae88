"""PostgreSQL with pgbench, on ext4 on a device that nbdfuse and a loop device attach."""

from __future__ import annotations

import hashlib
import re
import shutil
import signal
from pathlib import Path

import blockstore
from chaos.endurance.programs import run_program, start_server
from chaos.endurance.site import read_device_number
from chaos.endurance.users.base import EnduranceUser, check

STEP_SECONDS, TRANSACTIONS_PER_SECOND = 15, 8
CLONE = "database-clone"
"""A clone of the device with the initial database. It exists throughout the run."""
AS_POSTGRES = ("--reuid=postgres", "--regid=postgres", "--clear-groups")
SERVER_OPTIONS = ("--listen_addresses=", "--shared_buffers=16MB", "--min_wal_size=8MB", "--max_wal_size=24MB")
FOLD_HISTORY = """
WITH old AS (DELETE FROM pgbench_history RETURNING delta, n)
INSERT INTO pgbench_history (delta, n) SELECT coalesce(sum(delta), 0), coalesce(sum(n), 0) FROM old
RETURNING n, delta, (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers),
    (SELECT sum(bbalance) FROM pgbench_branches)
"""
"""Replace the history by its totals, so that the database does not grow, and return all sums."""


def find_postgres() -> Path | None:
    """Return the directory with the programs of Debian's package."""
    return max((path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)


def _compute_digest(device: blockstore.BlockDevice | blockstore.DeviceSnapshot) -> bytes:
    return hashlib.sha256(device.read(0, device.size)).digest()


class DatabaseUser(EnduranceUser):
    def prepare(self) -> None:
        programs, self._mounts = find_postgres(), self.settings.directory / "mnt"
        assert programs is not None
        self._programs, self._n_committed = programs, 0
        self._image, self._root = self._mounts / "nbd" / "disk", self._mounts / "ext4"
        self._data = self._root / "data"
        self._image.parent.mkdir()
        self._root.mkdir()
        self._attach()
        run_program("mkfs.ext4", "-q", "-b", 4096, "-m", 0, "-J", "size=8", "-N", 4096, self._image)
        self._mount()
        shutil.chown(self._root, "postgres")
        run_program(
            "setpriv",
            *AS_POSTGRES,
            programs / "initdb",
            "--data-checksums",
            "--wal-segsize=1",
            "--no-locale",
            "--no-sync",
            self._data,
        )
        run_program("sync", "--file-system", self._data)
        self._start()
        self._run("pgbench", "--initialize", f"--scale={max(1, self.settings.profile.disk_mib // 1024)}")
        self._run("psql", "-c", "ALTER TABLE pgbench_history ADD n bigint DEFAULT 1")
        with blockstore.connect() as store:
            device = store.block_device(self.name)
            self._clone_digest = _compute_digest(device.snapshot("cloned"))
            device.clone("cloned", CLONE)
            device.delete_snapshot("cloned")

    def step(self) -> float:
        before = self._read_written_bytes()
        output = self._run(
            "pgbench",
            "--no-vacuum",
            "--client=2",
            f"--time={STEP_SECONDS}",
            f"--rate={TRANSACTIONS_PER_SECOND}",
        )
        [n_committed] = re.findall(r"actually processed: (\d+)", output)
        self._n_committed += int(n_committed)
        self._check_balances()
        self.counters.written_bytes += self._read_written_bytes() - before
        self.counters.live_bytes = shutil.disk_usage(self._root).used
        return STEP_SECONDS

    def stop(self) -> None:
        """Shut down and detach the device, which also discards every cached copy of its data."""
        self._server.send_signal(signal.SIGINT)
        check(self._server.wait() == 0, "PostgreSQL did not shut down cleanly.")
        run_program("umount", self._root)
        run_program("umount", "--lazy", self._image.parent)
        check(self._nbdfuse.wait() == 0, "nbdfuse failed.")

    def verify(self) -> None:
        self._attach()
        run_program("e2fsck", "-f", "-n", self._image)
        self._mount()
        run_program(self._programs / "pg_checksums", "--check", self._data)
        self._start()
        self._run("pg_amcheck", "--install-missing", "--heapallindexed", "--parent-check")
        self._check_balances()
        self.stop()
        with blockstore.connect() as store:
            check(_compute_digest(store.block_device(CLONE)) == self._clone_digest, "The clone has changed.")

    def _check_balances(self) -> None:
        n_stored, *sums = map(int, self._run("psql", "-qAt", "-c", FOLD_HISTORY).split("|"))
        check(n_stored == self._n_committed, f"{n_stored} of {self._n_committed} transactions are stored.")
        check(len(set(sums)) == 1, f"The balances differ: {sums}.")

    def _attach(self) -> None:
        directory = self.settings.directory
        command = ("nbdfuse", "-C", 1, self._image, f"nbd+unix:///{self.name}?socket={directory}/nbd.sock")
        self._nbdfuse = start_server(self.stack, command, directory / "nbdfuse.log", self._image.exists)

    def _mount(self) -> None:
        run_program("mount", "-t", "ext4", "-o", "loop,discard", self._image, self._root)

    def _start(self) -> None:
        status = self._data / "postmaster.pid"
        self._server = start_server(
            self.stack,
            (
                *AS_POSTGRES,
                self._programs / "postgres",
                "-D",
                self._data,
                "-k",
                self._mounts,
                *SERVER_OPTIONS,
            ),
            self.settings.directory / "postgres.log",
            lambda: status.exists() and "ready" in status.read_text().split(),
        )

    def _run(self, program: str, *arguments: str) -> str:
        return run_program(
            self._programs / program, "-h", self._mounts, "-U", "postgres", *arguments, "postgres"
        )

    def _read_written_bytes(self) -> int:
        return 512 * int(
            Path("/sys/dev/block", read_device_number(self._root), "stat").read_text().split()[6]
        )
