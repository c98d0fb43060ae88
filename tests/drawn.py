"""Which seeds and variants does `make test` try? Others for each state of the source, and always the same for
the same state.

So a failure shows again as long as nothing is changed, and over the days far more seeds are tried than in any
one run. `make soak` draws at random."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Sequence
from functools import cache
from pathlib import Path
from typing import TypeVar
from zlib import crc32

import pytest

T = TypeVar("T")

ROOT = Path(__file__).parents[1]
FOLDERS = ("blockstore", "cli", "tests")
SEEDS = 10**9


@cache
def source_number() -> int:
    """Of the source as it is."""
    digest = hashlib.sha256()
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.py")):
            digest.update(f"{path.relative_to(ROOT)}\0".encode())
            digest.update(path.read_bytes())
    return int.from_bytes(digest.digest()[:8]) % SEEDS


def is_make_test() -> bool:
    """It spreads tests over workers; who names tests to pytest gets all of them."""
    return "PYTEST_XDIST_WORKER" in os.environ


def drawn_number(of: str) -> int:
    """What draws for one test says nothing of another."""
    return crc32(f"{of} {source_number()}".encode())


def one_of(variants: Sequence[T]) -> Sequence[T]:
    """For costly tests whose variants have most of their way in common: `make test` goes one of them."""
    return some_of(variants, 1)


def some_of(variants: Sequence[T], n: int) -> Sequence[T]:
    """`make test` goes `n` of them."""
    if not is_make_test():
        return variants
    first = drawn_number(repr(variants))
    return [variants[(first + number) % len(variants)] for number in range(n)]


def leave_out(config: pytest.Config, items: list[pytest.Item], left_out: Collection[pytest.Item]) -> None:
    """`make test` does not run these now."""
    if left_out:
        config.hook.pytest_deselected(items=left_out)
        gone = set(left_out)
        items[:] = [item for item in items if item not in gone]


def drawn_seeds(n: int) -> range:
    return range(source_number(), source_number() + n)
