"""One scrub repairs bit flips and swapped, truncated and zeroed files on all disks of six daemons."""

from __future__ import annotations

import os
import random
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import blockstore
from blockstore.codec.files.fragment_file import HEADER_BYTES, SlotState, decode_header
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from blockstore_cli.dev import wait_until_settled
from chaos.bit_rot import data_extents, fragment_files
from tests.support.waiting import wait_until

N_FLIPS = 2_000
TOLERATED = 2
"""The number of damaged fragments per chunk that both policies tolerate."""
POLICIES = {
    f"{kind}-{number}": policy
    for kind, policy in (("coded", "ec(4,2)"), ("copies", "replicated(3)"))
    for number in range(2)
}
N_VALUES = 8


def fragments(cluster: LocalCluster) -> Iterator[tuple[ChunkId, Path]]:
    """Yield the sealed fragments. Open ones are still in use by journals and clients."""
    for node in cluster.nodes:
        for path in fragment_files(node.directory / "disk-1"):
            with path.open("rb") as file:
                header = decode_header(file.read(HEADER_BYTES), DiskId(int(node.node)), int(path.name))
            if header is not None and header.state == SlotState.SEALED:
                yield header.chunk, path


def flip_bits(paths: list[Path], rng: random.Random) -> None:
    for _ in range(N_FLIPS):
        path = rng.choice(paths)
        start, end = rng.choice(data_extents(path))
        with path.open("r+b") as file:
            at = rng.randrange(start, end)
            file.seek(at)
            byte = file.read(1)[0]
            file.seek(at)
            file.write(bytes((byte ^ 1 << rng.randrange(8),)))


def damage_files(paths: list[Path], rng: random.Random) -> None:
    """Truncate, zero or swap the given files."""
    for index, path in enumerate(paths):
        match index % 4:
            case 0:
                os.truncate(path, rng.randrange(8 * KiB, path.stat().st_size // 4))
            case 1:
                path.write_bytes(bytes(path.stat().st_size))
            case 2 if index + 1 < len(paths):
                other = paths[index + 1]
                content, other_content = path.read_bytes(), other.read_bytes()
                path.write_bytes(other_content)
                other.write_bytes(content)
            case _:
                continue


def test_two_thousand_flips_and_swapped_files_are_healed_by_one_scrub(tmp_path: Path) -> None:
    rng = random.Random(7)
    values = {
        f"{number}": rng.randbytes(rng.choice((4 * MiB, 700 * KiB, 6 * MiB))) for number in range(N_VALUES)
    }
    with LocalCluster.create(tmp_path / "cluster", 6, security="plain") as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            for name, policy in POLICIES.items():
                bucket = store.create_bucket(name, policy=policy)
                for key, value in values.items():
                    bucket.put(key, value)
        for node in cluster.nodes:  # The next owners seal the open chunks.
            node.kill()
            node.start()
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:

            def heal() -> None:
                began = time.time()
                # A node that has just started may briefly appear down and be skipped.
                wait_until(lambda: len(store.scrub(begin=True)) == len(cluster.nodes))
                wait_until(lambda: sum(disk.finished > began for disk in store.scrub()) == len(cluster.nodes))
                # Status learns of the damage only with the next heartbeat, so ask the disks first.
                wait_until(lambda: [disk.n_damaged for disk in store.scrub()] == [0] * len(cluster.nodes))
                wait_until(lambda: store.status().severity == 0)

            def read_all() -> None:
                for name in POLICIES:
                    bucket = store.bucket(name)
                    assert {key for key, value in values.items() if bucket.get(key) != value} == set()

            heal()
            for damage in (flip_bits, damage_files):
                members = defaultdict[ChunkId, list[Path]](list)
                for chunk, path in fragments(cluster):
                    members[chunk].append(path)
                chosen = list[Path]()
                hit = Counter[Path]()
                # The widest chunks come last, to even out the damage.
                for paths in sorted(members.values(), key=len):
                    chosen += sorted(paths, key=lambda path: (hit[path.parent], rng.random()))[:TOLERATED]
                    hit = Counter(path.parent for path in chosen)
                assert hit.keys() == {path.parent for paths in members.values() for path in paths}
                assert len(hit) >= len(cluster.nodes) - 1  # A slow node may hold no fragments.
                damage(chosen, rng)
                read_all()
                heal()
            for node in cluster.nodes[:TOLERATED]:
                node.kill()
            read_all()
