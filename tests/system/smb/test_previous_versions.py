"""Snapshots are listed and read as previous versions."""

from __future__ import annotations

import re
import shutil
import time

import blockstore
from tests.support.waiting import wait_until
from tests.system.smb.conftest import SharedTree
from tests.system.smb.samba import Samba


def list_versions(samba: Samba, share: str, path: str) -> list[str]:
    return sorted(set(re.findall(r"^@GMT-[\d.-]+$", samba.run(share, f'allinfo "{path}"'), re.MULTILINE)))


def list_names(samba: Samba, share: str, path: str) -> list[str]:
    return sorted(re.findall(r"^  (\w+) ", samba.run(share, f'ls "{path}/*"'), re.MULTILINE))


def test_manual_and_scheduled_snapshots(samba: Samba, store: blockstore.Store, shared: SharedTree) -> None:
    (shared.directory / "a/b").mkdir(parents=True)

    def write(text: str) -> None:
        for path in ("file", "a/b/file"):
            (shared.directory / path).write_text(text)

    write("manual")
    created = shared.tree.snapshot("by-hand")._record.created
    write("scheduled")
    store.set_schedule(shared.name, "daily=1")
    wait_until(lambda: any(snapshot._record.scheduled for snapshot in shared.tree.snapshots()))
    write("current")
    for path in ("file", "a/b/file"):
        versions = list_versions(samba, shared.name, path)
        assert versions[0] == time.strftime("@GMT-%Y.%m.%d-%H.%M.%S", time.gmtime(created))
        assert [samba.read(shared.name, f"{version}/{path}") for version in versions] == [
            "manual",
            "scheduled",
        ]
        assert samba.read(shared.name, path) == "current"


def test_snapshots_of_the_same_second(samba: Samba, shared: SharedTree) -> None:
    for text in "01234":
        shared.tree.write("/file", text.encode())
        shared.tree.snapshot(text)
    versions = list_versions(samba, shared.name, "file")
    assert [samba.read(shared.name, f"{version}/file") for version in versions] == list("01234")
    shared.tree.delete_snapshot("0")
    assert "NOT_FOUND" in samba.read(shared.name, f"{versions[0]}/file")
    assert samba.read(shared.name, f"{versions[1]}/file") == "1"


def test_deleted_file_and_directory(samba: Samba, shared: SharedTree) -> None:
    (shared.directory / "kept/gone/deep").mkdir(parents=True)
    paths = ("kept/file", "kept/gone/deep/file")
    for path in paths:
        (shared.directory / path).write_text(path)
    shared.tree.snapshot("before")
    (shared.directory / "kept/file").unlink()
    shutil.rmtree(shared.directory / "kept/gone")
    [version] = list_versions(samba, shared.name, "kept")
    assert list_names(samba, shared.name, f"{version}/kept") == ["file", "gone"]
    assert list_names(samba, shared.name, f"{version}/kept/gone") == ["deep"]
    assert samba.read(shared.name, f"{version}/kept/file") == "kept/file"
    # Samba 4.17 opens a previous version only if its directory still exists (Samba's bug 15544).
    # These are the two workarounds of the guide.
    assert list_names(samba, shared.name, ".snapshots") == ["before"]
    assert samba.read(shared.name, f".snapshots/before/{paths[1]}") == paths[1]
    (shared.directory / "kept/gone/deep").mkdir(parents=True)
    assert samba.read(shared.name, f"{version}/{paths[1]}") == paths[1]


def test_a_previous_version_cannot_be_changed(samba: Samba, shared: SharedTree) -> None:
    samba.run(shared.name, f"put {__file__} file")
    shared.tree.snapshot("before")
    (shared.directory / "file").write_text("current")
    [version] = list_versions(samba, shared.name, "file")
    assert "NT_STATUS_" in samba.run(shared.name, f"put {__file__} {version}/file")
    assert (shared.directory / "file").read_text() == "current"


def test_a_shared_subdirectory(samba: Samba, shared: SharedTree) -> None:
    project = shared.directory / "project"
    (project / "a").mkdir(parents=True)
    (project / "a/file").write_text("before")
    shared.tree.snapshot("before")
    (project / "a/file").write_text("current")
    shared.share(project)
    [version] = list_versions(samba, "project", "a/file")
    assert samba.read("project", f"{version}/a/file") == "before"
