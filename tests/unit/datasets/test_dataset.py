"""`dataset()` where torch is not installed."""

import subprocess
import sys

import pytest

import blockstore
from blockstore.errors import InvalidRequest


def test_missing_torch_error_suggests_install(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.delitem(sys.modules, "blockstore.datasets.torch_data", raising=False)
    with blockstore.open(tmp_path / "store") as store:
        snapshot = store.create_bucket("samples").snapshot("v1")
        with pytest.raises(InvalidRequest, match=r"pip install torch$"):
            snapshot.dataset()


def test_only_dataset_imports_torch():
    program = "import sys, blockstore; blockstore.Snapshot; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0
