"""Recognizing the files that the ranks of an MPI job may write together.

Parallel HDF5 lets one rank overwrite another's fill values after only a barrier. If both writes were
buffered, the fill values could be stored last. Writes to such files are therefore synchronous.
"""

from __future__ import annotations

import os
from pathlib import Path

import trio

RANK_VARIABLES = (b"PMI_RANK=", b"PMI_ID=", b"PMIX_RANK=", b"OMPI_COMM_WORLD_RANK=", b"PALS_RANKID=")
"""The variables that MPI launchers set for each rank."""
HDF5_SUFFIXES = (b".h5", b".hdf", b".hdf5", b".nc", b".nc4")


async def is_parallel_writer(pid: int, flags: int, name: bytes) -> bool:
    """Return True if an MPI rank opens a file as HDF5 does, for reading and writing.

    If the caller cannot be inspected, as in another PID namespace, the end of `name` decides.
    """
    if flags & (os.O_ACCMODE | os.O_APPEND) != os.O_RDWR:
        return False
    # The read takes the caller's memory lock, which another thread may hold while it waits for this mount.
    variables = await trio.to_thread.run_sync(_read_environment, pid, abandon_on_cancel=True) if pid else None
    if variables is None:
        return name.lower().endswith(HDF5_SUFFIXES)
    return any(variable.startswith(RANK_VARIABLES) for variable in variables)


def _read_environment(pid: int) -> list[bytes] | None:
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return None
