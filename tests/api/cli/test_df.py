"""`df`, `cluster status` and `node show` on an embedded store, without and with disk classes."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

import blockstore
from blockstore_cli import main


def test_classes_appear_once_a_disk_has_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def output(command: str) -> str:
        assert main.run(command.split()) in (0, 1)  # The test machine's disk may be nearly full.
        return capsys.readouterr().out

    monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "a"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with blockstore.open([tmp_path / name for name in "abc"]) as store:
        store.create_bucket("hot", policy="replicated(1)")
        [everything] = json.loads(output("df --json"))["classes"]
        assert (everything["class"], everything["disks"]) == ("default", 3)
        assert "classes" not in json.loads(output("cluster status --json"))
        assert "CLASS" not in output("cluster status") + output("node show 1")

        store.set_disk_class(3, "hdd")
        store.create_bucket("cold", policy="replicated(1,class=hdd)")
        report = json.loads(output("df --json"))
        assert [(entry["class"], entry["disks"]) for entry in report["classes"]] == [
            ("default", 2),
            ("hdd", 1),
        ]
        assert [(entry["policy"], entry["size_bytes"]) for entry in report["policies"]] == [
            ("replicated(1,domain=disk)", report["classes"][0]["capacity_bytes"]),
            ("replicated(1,domain=disk,class=hdd)", report["classes"][1]["capacity_bytes"]),
        ]
        [node] = json.loads(output("cluster status --json"))["nodes"]
        assert [disk["class"] for disk in node["disks"]] == ["default", "default", "hdd"]
        for command in ("df", "cluster status", "node show 1"):
            assert {"CLASS", "default", "hdd"} <= set(output(command).split())


def test_reopened_store_shows_what_snapshots_keep(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("photos")
        for name in "abcdef":
            bucket.put(name, bytes(2**20))
        bucket.delete("a")
        bucket.snapshot("before")
        bucket.delete_many(["b", "c"])
    assert main.run(["df", "--json", "--store", str(tmp_path / "store")]) == 0
    report = json.loads(capsys.readouterr().out)
    [usage], [choice] = report["estimated_usage"], report["retained"]
    assert [round(usage[f"{use}_bytes"] / 2**20) for use in ("live", "retained", "reclaimable")] == [3, 2, 1]
    assert usage["complete"]
    assert (choice["volume"], choice["first_snapshot"], choice["freed_bytes"]) == (
        "photos",
        "before",
        2 << 20,
    )
    assert report["retained_complete"]


@pytest.mark.parametrize(("n_inodes", "is_exhausted"), [(1_000, True), (0, False)], ids=["ext4", "btrfs"])
def test_disk_without_inodes_says_so(tmp_path, monkeypatch, capsys, n_inodes, is_exhausted):
    blockstore.open(tmp_path / "store").close()
    stats = os.statvfs(tmp_path)
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((*stats[:5], n_inodes, 0, 0, *stats[8:])))
    assert main.run(["df", "--json", "--store", str(tmp_path / "store")]) == 0
    assert json.loads(capsys.readouterr().out)["disks_without_inodes"] == [1] * is_exhausted
    main.run(["doctor", "--store", str(tmp_path / "store")])
    assert ("can create no files" in capsys.readouterr().out) == is_exhausted


def test_read_only_store_warns_of_its_placeholders(tmp_path, capsys):
    blockstore.open(tmp_path / "store").close()
    for options in ([], ["--read-only"]):
        assert main.run(["df", *options, "--store", str(tmp_path / "store")]) == 0
        assert ("placeholders" in capsys.readouterr().err) == bool(options)
