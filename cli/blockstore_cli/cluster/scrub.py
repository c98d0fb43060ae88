"""The `cluster scrub` command, which verifies the checksums on every disk."""

from __future__ import annotations

import time
from typing import Any

import click

import blockstore
from blockstore.ids import DiskId
from blockstore_cli.output import ProgressLine, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings

POLL_SECONDS = 0.5
REPAIR_POLLS = 120
"""Damage is repaired or reported as a loss only after the scrub, so the command waits a minute for either."""

LOSS_CODES = ("data-lost", "volume-damaged", "writes-lost")
"""Health codes of losses that a scrub can miss, because it verifies only the fragments that still exist."""


@click.command("scrub", cls=StoreCommand, epilog=example("blockstore cluster scrub --wait"))
@click.option("--wait", is_flag=True, help="Wait until every disk has been scrubbed.")
def scrub(wait: bool) -> None:
    """Verify the checksums of all stored data now.

    Scrubbing also runs automatically every two weeks. Damaged data is repaired from other replicas or
    fragments. The exit code is 75 if offline nodes were skipped. With --wait, it is 74 if data is lost, and
    75 if damage is still not repaired a minute after the scrub.
    """
    with settings().open() as store:
        status = store.status()
        offline = [node.node for node in status.nodes if not node.live]
        for node in offline:
            print_notice(f"Skipping the disks of node {node}, which is offline.")
        started = {disk.disk: disk for disk in store.scrub(begin=True)}
        disks = _wait(store, started) if wait else store.scrub()
        losses, is_repairing = _wait_for_repair(store, disks) if wait else (_describe_losses(status), False)
    found = {disk.disk: _count_found(started.get(disk.disk, disk), disk) for disk in disks}
    n_damaged = sum(found.values())
    report: dict[str, Any] = {
        "disks": [
            {
                "disk": disk.disk, "bytes": disk.total_bytes, "read_bytes": disk.read_bytes,
                "finished": disk.finished, "damaged": disk.n_damaged, "found": found[disk.disk],
            }
            for disk in disks
        ]
    }  # fmt: skip
    counted = f"{len(disks)} disk{'' if len(disks) == 1 else 's'}"
    if not wait:
        print_result(
            report,
            f"Scrubbing {counted} in the background. `blockstore cluster status` will report any damage.",
        )
    elif n_damaged:
        print_result(
            report,
            f"Scrubbed {counted} and found {n_damaged} damaged fragment{'' if n_damaged == 1 else 's'}. "
            "Run `blockstore cluster status` to follow the repair.",
        )
    elif losses:
        print_result(
            report,
            f"Scrubbed {counted}. The remaining fragments are intact, but some data is lost or unreadable. "
            "Run `blockstore cluster status` for advice.",
        )
    else:
        print_result(report, f"Scrubbed {counted} and found no damage.")
    for loss in losses:
        print_notice(loss)
    if wait and losses:
        click.get_current_context().exit(blockstore.Corrupt.exit_code)
    if offline or is_repairing:
        click.get_current_context().exit(blockstore.Unavailable.exit_code)


def _describe_losses(status: blockstore.Status) -> list[str]:
    return [f"{check.code}: {check.what}" for check in status.facts if check.code in LOSS_CODES]


def _wait_for_repair(store: blockstore.Store, disks: list[blockstore.DiskScrub]) -> tuple[list[str], bool]:
    """Return the losses, and True if it is still unknown whether the damage on `disks` can be repaired."""
    for _ in range(REPAIR_POLLS):
        losses = _describe_losses(store.status())
        if losses or not any(disk.n_damaged for disk in disks):
            return losses, False
        time.sleep(POLL_SECONDS)
        disks = store.scrub()
    return [], True


def _count_found(before: blockstore.DiskScrub, after: blockstore.DiskScrub) -> int:
    """Return the number of fragments that were damaged during the scrub, even if they are repaired now."""
    return max(after.n_damaged, before.n_damaged + max(after.n_found - before.n_found, 0))


def _wait(store: blockstore.Store, started: dict[DiskId, blockstore.DiskScrub]) -> list[blockstore.DiskScrub]:
    """Wait until the started scrubs have finished, and return each disk's last report.

    Raises `Unavailable` if a node stopped or restarted before its disks had finished.
    """

    def is_unfinished(disk: blockstore.DiskScrub) -> bool:
        return disk.disk in started and disk.finished <= started[disk.disk].finished

    latest = dict(started)
    progress = ProgressLine("disks scrubbed:", len(started), 0)
    try:
        while True:
            disks = {disk.disk: disk for disk in store.scrub()}
            latest.update(disks)
            in_progress = [disk for disk in disks.values() if is_unfinished(disk)]
            progress.n_bytes = sum(disk.total_bytes for disk in disks.values())
            read = progress.n_bytes - sum(disk.total_bytes - disk.read_bytes for disk in in_progress)
            progress.advance(len(disks) - len(in_progress) - progress.items, read - progress.bytes)
            if all(disk.is_paced for disk in in_progress):
                break
            time.sleep(POLL_SECONDS)
    except KeyboardInterrupt:
        print_notice("The scrub continues in the background.")
        raise
    finally:
        progress.end()
    if interrupted := [str(disk.disk) for disk in latest.values() if is_unfinished(disk)]:
        raise blockstore.Unavailable(
            "The scrub is incomplete, because the nodes of these disks restarted or stopped responding: "
            f"{', '.join(interrupted)}."
        ).with_remedy("Check `blockstore cluster status`, and scrub again.")
    return list(latest.values())
