"""The examples in the quickstart and the guides work as written.

Installation is skipped and fixed ports are replaced by free ones. `make newcomer` runs the README and the
quickstart unchanged. The mount, fsspec and training guides are tested beside those features.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import find_free_ports
from tests.support.doc_examples import follow, prepare_reader, terminals

INSTALLING = re.compile(r"^(sudo apt|make|python3 -m venv|\. venv|pip install)\b.*$", re.MULTILINE)


def run_page(page: str, folder: Path) -> None:
    port = find_free_ports(n_nodes=6)  # the gateway stops before the cluster starts
    first, second = (
        INSTALLING.sub("", text)
        .replace("127.0.0.1:9000", f"127.0.0.1:{port}")
        .replace("blockstore dev ", f"blockstore dev --port {port} ")
        for text in terminals(f"docs/{page}")
    )
    follow(first, second, folder=folder, env=prepare_reader(folder))


def assert_has_copy_of_docs(folder: Path, copy: str) -> None:
    assert (folder / copy / "index.md").read_bytes() == (folder / "docs/index.md").read_bytes()


@pytest.mark.skipif(not (shutil.which("curl") and shutil.which("nbdinfo")), reason="needs curl and nbdinfo")
def test_quickstart(tmp_path: Path) -> None:
    run_page("start/quickstart.md", tmp_path)
    assert_has_copy_of_docs(tmp_path, "docs-from-backup")
    assert_has_copy_of_docs(tmp_path, "docs-from-cluster")


def test_python_guide(tmp_path: Path) -> None:
    run_page("guides/python.md", tmp_path)
    with blockstore.open(tmp_path / "data") as store:
        docs = store.bucket("docs")
        assert [entry.name for entry in docs.list()] == ["b.txt", "counter", "readme.md"]
        assert docs.get("counter") == b"1"
        assert len(list(store.bucket("logs").list())) == 100


def test_objects_guide(tmp_path: Path) -> None:
    run_page("guides/objects.md", tmp_path)
    assert_has_copy_of_docs(tmp_path, "copy")
    with blockstore.open(tmp_path / "data") as store:
        names = {entry.name for entry in store.bucket("files").list()}
    assert {"2026/README.md", "mixed/start/quickstart.md", "mixed/objects.md", "selected/index.md"} <= names
    assert {name.partition("/")[0] for name in names if name.endswith(".png")} == {"docs", "mixed"}


def test_snapshots_guide(tmp_path: Path) -> None:
    run_page("guides/snapshots.md", tmp_path)
    with blockstore.open(tmp_path / "data") as store:
        assert store.bucket("reports").get("sales.txt") == b"good\n"
        assert store.bucket("experiment").get("sales.txt") == b"good\n"
        assert store.file_tree("home").read("/notes.txt") == b"good\n"


def test_versioning_guide(tmp_path: Path) -> None:
    run_page("guides/versioning.md", tmp_path)
    with blockstore.open(tmp_path / "data") as store:
        assert store.bucket("docs").get("2026/report.txt") == b"good\n"
        assert store.bucket("vault").version_info("2026.txt").legal_hold
        assert store.bucket("state").get("state.json") == b"1"


def test_expiry_guide(tmp_path: Path) -> None:
    run_page("guides/expiry.md", tmp_path)
    with blockstore.open(tmp_path / "data") as store:
        assert [rule.id for rule in store.bucket("logs").rules()] == ["rule-1", "rule-2", "raw"]
        assert store.bucket("logs").get("tmp/run.log") == b"scratch\n"


def test_file_trees_guide(tmp_path: Path) -> None:
    run_page("guides/file-trees.md", tmp_path)
    assert_has_copy_of_docs(tmp_path, "restored")
