"""What a laptop or a small container must be able to do, on an emulated macOS and an emulated musl."""

import os
import random
import subprocess
import sys

import pytest

import blockstore
from blockstore_cli.linux_only import ALTERNATIVES
from tests.support.command_line import command as command
from tests.support.doc_examples import BLOCK
from tests.support.local_files import read_files, write_files
from tests.support.paths import ROOT
from tests.support.processes.fixtures import cluster as cluster

FILES = {"empty": b"", "ö d/small": b"small", "large": random.Random(1).randbytes(3_000_000)}
SHARING = """
import os, subprocess, sys, blockstore
from blockstore.runtime.disk import fallocate, file_sync
with blockstore.open("data") as store:
    subprocess.check_call([sys.executable, "-m", "blockstore_cli.main", "put", "in/large", "photos:shared"])
with blockstore.open("data", read_only=True) as store:
    assert len(store.bucket("photos").get("shared")) == 3_000_000
with blockstore.open(["a", "b", "c"]) as store:
    store.create_bucket("coded", policy="ec(2,1)").put("key", b"x" * 500_000)
    assert store.bucket("coded").get("key") == b"x" * 500_000
with open("holes", "w+b", buffering=0) as file:
    file.write(b"x" * 12_288)
    fallocate.trim(file.fileno(), 1, 8_193)
    assert os.pread(file.fileno(), 20_000, 0) == b"x" * 4_096 + bytes(4_096) + b"x" * 4_096
file_sync.sync_file_system(".")
"""
RUN_COMMANDS = """
import shlex, sys
from blockstore_cli.main import run
for line in sys.argv[2:]:
    assert run(shlex.split(line)) == int(sys.argv[1]), line
"""


def run_python(system, folder, *arguments):
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, (ROOT / "tests/support/emulation", ROOT, ROOT / "cli"))),
        "EMULATED_SYSTEM": system,
        "EMULATION_LOG": str(folder / "log"),
        "BLOCKSTORE": str(folder / "data"),
        "BLOCKSTORE_BACKUP_PASSPHRASE": "a passphrase for the test",
    }
    result = subprocess.run(
        [sys.executable, "-c", *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr
    assert "emulating" in (folder / "log").read_text()
    return result.stderr


@pytest.mark.parametrize("system", ["macos", "musl"])
def test_store_client_copies_backup_and_migration(system, cluster, tmp_path):
    folder = tmp_path / ("longer than a socket address " * 4)
    write_files(str(folder / "in"), FILES)
    os.setxattr(folder / "in/large", "user.com.apple.tag", b"red\0")
    example = next(
        text for language, text in BLOCK.findall((ROOT / "README.md").read_text()) if language == "python"
    )
    run_python(system, folder, example)
    run_python(system, folder, SHARING)
    remote = f"--store {cluster.location} --credentials {cluster.credentials}"
    commands = f"""cp -r in photos:files
        cp -r photos:files from-bucket
        fs create {system}
        fs cp -r in {system}:/files
        backup init repository
        backup run repository
        backup rebuild repository --store restored
        fs cp -r {system}:/files from-backup --store restored
        migrate {system} --to {cluster.location} --to-credentials {cluster.credentials} --finish --yes
        fs cp -r {system}:/files from-cluster {remote}"""
    run_python(system, folder, RUN_COMMANDS, "0", *commands.splitlines())
    for copy in ("from-bucket", "from-backup", "from-cluster"):
        assert read_files(str(folder / copy)) == FILES
    assert os.getxattr(folder / "from-cluster/large", "user.com.apple.tag") == b"red\0"
    if system == "macos":
        log = set((folder / "log").read_text().splitlines())
        assert log & {"full sync", "weak sync"} == {"full sync"}
        modules = [f"--module={name}" for name in sorted(log) if name.startswith("blockstore")]
        options = ["--platform=darwin", "--follow-imports=silent", "--cache-dir=.mypy_cache/darwin"]
        subprocess.run([sys.executable, "-m", "mypy", *options, *modules], cwd=ROOT, check=True)


def test_macos_acls_are_never_dropped_silently(tmp_path):
    def run(code, *commands):
        return run_python("macos", tmp_path, RUN_COMMANDS, str(code), *commands)

    def set_acls(entry, names=("out", "ö d", "small", "large")):
        for name in names:
            (tmp_path / f"{name}.acl").write_text(f"!#acl 1\n{entry}\n")

    blockstore.open(tmp_path / "data").close()
    write_files(str(tmp_path / "in"), FILES)
    set_acls("group:ABCDEFAB-CDEF-ABCD-EFAB-CDEF0000000C:everyone:12:deny:delete")
    run(0, "fs create tree", "bucket create bucket", "cp -r in bucket:", "fs cp -r in tree:/standard")
    set_acls("user:UUID:guest:201:deny:read")
    uploads = [f"fs cp -r {option} in/. tree:/custom" for option in ("", "", "--replace")]
    assert run(64, *uploads).count("its macOS ACL could not be copied") == 9

    local = dict.fromkeys(("ö d/small", "large"), b"local")
    for download in ("cp -r bucket: out", "fs cp -r --replace tree:/custom/. out"):
        write_files(str(tmp_path / "out"), local)
        set_acls("user:UUID:guest:201:deny:read")
        assert "would lose its macOS ACL" in run(64, download)
        assert read_files(str(tmp_path / "out")) == FILES | local
        set_acls("user:UUID:guest:201:deny,inherited:read")
        assert "would lose its macOS ACL" in run(64, download)  # They came from another directory.
        assert read_files(str(tmp_path / "out")) == FILES | local
        set_acls("user:UUID:guest:201:deny,file_inherit,directory_inherit:read", ("out", "ö d"))
        run(0, download)
        assert read_files(str(tmp_path / "out")) == FILES


def test_linux_only_commands_name_an_alternative(tmp_path):
    lines = run_python("macos", tmp_path, RUN_COMMANDS, "64", *ALTERNATIVES).splitlines()
    for name, line in zip(ALTERNATIVES, lines, strict=True):
        assert f"`blockstore {name}` needs Linux, so " in line
    assert "cluster status" in run_python("macos", tmp_path, RUN_COMMANDS, "64", "status")


def test_windows_gets_one_sentence():
    code = "import sys, blockstore_cli.start; sys.platform = 'win32'; sys.modules['fcntl'] = None"
    code += "; blockstore_cli.start.main()"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    [line] = result.stderr.splitlines()
    assert (result.returncode, "WSL 2" in line) == (1, True)


def test_files_of_the_finder_change_nothing(command, tmp_path, monkeypatch):
    def browse():
        for folder, _, _ in os.walk(tmp_path):
            write_files(folder, {".DS_Store": b"view", "._.DS_Store": b"attributes"})

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "data"))
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "a passphrase for the test")
    for name in ("data", "repository", "empty"):
        os.mkdir(name)
    browse()
    with blockstore.open("data") as store:
        store.create_bucket("bucket").put("key", b"value")
        store.create_file_tree("tree").write("/key", b"value")
    for action in ("init", "run", "verify", "run"):
        command("backup", action, "repository")
        browse()
    assert command.run("cp", "-r", "--delete", "--yes", "empty", "bucket:").code
    assert command.run("fs", "cp", "-r", "--delete", "--yes", "empty/", "tree:/").code
    with blockstore.open("data") as store:
        assert store.bucket("bucket").get("key") == store.file_tree("tree").read("/key") == b"value"
