"""The sorted key container, checked against a sorted list."""

from __future__ import annotations

import random
from bisect import bisect_left, insort

import pytest
from hypothesis import given
from hypothesis import strategies as st

from blockstore.volume.lsm import memtable
from blockstore.volume.lsm.memtable import PART_KEYS, SortedKeys

KEYS = st.binary(max_size=2)


def all_of(order: SortedKeys) -> list[bytes]:
    return [key for part in order.parts_from(b"") for key in part]


@given(st.lists(st.tuples(st.booleans(), KEYS), max_size=200), KEYS)
def test_matches_sorted_list_model(steps: list[tuple[bool, bytes]], start: bytes) -> None:
    order, model = SortedKeys(), list[bytes]()
    for adds, key in steps:
        is_present = key in model
        if adds and not is_present:
            order.add(key)
            insort(model, key)
        elif not adds and is_present:
            order.remove(key)
            model.remove(key)
    assert all_of(order) == model
    assert [key for part in order.parts_from(start) for key in part] == model[bisect_left(model, start) :]


@pytest.mark.parametrize("seed", range(5))
def test_it_splits_and_empties_its_parts(seed: int) -> None:
    numbers = random.Random(seed).sample(range(20 * PART_KEYS), 6 * PART_KEYS)
    keys = [b"%06d" % number for number in numbers]
    order = SortedKeys()
    for key in keys:
        order.add(key)
    assert all_of(order) == sorted(keys)
    parts = order.copy()
    assert all(0 < len(part) <= 2 * PART_KEYS for part in parts)
    assert [key for part in parts for key in part] == sorted(keys)
    for key in keys[::2]:
        order.remove(key)
    assert all_of(order) == sorted(keys[1::2])
    for key in keys[1::2]:
        order.remove(key)
    assert all_of(order) == []


def test_extend_accepts_appended_and_interleaved_keys() -> None:
    order = SortedKeys()
    order.extend([])
    order.extend([b"%06d" % number for number in range(0, 3_000, 2)])
    order.extend([b"%06d" % number for number in range(3_000, 4_000)])
    order.extend([b"%06d" % number for number in range(1, 3_000, 2)])  # a later run's, among the others
    assert all_of(order) == [b"%06d" % number for number in range(4_000)]


def test_copy_is_unaffected_by_later_changes() -> None:
    order = SortedKeys()
    order.extend([b"a", b"b"])
    parts = order.copy()
    order.remove(b"a")
    order.add(b"c")
    assert parts == [[b"a", b"b"]]


@pytest.mark.parametrize("seed", range(10))
def test_parts_that_grow_shrink_and_vanish_keep_the_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memtable, "PART_KEYS", 2)
    rng, order, model = random.Random(seed), SortedKeys(), list[bytes]()
    for _ in range(400):
        new = sorted({b"%02d" % rng.randrange(60) for _ in range(rng.randrange(4))} - set(model))
        if rng.random() < 0.2:
            order.extend(new)
            model = sorted(model + new)
        elif rng.random() < 0.5 and new:
            order.add(new[0])
            model = sorted([*model, new[0]])
        for _ in range(rng.randrange(3)):
            if model:
                gone = rng.choice((model[-1], model[0], rng.choice(model)))
                order.remove(gone)
                model.remove(gone)
        start = b"%02d" % rng.randrange(60)
        assert [key for part in order.parts_from(start) for key in part] == [
            key for key in model if key >= start
        ]
        assert [key for part in order.copy() for key in part] == model
