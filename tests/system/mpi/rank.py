"""One rank of an MPI job: `mpiexec -n N python rank.py MOUNT_1 ... MOUNT_N`.

Rank 0 reads one JSON request per line. All ranks then write the requested file together and read it back,
each through its own mount. Rank 0 responds with the SHA-256 of the file as each rank sees it. The job uses no
file system prefix, atomic mode or explicit sync.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path

import h5py
import numpy as np
from mpi4py import MPI

WORLD = MPI.COMM_WORLD
RANK = WORLD.rank
HINTS = MPI.Info.Create({"cb_config_list": "*:*"})
"""Makes every rank an aggregator, as on separate machines. Otherwise, rank 0 does all collective writes."""

TIMER_SLACK_NANOSECONDS = 1_000_000
"""Lengthens the microsecond for which a waiting rank sleeps between polls."""


def write_mpi_io(path: Path, rows: np.ndarray, midway: Callable[[], None]) -> None:
    """Write the rows independently, and then collectively as interleaved columns."""
    file = MPI.File.Open(WORLD, str(path), MPI.MODE_CREATE | MPI.MODE_WRONLY, HINTS)
    file.Set_size(0)
    file.Write_at(RANK * rows[RANK].nbytes, rows[RANK])
    midway()
    column = MPI.INT64_T.Create_resized(0, WORLD.size * rows.itemsize).Commit()
    file.Set_view(rows.nbytes + RANK * rows.itemsize, MPI.INT64_T, column)
    file.Write_all(rows[RANK])
    file.Close()
    column.Free()


def verify_mpi_io(path: Path, rows: np.ndarray) -> None:
    file = MPI.File.Open(WORLD, str(path), MPI.MODE_RDONLY, HINTS)
    content = np.zeros(file.Get_size(), np.uint8)
    file.Read_at(0, content)
    file.Close()
    np.testing.assert_array_equal(content.view(rows.dtype), np.append(rows, rows.T))


def write_hdf5(path: Path, rows: np.ndarray, midway: Callable[[], None]) -> None:
    """Write a contiguous dataset independently, and then a chunked one collectively.

    One rank fills a chunk and another one overwrites it, and HDF5 does not sync in between.
    """
    file = h5py.File(path, "w", driver="mpio", comm=WORLD, info=HINTS)
    file.create_dataset("rows", rows.shape, rows.dtype)[RANK] = rows[RANK]
    midway()
    columns = file.create_dataset("columns", rows.T.shape, rows.dtype, chunks=True, fillvalue=7)
    with columns.collective:
        columns[:, RANK] = rows[RANK]
    file.close()


def verify_hdf5(path: Path, rows: np.ndarray) -> None:
    with h5py.File(path, "r", driver="mpio", comm=WORLD, info=HINTS) as file:
        stored_rows, stored_columns = file["rows"][:], file["columns"][:]
    np.testing.assert_array_equal(stored_rows, rows)
    np.testing.assert_array_equal(stored_columns, rows.T)


LIBRARIES = {
    "mpi-io": (write_mpi_io, verify_mpi_io),
    "hdf5": (write_hdf5, verify_hdf5),
}


def receive() -> dict | None:
    return WORLD.bcast(json.loads(sys.stdin.readline()) if RANK == 0 else None)


def respond(value: str) -> None:
    values = WORLD.gather(value)
    if RANK == 0:
        print(json.dumps(values), flush=True)


def pause() -> None:
    respond("paused")
    receive()


def write_and_verify(
    library: str, name: str, seed: int, row_length: int, mkdir_rank: int | None, pauses: bool
) -> None:
    path = Path(name)
    rows = np.random.default_rng(seed).integers(1, 2**63, (WORLD.size, row_length))
    write, verify = LIBRARIES[library]
    if mkdir_rank == RANK:
        path.parent.mkdir()
    WORLD.Barrier()
    write(path, rows, pause if pauses else lambda: None)
    WORLD.Barrier()
    verify(path, rows)
    respond(hashlib.sha256(path.read_bytes()).hexdigest())


if __name__ == "__main__":
    Path("/proc/self/timerslack_ns").write_text(str(TIMER_SLACK_NANOSECONDS))
    os.chdir(sys.argv[1 + RANK])
    try:
        while request := receive():
            write_and_verify(**request)
    except Exception:
        traceback.print_exc()
        os._exit(1)  # A normal exit closes the files, which would wait for the other ranks.
