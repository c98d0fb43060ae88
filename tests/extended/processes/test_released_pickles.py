"""Objects that a released client pickled still load and work, and its mirroring classes keep their paths."""

from __future__ import annotations

import dataclasses
import pickle
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.regression.released import pickles
from tests.support.paths import ROOT
from tests.support.processes.release import released

WRITER = Path(pickles.__file__).with_name("write_pickles.py")

PICKLE_MIRRORING_EXPORTS = """
import dataclasses, pickle, sys
import blockstore

values = {}
for name, module in (vars(blockstore).get("_EXPORT_MODULES") or blockstore._PLACES).items():
    if "mirror" in module:
        cls = getattr(blockstore, name)
        fields = {field.name: field.name for field in dataclasses.fields(cls)}
        values[module, name] = cls(**fields), fields
sys.stdout.buffer.write(pickle.dumps(values))
"""


@pytest.mark.parametrize(
    "commit", ["7dafc12", "199d93c", "5685fc84", "1756af66", "198fc47d", "69d78c8f", "f5adc197"]
)
def test_pickles_of_a_connected_store_load_and_work(commit: str, tmp_path: Path) -> None:
    directory = tmp_path / "client"
    with LocalCluster.create(tmp_path / "cluster", 1) as cluster:
        arguments = [str(directory), cluster.location, str(cluster.credentials)]
        subprocess.run([*released(commit), sys.executable, WRITER, *arguments], cwd=tmp_path, check=True)
        subprocess.run([sys.executable, "-m", pickles.__name__, directory], cwd=ROOT, check=True)


@pytest.mark.parametrize(("commit", "n_classes"), [("1756af66", 3), ("198fc47d", 7), ("69d78c8f", 7)])
def test_mirroring_exports_keep_their_module_paths_and_pickles(
    commit: str, n_classes: int, tmp_path: Path
) -> None:
    command = [*released(commit), sys.executable, "-c", PICKLE_MIRRORING_EXPORTS]
    values = pickle.loads(subprocess.check_output(command, cwd=tmp_path))
    assert len(values) == n_classes
    for (module, name), (value, fields) in values.items():
        assert pkgutil.resolve_name(f"{module}:{name}") is getattr(blockstore, name) is type(value)
        assert fields.items() <= dataclasses.asdict(value).items()
