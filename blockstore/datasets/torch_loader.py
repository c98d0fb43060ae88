"""A `DataLoader` that tracks its position in the epoch. Only `torch_data.py` imports this module."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader

from blockstore.datasets import frameworks


class SampleLoader(DataLoader):  # type: ignore[misc]  # torch need not be installed, so it has no types
    """A resumable `DataLoader`, as returned by `SampleStream.loader`.

    Each complete loop advances the dataset to the next epoch. After an incomplete loop, the next one starts
    from the same position again, so looking at the first batch does not consume it.
    """

    @property
    def dataset(self) -> Any:
        """The dataset. Accelerate reads this attribute to build a loader that would replace this one."""
        frameworks.check_not_being_prepared()
        return self.__dict__["dataset"]

    @dataset.setter
    def dataset(self, dataset: Any) -> None:
        self.__dict__["dataset"] = dataset  # Lightning looks for a loader's arguments in `vars`.

    def __iter__(self) -> Iterator[Any]:
        self.dataset._rewind()
        yield from self.dataset.batches(self)

    def state_dict(self) -> dict[str, str | int]:
        """Return the position after the last batch received. Any process of any later run can load it."""
        state: dict[str, str | int] = self.dataset._next_state()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Make the next loop start at a position that `state_dict` returned.

        Raises:
            InvalidRequest: The state was saved with a different dataset.
        """
        self.dataset.load_state_dict(state)

    def _untracked(self) -> Iterator[Any]:
        batches: Iterator[Any] = super().__iter__()
        return batches
