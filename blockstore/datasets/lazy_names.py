"""A sequence whose items are computed on access."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import SupportsIndex, overload


class LazyNames[T](Sequence[T]):
    """A read-only sequence of `n` sample names. A slice is a list."""

    def __init__(self, n: int, name_at: Callable[[int], T]) -> None:
        self._numbers, self._name_at = range(n), name_at

    def __len__(self) -> int:
        return len(self._numbers)

    @overload
    def __getitem__(self, index: SupportsIndex) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: SupportsIndex | slice) -> T | list[T]:
        if isinstance(index, slice):
            return [self._name_at(number) for number in self._numbers[index]]
        try:
            number = self._numbers[index]
        except IndexError:
            raise IndexError(f"There is no sample {index} in a dataset of {len(self):,} samples.") from None
        return self._name_at(number)

    def __repr__(self) -> str:
        return f"<{len(self):,} sample names>"
