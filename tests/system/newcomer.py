"""Follow the README and quickstart on a minimal Debian, including installation.

`make newcomer` runs this as root on Debian. The system lives in memory and in private namespaces, so it
leaves no files, mounts or processes behind. It uses the host's package sources and a clone of the last
commit.
"""

from __future__ import annotations

import ast
import re
import shutil
import signal
import socket
import subprocess
import sys
import time

from tests.support.bare_debian import NAMESPACES, bootstrap, check_root_on_debian, install, run, stop
from tests.support.doc_examples import follow, terminals
from tests.support.paths import ROOT

PAGES = {
    "README.md": ("index.md", "docs/index.md"),
    "docs/start/quickstart.md": ("docs-from-cluster/index.md", "docs/index.md"),
}
"""For each page, a file that its last commands restore, and the original."""

DEBIAN = ROOT / "build" / "debian"
NAME = "newcomer"
CLONE = f"/home/{NAME}/blockstore"
PYTHON = "/opt/python"
SHELL = (
    *("chroot", f"--userspec={NAME}:{NAME}", str(DEBIAN)),
    *(
        "env",
        "--ignore-environment",
        f"--chdir={CLONE}",
        f"HOME=/home/{NAME}",
        f"USER={NAME}",
        "LANG=C.UTF-8",
    ),
    *(f"PATH={PYTHON}/bin:/usr/local/bin:/usr/bin:/bin", "bash"),
)
MOUNTS = {"proc": "proc", "sys": "sysfs", "dev/pts": "devpts"}
PORTS = (*range(7440, 7452), 9000)
"""The ports of the README's cluster and of the quickstart's S3 gateway."""

SECONDS_MAX = 1_800
PIP_SETTING = re.compile(
    r"^(global|install|:env:)\.(index-url|extra-index-url|trusted-host|proxy|cert)=(.*)$", re.MULTILINE
)


def make_debian() -> None:
    """Install a minimal Debian of the host's release, with Python 3.15 and a user who may `sudo`."""
    install(mmdebstrap="mmdebstrap")
    run("mount", "-t", "tmpfs", "tmpfs", DEBIAN)
    bootstrap(DEBIAN, "--include=ca-certificates,sudo", "--skip=cleanup/apt")
    run(ROOT / "packaging" / "install-python", f"{DEBIAN}{PYTHON}", PYTHON)
    for path, kind in MOUNTS.items():
        run("mount", "-t", kind, kind, DEBIAN / path)
    for name in ("resolv.conf", "hosts"):
        shutil.copyfile(f"/etc/{name}", DEBIAN / "etc" / name)
    (DEBIAN / "etc" / "pip.conf").write_text(pip_settings())
    run("chroot", DEBIAN, "useradd", "--create-home", "--shell", "/bin/bash", NAME)
    (DEBIAN / "etc" / "sudoers.d" / NAME).write_text(f"{NAME} ALL=(ALL) NOPASSWD: ALL\n")


def pip_settings() -> str:
    """Return a pip.conf with the host's package indexes, except for local paths."""
    settings = PIP_SETTING.findall(run(sys.executable, "-m", "pip", "config", "list"))
    chosen = dict[str, str]()
    # the environment takes precedence
    for _, name, quoted in sorted(settings, key=lambda setting: setting[0] == ":env:"):
        value = ast.literal_eval(quoted)
        if name == "cert":
            shutil.copyfile(value, DEBIAN / "etc" / "ssl" / "pip.pem")
            chosen[name] = "/etc/ssl/pip.pem"
        elif remote := [part for part in value.split() if not part.startswith(("file:", "/"))]:
            chosen[name] = " ".join(remote)
    return "\n".join(["[global]", "progress_bar = off", *(f"{name} = {chosen[name]}" for name in chosen), ""])


def follow_pages() -> None:
    """Build the system and follow each page. This runs inside the private namespaces."""
    began = time.monotonic()
    make_debian()
    run("git", "clone", "--quiet", "--no-hardlinks", ROOT, f"{DEBIAN}{CLONE}")
    run("chroot", DEBIAN, "chown", "-R", f"{NAME}:{NAME}", CLONE)
    print(f"== a bare Debian is there after {time.monotonic() - began:.0f} s", flush=True)
    for page, (copy, original) in PAGES.items():
        began = time.monotonic()
        print(f"== {page}", flush=True)
        follow(*terminals(page), shell=SHELL)
        run("chroot", DEBIAN, "cmp", f"{CLONE}/{copy}", f"{CLONE}/{original}")
        print(f"== {page} can be typed as it stands, in {time.monotonic() - began:.0f} s", flush=True)


def check() -> None:
    check_root_on_debian()
    for port in PORTS:
        with socket.socket() as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                listener.bind(("127.0.0.1", port))
            except OSError:
                raise SystemExit(f"Port {port} is in use, but the examples need it.") from None


def main() -> None:
    # ignored in background jobs, but the pages use Ctrl-C
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if sys.argv[1:] == ["come"]:
        try:
            return follow_pages()
        except subprocess.CalledProcessError as error:
            raise SystemExit(f"== failed, see above: exit code {error.returncode}") from None
    check()
    signal.signal(signal.SIGTERM, stop)
    DEBIAN.mkdir(parents=True, exist_ok=True)
    with subprocess.Popen([*NAMESPACES, sys.executable, "-m", "tests.system.newcomer", "come"]) as inside:
        try:
            raise SystemExit(inside.wait(SECONDS_MAX))
        finally:
            inside.kill()


if __name__ == "__main__":
    main()
