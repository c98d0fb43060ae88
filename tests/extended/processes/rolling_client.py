"""A program that uses a store while its nodes are replaced, under whatever release it is started with.

    rolling_client.py use   STORE CREDENTIALS DIRECTORY/NAME   until standard input ends
    rolling_client.py check STORE CREDENTIALS DIRECTORY        all that any client was told is safe

Each write is a line in DIRECTORY/NAME once it is acknowledged: `object`, `version` (of an object that is
written again and again), `block`, `snapshot` or `clone`, and a number. Every byte follows from NAME and the
number, so nothing else is remembered. The previous release must have every name that is imported.
The fragments of a chunk take 64 MiB each, however small it is, so the policies are frugal.
"""

from __future__ import annotations

import random
import select
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import blockstore

SIZES = (10, 3_000, 60_000, 10, 200_000)
"""In the journal with others, alone, and past it."""

BLOCK_BYTES = 4096
BLOCKS = 64
PAUSE_SECONDS = 0.05
"""Between rounds: nodes that start need the processors more."""


def content(name: str, what: str, number: int) -> bytes:
    size = BLOCK_BYTES if what == "block" else SIZES[number % len(SIZES)]
    return random.Random(f"{name} {what} {number}").randbytes(size)


def lines(path: Path) -> list[tuple[str, int]]:
    """What a client was told so far; a line that is still being written is left out."""
    whole, _, _ = path.read_text().rpartition("\n")
    return [(what, int(number)) for what, number in (line.split() for line in whole.splitlines())]


def bucket_of(name: str) -> str:
    return f"bucket-{name}"


def use(store: blockstore.Store, path: Path) -> None:
    name = path.name
    bucket = store.create_bucket(bucket_of(name), policy="ec(2,1)")
    device = store.create_block_device(f"device-{name}", BLOCKS * BLOCK_BYTES, policy="replicated(2)")
    with path.open("w", buffering=1) as told:
        longest, last = 0.0, time.monotonic()

        def tell(what: str, number: int) -> None:
            nonlocal longest, last
            longest, last = max(longest, time.monotonic() - last), time.monotonic()
            print(what, number, file=told)

        for number in rounds():
            bucket.put(f"object {number}", content(name, "object", number))
            tell("object", number)
            bucket.put("version", content(name, "version", number))
            tell("version", number)
            device.write(number % BLOCKS * BLOCK_BYTES, content(name, "block", number))
            tell("block", number)
            if number % 20 == 0:
                bucket.snapshot(f"s{number}")
                tell("snapshot", number)
            if number == 0:
                bucket.clone(f"s{number}", f"clone-{name}-{number}").put("own", content(name, "own", number))
                tell("clone", number)
            look_back(store, path.parent)
    print(f"{name}: the longest pause between two acknowledgements was {longest:.1f} s")


def rounds() -> Iterator[int]:
    number = 0
    while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
        yield number
        number += 1


def look_back(store: blockstore.Store, directory: Path) -> None:
    """One object of each client, whichever release wrote it."""
    for path in directory.iterdir():
        objects = [number for what, number in lines(path) if what == "object"]
        if objects:
            number = random.choice(objects)
            got = store.bucket(bucket_of(path.name)).get(f"object {number}")
            assert got == content(path.name, "object", number), f"object {number} of {path.name}"


def check(store: blockstore.Store, directory: Path) -> None:
    for path in directory.iterdir():
        name, told = path.name, lines(path)
        by_kind = {what: [number for kind, number in told if kind == what] for what, _ in told}
        bucket = store.bucket(bucket_of(name))

        def is_right(got: bytes, what: str, number: int, name: str = name) -> None:
            assert got == content(name, what, number), f"{what} {number} of {name}"

        objects = by_kind["object"]
        for number, got in zip(objects, bucket.read_many(f"object {one}" for one in objects), strict=True):
            is_right(got, "object", number)
        is_right(bucket.get("version"), "version", by_kind["version"][-1])
        for number in by_kind["snapshot"]:
            is_right(bucket.at(f"s{number}").get("version"), "version", number)
        for number in by_kind["clone"]:
            clone = store.bucket(f"clone-{name}-{number}")
            is_right(clone.get("version"), "version", number)
            is_right(clone.get("own"), "own", number)
        device = store.block_device(f"device-{name}")
        for number in by_kind["block"][-BLOCKS:]:
            is_right(device.read(number % BLOCKS * BLOCK_BYTES, BLOCK_BYTES), "block", number)


def main() -> None:
    began = time.monotonic()
    command, location, credentials, told = sys.argv[1:]
    with blockstore.connect(location, credentials=credentials) as store:
        {"use": use, "check": check}[command](store, Path(told))
    print(f"{command} {time.monotonic() - began:.1f} s", blockstore.__file__)


if __name__ == "__main__":
    main()
