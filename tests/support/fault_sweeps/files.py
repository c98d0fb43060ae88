"""The sweep of files: open an incomplete copy of a cleanly closed store, complete it, and open it again.

A case is named `files/DIRECTORIES/ACCIDENT/FILE`. The first open must be complete or report the damage, and
must never give a wrong answer. The second must be complete.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.support.fault_sweeps.images import FileImage, StoreImage, restore, write_files
from tests.support.fault_sweeps.isolation import CaseFailed, run_in_fork
from tests.support.fault_sweeps.workload import inspect_store, prepare_store

_N_RUNS = 3


def _list_accidents(images: list[StoreImage]) -> Iterator[tuple[str, StoreImage]]:
    """Yield the name of each accident and the files that it leaves."""
    *earlier, latest = images
    for name, file in latest.items():
        yield f"remove/{name}", {other: latest[other] for other in latest if other != name}
        versions = {
            f"truncate-{label}": file._replace(size_bytes=size) for label, size in _find_cuts(file).items()
        }
        versions |= {f"older-{run}": image[name] for run, image in enumerate(earlier, 1) if name in image}
        seen = {file}
        for accident, version in versions.items():
            if version not in seen:
                seen.add(version)
                yield f"{accident}/{name}", latest | {name: version}
    # rsync copies a directory's files before its subdirectories.
    rsync = sorted(latest, key=lambda name: (name.split("/")[:-1], name))
    reverse = rsync[::-1]
    by_directory = sorted(reverse, key=lambda name: name.split("/")[:-1])
    for label, order in (("rsync", rsync), ("reverse", reverse), ("newest-first", by_directory)):
        for n_copied, last in enumerate(order, 1):
            yield f"copy-{label}/{last}", {name: latest[name] for name in order[:n_copied]}


def _find_cuts(file: FileImage) -> dict[str, int]:
    """Return lengths that cut off written bytes. Most of a preallocated file is zeros."""
    ends = [offset + len(written) for offset, data in file.extents if (written := data.rstrip(b"\0"))]
    end = max(ends, default=file.size_bytes)
    return {"zero": 0, "half": end // 2, "last-byte": max(0, end - 1)}


class FileSweep:
    """The cases of one prepared store."""

    def __init__(self, root: Path, n_directories: int) -> None:
        self._root, self._n_directories = root, n_directories
        original = root.with_name("original")
        self._store = prepare_store(original, n_directories, n_runs=_N_RUNS)
        shutil.rmtree(original)
        self._accidents = dict(_list_accidents(self._store.images))

    def list_cases(self) -> Iterator[tuple[str, object]]:
        """Yield each case's name, and a value that similar cases share."""
        return ((name, name.rstrip("0123456789")) for name in self._accidents)

    def run_case(self, name: str) -> str:
        """Return the outcome of a case, or raise CaseFailed."""
        return run_in_fork(partial(self._run_case, self._accidents[name]))

    def _run_case(self, damaged: StoreImage) -> str:
        inspect = partial(inspect_store, self._root, self._n_directories, self._store.ledger)
        restore(self._root, damaged)
        first = inspect(_N_RUNS + 1)
        if first.wrong:
            raise CaseFailed(f"The store serves an older state: {first}")
        if (
            first.errors
            and not first.alarms
            and all(error.startswith("Unavailable") for error in first.errors)
        ):
            raise CaseFailed(f"The store times out without reporting damage: {first}")
        intact = self._store.images[-1]
        write_files(self._root, {name: file for name, file in intact.items() if damaged.get(name) != file})
        second = inspect(_N_RUNS + 2)
        if not second.is_complete or second.alarms:
            raise CaseFailed(f"Completing the files did not cure the store: {second}\nBefore: {first}")
        return "complete" if first.is_complete else "reported"
