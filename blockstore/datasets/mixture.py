"""Weighted mixtures of datasets.

Each dataset has a fixed quota of the slots in an epoch, and the epoch's permutation shuffles the slots. A
dataset fills its slots from an endless repetition of one shuffled order, and continues in the next epoch
where it stopped. The numbers of times that any two of its samples have appeared therefore differ by at most
one after every epoch.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from fractions import Fraction
from functools import partial
from itertools import accumulate
from numbers import Real
from typing import Any

from blockstore.datasets.lazy_names import LazyNames
from blockstore.datasets.selection import Selection
from blockstore.errors import InvalidRequest
from blockstore.models.samples import Permutation, check_integer

MixedName = tuple[int, str]
"""The position of a dataset in the mixture, and the name of one of its samples."""


def compute_quotas(sizes: Sequence[int], weights: Sequence[float] | None, total: int | None) -> list[int]:
    """Return the number of samples that each dataset contributes to an epoch.

    By default, the weights are the sizes, and `total` is the largest number at which no sample repeats.
    """
    if not all(sizes):
        raise InvalidRequest(f"Dataset {sizes.index(0)} of the mixture is empty.")
    weights = list(sizes if weights is None else weights)
    if len(weights) != len(sizes) or not all(map(_is_weight, weights)):
        raise InvalidRequest(f"weights must be {len(sizes)} positive numbers, not {weights}.")
    exact = [Fraction(str(float(weight))) for weight in weights]  # The decimal value: 0.1 is one tenth.
    shares = [weight / sum(exact) for weight in exact]
    if total is None:
        total = min(size // share for size, share in zip(sizes, shares, strict=True))
    check_integer("samples_per_epoch", total)
    targets = [share * int(total) for share in shares]
    quotas = [math.floor(target) for target in targets]
    largest_remainder_first = sorted(range(len(sizes)), key=lambda source: quotas[source] - targets[source])
    for source in largest_remainder_first[: total - sum(quotas)]:
        quotas[source] += 1
    if min(quotas) < 1:
        raise InvalidRequest(
            f"Dataset {quotas.index(min(quotas))} would get none of the {total:,} samples in an epoch. "
            "Increase its weight or samples_per_epoch."
        )
    return quotas


def _is_weight(weight: object) -> bool:
    return isinstance(weight, Real) and 0 < float(weight) < math.inf


class Mixture:
    """The samples of several selections, with a quota for each.

    Attributes:
        names: The names of all samples of the first selection, followed by those of the others.
    """

    def __init__(self, sources: Sequence[Selection], quotas: Sequence[int], seed: int) -> None:
        for source in sources:
            if source.class_to_idx != sources[0].class_to_idx:
                raise InvalidRequest(
                    "The datasets of a mixture have different classes, so their labels would not match. Pass "
                    "labels and the same classes to every dataset()."
                )
        self._sources, self._quotas, self._seed = sources, quotas, seed
        self._first_slots = list(accumulate(quotas, initial=0))
        self._first_names = list(accumulate((len(source.names) for source in sources), initial=0))
        self.names = LazyNames(self._first_names[-1], self._name_at)

    def _name_at(self, number: int) -> str:
        source = bisect_right(self._first_names, number) - 1
        return self._sources[source].names[number - self._first_names[source]]

    def slots(self, epoch: int) -> Sequence[MixedName]:
        """Return the samples of an epoch, before shuffling."""
        # Negative epoch numbers keep these orders independent of the order of the slots.
        orders = [Permutation(len(s.names), self._seed, -1 - i) for i, s in enumerate(self._sources)]
        return LazyNames(self._first_slots[-1], partial(self._slot_at, orders, epoch))

    def _slot_at(self, orders: Sequence[Permutation], epoch: int, slot: int) -> MixedName:
        source = bisect_right(self._first_slots, slot) - 1
        names = self._sources[source].names
        position = epoch * self._quotas[source] + slot - self._first_slots[source]
        return source, names[orders[source][position % len(names)]]

    def read(self, names: list[MixedName]) -> list[Any]:
        """Return the data of these samples, with one read for each dataset."""
        values = {
            source: iter(self._sources[source].read([name for owner, name in names if owner == source]))
            for source in sorted({source for source, _ in names})
        }
        return [next(values[source]) for source, _ in names]

    def complete(self, name: MixedName, data: Any) -> tuple[Any, ...]:
        """Return the sample as its own dataset would."""
        return self._sources[name[0]].complete(name[1], data)
