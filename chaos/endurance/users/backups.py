"""Daily backups with the command line, and a restore of the last one."""

from __future__ import annotations

import os

import blockstore
from chaos.endurance.blackouts import BlackoutLog
from chaos.endurance.gateways import MOUNTS
from chaos.endurance.profile import PROTECTED_VOLUMES
from chaos.endurance.programs import BLOCKSTORE, run_program
from chaos.endurance.users.base import EnduranceUser, check


class BackupUser(EnduranceUser):
    """Its `verify` must run last, because it compares with the volumes that the others have verified."""

    def prepare(self) -> None:
        os.environ["BLOCKSTORE_BACKUP_PASSPHRASE"] = "the passphrase of a test"
        self._run("init")

    def step(self) -> float:
        self._back_up()
        self._run("prune", "--keep", "last=2", "--now", "--yes")
        return self.settings.profile.day_seconds

    def verify(self) -> None:
        self._back_up()
        self._run("verify", "--read-data")
        directory = self.settings.directory
        self._run("restore", "checkpoints:/", directory / "checkpoints")
        run_program("diff", "--recursive", directory / "checkpoints", directory / "mnt" / MOUNTS[0])
        self._run("restore", "database:", directory / "database")
        self._run("restore", "documents:", "restored:", "--yes")
        with blockstore.connect() as store:
            image, device = (directory / "database").read_bytes(), store.block_device("database")
            check(image == device.read(0, device.size), "The restored device differs.")
            original, restored = (
                {entry.name: bucket.get(entry.name) for entry in bucket.list()}
                for bucket in map(store.bucket, ("documents", "restored"))
            )
            check(original == restored, "The restored bucket differs.")
            for volume in (device, store.bucket("documents"), store.file_tree("checkpoints")):
                names = [snapshot.name for snapshot in volume.snapshots()]
                check(
                    len(names) == 3,
                    f"The schedule keeps two snapshots and the backup one, but {volume} has {names}.",
                )

    def _back_up(self) -> None:
        """Run a backup, and repeat it once if a fault has prevented a consistent snapshot."""
        try:
            self._run("run", *PROTECTED_VOLUMES)
        except OSError as error:
            if "different points in time" not in str(error):
                raise
            self._run("run", *PROTECTED_VOLUMES)

    def _run(self, command: str, *arguments: object) -> None:
        repository = self.settings.directory / "repository"
        BlackoutLog(self.settings.directory).run(
            lambda: run_program(*self.settings.source, *BLOCKSTORE, "backup", command, repository, *arguments)
        )
