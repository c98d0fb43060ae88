"""The server processes of one staged volume: their command line, their log messages and their failures."""

from __future__ import annotations

import json
import logging
import math
import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from blockstore import errors
from blockstore.gateway.csi.errors import CsiError, StatusCode, status_of
from blockstore.gateway.csi.exchange_driver import HeldMount
from blockstore.gateway.fuse.takeover.supervisor_driver import ServerSupervisor, SupervisionEnd

_LINE_BYTES_MAX: Final = 4096

log = logging.getLogger("blockstore.csi")


class VolumeServers:
    def __init__(
        self,
        held: HeldMount,
        state_directory: Path,
        store_options: Sequence[str],
        *,
        is_in_use: bool,
        on_ready: Callable[[], None],
    ) -> None:
        """Prepare to serve a mount. Unless it `is_in_use`, a first server that cannot start ends it.

        Later failures are retried without a time limit, because pods cannot mount a volume again.
        """
        self.mount, self.descriptor = held
        self._on_ready = on_ready
        self._reported: CsiError | None = None
        self._log_reader, self._log_writer = os.pipe()
        arguments = [
            *store_options, "--json", "--allow-other", f"--export={state_directory}",
            *["--alone"] * self.mount.is_alone,
            *[f"--at={self.mount.snapshot}", "--by-name"] * bool(self.mount.snapshot),
            "--", self.mount.tree, self.mount.staging_path,
        ]  # fmt: skip
        self._supervisor = ServerSupervisor(
            self.descriptor, state_directory, arguments, on_ready=self._note_ready,
            retries_first_start=is_in_use, give_up_seconds=math.inf, stderr=self._log_writer,
        )  # fmt: skip

    def run(self) -> tuple[SupervisionEnd, CsiError | None]:
        """Keep a server running. Return why that has ended, and the error of the last server."""
        relay = threading.Thread(target=self._relay_log, daemon=True)
        relay.start()
        try:
            end, exit_code = self._supervisor.run()
        finally:
            os.close(self._log_writer)
            relay.join()
        if not exit_code:
            return end, None
        return end, self._reported or CsiError(
            StatusCode.UNAVAILABLE, f"The volume's server exited with status {exit_code}."
        )

    def find_problem(self) -> str | None:
        """Return why the users of the mount are waiting for a server, if they are."""
        if not self._supervisor.is_interrupted:
            return None
        return f"The volume {self.mount.volume_id} has no server. {self._reported or 'One is starting.'}"

    def stop(self) -> None:
        """Make the server store everything and exit, and start no other."""
        self._supervisor.stop()

    def _note_ready(self, _line: str) -> None:
        log.info("server_started volume=%s mount=%s", self.mount.volume_id, self.mount.mount_id)
        self._reported = None
        self._on_ready()

    def _relay_log(self) -> None:
        """Log the servers' messages with the volume's ID, and keep the last error that one exited with."""
        with open(self._log_reader, "rb") as stream:
            while line := stream.readline(_LINE_BYTES_MAX).decode(errors="replace"):
                error = _find_error(line)
                self._reported = error or self._reported
                log.warning(
                    "server_message volume=%s text=%r", self.mount.volume_id, str(error or line.strip())
                )


def _find_error(line: str) -> CsiError | None:
    """Return the error that a line describes, if the line is an error report of `blockstore --json`."""
    try:
        report = json.loads(line)
        error, message = getattr(errors, report["error"])(), report["message"]
    except (ValueError, TypeError, KeyError, AttributeError):
        return None
    return CsiError(status_of(error), message)
