"""Short-circuit reads from simulated disks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from blockstore.errors import NotFound
from blockstore.runtime.interfaces import Address
from tests.support.simulator.disk import SimDisk


class SimLocalFiles:
    """An `interfaces.LocalFiles` that treats every node as local."""

    def __init__(self, disks: Callable[[], Iterable[SimDisk]]) -> None:
        """Create the reader. `disks` returns the powered disks, whose paths must be unique."""
        self._disks = disks

    def is_local(self, address: Address) -> bool:
        return True

    def read_now(self, path: str, parts: Sequence[tuple[int, memoryview]], *, may_wait: bool = False) -> bool:
        for disk in self._disks():
            folder = f"{disk.path}/"
            if path.startswith(folder) and not (disk.is_unmounted or disk.was_found_gone):
                file = disk.open(path.removeprefix(folder))
                return all(file.read_now(offset, into) for offset, into in parts)
        raise NotFound(f"file {path}")

    def prefetch(self, path: str, offset: int, length: int) -> bool:
        return False  # A simulated disk decides at random what is cached.
