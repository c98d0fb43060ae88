"""Crashes of real clusters, and a check of their redundancy against the files on their disks."""

from __future__ import annotations

import time
from pathlib import Path

import blockstore
from blockstore.codec.files.fragment_file import DATA_START, piece_crc, piece_seed
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.errors import NotFound
from chaos.file_damage import FragmentFile, read_disk_id, read_fragments
from tests.support.waiting import wait_for, wait_until


def disk_of(node: LocalNode) -> Path:
    return node.directory / "disk-1"


def crash(cluster: LocalCluster) -> None:
    """Kill all nodes, so that none outlives another long enough to take over its volumes."""
    for node in cluster.nodes:
        node.freeze()
    for node in cluster.nodes:
        node.kill()


def scrub(cluster: LocalCluster, store: blockstore.Store) -> None:
    began, n_disks = time.time(), len(cluster.nodes)
    wait_until(lambda: len(store.scrub(begin=True)) == n_disks)  # A node that has just started is skipped.
    wait_until(lambda: sum(disk.finished > began for disk in store.scrub()) == n_disks)


def wait_for_full_redundancy(cluster: LocalCluster, store: blockstore.Store) -> None:
    """Wait until the status is healthy and every sealed chunk has all its fragments intact on the disks."""
    wait_for(
        lambda: _fetch_status_problems(cluster, store) or _read_fragment_problems(cluster, store),
        lambda problems: not problems,
        poll_seconds=0.5,
    )


def _fetch_status_problems(cluster: LocalCluster, store: blockstore.Store) -> list[object]:
    """Return what the status reports, and follow its advice to delete files that were set aside."""
    status = store.status()
    if any(fact.code == "files-unreadable" for fact in status.facts):
        for node in cluster.nodes:
            for path in disk_of(node).glob("fragments/*.unreadable"):
                path.unlink()
    return [*(fact for fact in status.facts if fact.severity), *status.repairs]


def _read_fragment_problems(cluster: LocalCluster, store: blockstore.Store) -> list[object]:
    files = {
        (fragment.header.chunk, read_disk_id(disk)): fragment
        for disk in map(disk_of, cluster.nodes)
        for fragment in read_fragments(disk)
    }
    problems: list[object] = []
    for chunk in sorted({chunk for chunk, _ in files}):
        try:
            [report] = store.explain(str(chunk))
        except NotFound:  # The chunk was dropped.
            continue
        if report.length <= 0:  # An open chunk has no final length yet, and an empty one has no data.
            continue
        for member in report.fragments:
            file = files.get((chunk, member.disk))
            if member.state != "sound" or file is None or _read_intact_bytes(file) < report.length:
                problems.append((report, member, file))
    return problems


def _read_intact_bytes(fragment: FragmentFile) -> int:
    """Return the length of the fragment's prefix that matches its checksums."""
    seed, end = piece_seed(fragment.header.chunk, fragment.header.shard_index), 0
    try:
        with fragment.path.open("rb") as file:
            file.seek(DATA_START)
            for record in fragment.read_records():
                if record.offset != end or piece_crc(seed, end, file.read(record.length)) != record.crc:
                    break
                end += record.length
    except FileNotFoundError:
        return 0
    return end
