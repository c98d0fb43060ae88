"""The rules for groups, splits and the quotas of mixtures."""

from __future__ import annotations

from collections import defaultdict
from random import Random

import pytest

from blockstore.datasets.mixture import compute_quotas
from blockstore.datasets.selection import Grouping, is_validation, split_key
from blockstore.errors import InvalidRequest


def test_a_scan_finds_the_same_groups_as_a_dictionary() -> None:
    random, suffixes = Random(0), [".seg.png", "_m.png", ".png", ".jpg"]  # Longest first.
    for _ in range(200):
        stems = [
            "".join(random.choices(["a", "-1", ".", "/", ".seg", ".k", "é"], k=k % 4)) for k in range(20)
        ]
        names = sorted({stem + random.choice([*suffixes, ".x"]) for stem in stems * 3})
        expected = defaultdict[str, dict[str, int]](dict)
        for number, name in enumerate(names):
            if suffix := next(filter(name.endswith, suffixes), None):
                expected[name.removesuffix(suffix)][suffix] = number
        grouping = Grouping(["jpg", "png", "seg.png", "_m.png"])
        assert sorted(grouping.scan(enumerate(names)), key=lambda group: group.stem) == sorted(
            expected.items()
        )


def test_the_split_key_drops_extensions_but_not_numbers() -> None:
    assert {split_key(f"v.x/a{end}") for end in ("", ".JPG", ".mp4", ".seg.png")} == {"v.x/a"}
    names = ["img.0001.jpg", "1.2.840.7.dcm", "1.2.840.7", "img.3fa9.jpg"]
    assert list(map(split_key, names)) == ["img.0001", "1.2.840.7", "1.2.840.7", "img.3fa9"]


def test_the_split_never_changes() -> None:
    assert [number for number in range(60) if is_validation(f"cats/{number}.jpg", 0.1)] == [22, 37, 40, 49]
    assert 1_900 < sum(is_validation(str(number), 0.2) for number in range(10_000)) < 2_100


@pytest.mark.parametrize(
    ("weights", "total", "expected"),
    [
        (None, None, [900, 100]),
        ([0.9, 0.1], None, [900, 100]),
        ([0.75, 0.25], None, [300, 100]),
        ([3, 1], 1_200, [900, 300]),
        ([1, 2], 10, [3, 7]),
    ],
)
def test_quotas_follow_the_weights(
    weights: list[float] | None, total: int | None, expected: list[int]
) -> None:
    assert compute_quotas([900, 100], weights, total) == expected


def test_default_quotas_never_repeat_a_sample() -> None:
    random = Random(0)
    for _ in range(300):
        sizes = [random.randint(20, 99) for _ in range(3)]
        quotas = compute_quotas(sizes, [random.uniform(1, 9) for _ in sizes], None)
        assert all(quota <= size for quota, size in zip(quotas, sizes, strict=True))


@pytest.mark.parametrize("weights", [[1], [1, 0], [1, -1], [1, float("nan")], [1, "1"], [1, 1e-9]])
def test_invalid_weights_are_refused(weights: list[float]) -> None:
    with pytest.raises(InvalidRequest):
        compute_quotas([900, 100], weights, None)
