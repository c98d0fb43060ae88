"""An smbd with private state and its clients, on the loopback interface of a private network namespace."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.support.waiting import wait_until

PROGRAMS = ("smbd", "smbpasswd", "smbclient", "smbtorture", "ip", "unshare", "nsenter", "chattr")
USER = "daemon"
"""An account without privileges that every Debian has. Its SMB password exists only in the private state."""
PASSWORD = "secret"
ZONE = "Asia/Kathmandu"
"""The server's time zone, which differs from UTC and from the clients' zone."""

_GLOBAL_SECTION = """\
[global]
  server role = standalone server
  interfaces = 127.0.0.1
  bind interfaces only = yes
  smb ports = 445
  disable netbios = yes
  load printers = no
  disable spoolss = yes
  log file = {state}/log
  private dir = {state}
  lock directory = {state}
  state directory = {state}
  cache directory = {state}
  pid directory = {state}
  ncalrpc dir = {state}/rpc
"""


class Samba:
    def __init__(self, state: Path) -> None:
        state.mkdir()
        self._state, self._configuration = state, state / "smb.conf"
        self._configuration.write_text(_GLOBAL_SECTION.format(state=state))
        for user in (USER, "root"):
            subprocess.run(
                ["smbpasswd", "-c", self._configuration, "-s", "-a", user],
                input=f"{PASSWORD}\n" * 2, text=True, check=True, stdout=subprocess.DEVNULL,
            )  # fmt: skip
        # The PID namespace ends the daemons that smbd starts, and the session contains its signals.
        self._process = subprocess.Popen(
            [
                "unshare", "--net", "--pid", "--kill-child", "sh", "-c",
                'ip link set lo up && smbd --foreground --no-process-group -s "$0"', self._configuration,
            ],
            env=os.environ | {"TZ": ZONE}, stdin=subprocess.DEVNULL, start_new_session=True,
        )  # fmt: skip
        try:
            wait_until(self._is_listening)
        except BaseException:
            self.stop()
            raise

    def _is_listening(self) -> bool:
        assert self._process.poll() is None, "smbd has exited"
        process = Path(f"/proc/{self._process.pid}")
        has_namespace = (process / "ns/net").readlink() != Path("/proc/self/ns/net").readlink()
        return has_namespace and "0100007F:01BD" in (process / "net/tcp").read_text()

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    def add_share(self, section: str) -> None:
        """Append to smb.conf, which smbd reads again for each connection."""
        modified = self._configuration.stat().st_mtime
        with self._configuration.open("a") as file:
            file.write(section)
        os.utime(self._configuration, (modified + 2, modified + 2))

    def command(self, program: str, share: str, *arguments: str, user: str = USER) -> list[str]:
        """Return the command line that runs a client in the server's network namespace."""
        return [
            "nsenter", f"--net=/proc/{self._process.pid}/ns/net", program, f"//127.0.0.1/{share}",
            f"--configfile={self._configuration}", f"--user={user}%{PASSWORD}", *arguments,
        ]  # fmt: skip

    def run(self, share: str, commands: str, *, user: str = USER) -> str:
        """Run one smbclient command per line, and return its output, which includes all errors."""
        return subprocess.run(
            self.command("smbclient", share, user=user),
            input=f"{commands}\n", stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, check=False, timeout=120,
        ).stdout  # fmt: skip

    def read(self, share: str, path: str) -> str:
        """Return a file's content, or smbclient's error."""
        target = self._state / "download"
        target.unlink(missing_ok=True)
        output = self.run(share, f'get "{path}" {target}')
        return output if "NT_STATUS_" in output else target.read_text()
