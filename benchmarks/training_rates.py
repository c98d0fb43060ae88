"""`python -m benchmarks.training_rates [ROUNDS]`: samples a second that two workers of torch's DataLoader
read from stores, plain files, LMDB and WebDataset's tars, in turns; wants `pip install lmdb webdataset`.

10,000 samples of 10 to 200 KB, shuffled. Before each turn, as root, the page cache is dropped. The clock
starts when the workers have begun; what they read is counted and thrown away, alike for all."""

from __future__ import annotations

import gc
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import lmdb
import torch
import webdataset
from torch.utils.data import DataLoader, Dataset

import blockstore
from blockstore.daemon.local_cluster import LocalCluster

N = int(os.environ.get("SAMPLES", "10000"))
NAMES = [f"{number:05}" for number in range(N)]


def content(name: str) -> bytes:
    chance = random.Random(name)
    return chance.randbytes(chance.randrange(10_000, 200_000))


class Files(Dataset):
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def __len__(self) -> int:
        return N

    def __getitem__(self, index: int) -> tuple[str, bytes]:
        return NAMES[index], (self.folder / NAMES[index]).read_bytes()


class Lmdb(Files):
    begun = None

    def __getitem__(self, index: int) -> tuple[str, bytes]:
        if self.begun is None:
            self.begun = lmdb.open(str(self.folder), readonly=True, lock=False, readahead=False).begin()
        return NAMES[index], self.begun.get(NAMES[index].encode())


def count(samples: list[tuple[Any, bytes]]) -> tuple[int, int]:
    return len(samples), sum(len(data) for _, data in samples)


def meet(barrier: Any, _: int) -> None:
    barrier.wait()


def rate(dataset: Any, how: str, shuffle: bool) -> float:
    with suppress(PermissionError):
        os.sync()
        Path("/proc/sys/vm/drop_caches").write_text("3")
    gc.collect()
    barrier = multiprocessing.get_context(how).Barrier(3)
    loader = iter(
        DataLoader(
            dataset, 64, shuffle or None, num_workers=2, collate_fn=count, multiprocessing_context=how,
            worker_init_fn=partial(meet, barrier),
        )
    )  # fmt: skip
    barrier.wait()
    start = time.perf_counter()
    n = sum(n for n, _ in loader)
    taken = time.perf_counter() - start
    assert n == N, n
    return n / taken


def fill(store: blockstore.Store) -> blockstore.Snapshot:
    bucket = store.create_bucket("train")
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda name: bucket.put(name, content(name)), NAMES))
    return bucket.snapshot("v1")


def write_others(folder: Path) -> Iterator[tuple[str, Callable[[int], Any], bool]]:
    """What each is called, its data set for a round, and whether the DataLoader shuffles it."""
    for name in ("files", "lmdb"):
        (folder / name).mkdir()
    with (
        lmdb.open(str(folder / "lmdb"), map_size=1 << 34) as environment,
        environment.begin(write=True) as transaction,
        webdataset.ShardWriter(str(folder / "%02d.tar"), maxsize=1 << 24, verbose=0) as shards,
    ):
        for name in NAMES:
            data = content(name)
            (folder / "files" / name).write_bytes(data)
            transaction.put(name.encode(), data)
            shards.write({"__key__": name, "bin": data})
    tars = sorted(map(str, folder.glob("*.tar")))
    yield "plain files", lambda _: Files(folder / "files"), True
    yield "LMDB", lambda _: Lmdb(folder / "lmdb"), True
    yield (
        "WebDataset",
        lambda number: (
            webdataset.WebDataset(tars, shardshuffle=len(tars), seed=number)
            .shuffle(1_000)
            .to_tuple("__key__", "bin")
        ),
        False,
    )


def of_round(snapshot: blockstore.Snapshot, number: int) -> Any:
    return snapshot.dataset(seed=number)


def main(n_rounds: int = 3) -> None:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(dir=os.environ.get("FOLDER")) as made:
        folder = Path(made)
        with (
            blockstore.open(folder / "store") as store,
            LocalCluster.create(folder / "cluster", 3) as cluster,
        ):
            sources = list(write_others(folder))
            sources.insert(0, ("embedded store", partial(of_round, fill(store)), False))
            with blockstore.connect(cluster.location, credentials=cluster.credentials) as connected:
                three = partial(of_round, fill(connected))
                sources.append(("three daemons", three, False))
                show(sources, n_rounds)
                cluster.nodes[-1].kill()
                show([("three daemons, one dead", three, False)], n_rounds)


def show(sources: list[tuple[str, Callable[[int], Any], bool]], n_rounds: int) -> None:
    rates: dict[tuple[str, str], list[float]] = {}
    for number in range(n_rounds):
        for how in ("fork", "spawn"):
            for name, make, shuffle in sources:
                rates.setdefault((name, how), []).append(rate(make(number), how, shuffle))
                print(name, how, round(rates[name, how][-1]), file=sys.stderr, flush=True)
    for (name, how), found in rates.items():
        print(f"{name:24} {how:6} {statistics.median(found):7,.0f} samples/s "
              f"({min(found):,.0f} to {max(found):,.0f})", flush=True)  # fmt: skip


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
