"""Health checks for takeovers that wait for journal members, and for writes that a takeover has lost."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence

from blockstore.codec.files.control_record import DELETED, VolumeRecord
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.state.views import Views
from blockstore.errors import kind_words
from blockstore.formatting import format_size
from blockstore.ids import NodeId, VolumeId

VOLUME_WAITING = HealthCode("volume-waiting", "volume", Concern.READS, blocks_reads=True)
WRITES_LOST = HealthCode(
    "writes-lost", "volume", Concern.LOSS, remedy="Repeat or restore those writes.", blocks_reads=True
)


def describe_awaited(nodes: Sequence[NodeId]) -> str:
    """Return a phrase such as "node 2 or node 3"."""
    return " or ".join(f"node {node}" for node in nodes)


def check_waiting_volumes(views: Views, waiting: Mapping[VolumeId, Sequence[NodeId]]) -> Iterator[Finding]:
    """Yield a health finding for each volume whose takeover waits for one of the given nodes."""
    for volume_id, nodes in sorted(waiting.items()):
        if (volume := views.volume(volume_id)) is not None:
            yield VOLUME_WAITING.finding(
                volume.name,
                severity="danger",
                what=f"{_describe(volume)} is waiting for {describe_awaited(nodes)}.",
                impact="Requests to the volume wait. Only one copy of its latest writes is available, and "
                "that copy may be incomplete.",
                recovery="The volume continues when a second copy is available, or when the other disks are "
                "declared lost.",
                action=f"Start {describe_awaited(nodes)}, with all its disks. To continue from the one copy "
                f"and risk losing the latest writes, run `{_command(volume)}`.",
            )


def check_lost_writes(views: Views) -> Iterator[Finding]:
    """Yield a health finding for each volume with acknowledged writes beyond the end of its journal."""
    for volume in views.volumes():
        disputed = [seal for seal in volume.unconfirmed if seal.lost_bytes]
        if disputed:
            locations = ", ".join(
                f"{format_size(seal.lost_bytes)} of chunk {seal.chunk} on disk {seal.disk}"
                for seal in disputed
            )
            yield WRITES_LOST.finding(
                volume.name,
                severity="danger",
                what=f"{_describe(volume)} has lost acknowledged writes, because it continued from an "
                "incomplete copy of its journal.",
                impact="The last writes and snapshots before that takeover were undone. The volume can be "
                "read and written, and later backups lack them too.",
                recovery=f"The journal records are retained, but cannot be applied any more: {locations}.",
                action="Find `journal-unconfirmed` in `blockstore cluster events`, and replace the disk that "
                "it names. Repeat the lost writes, or restore them from a backup made before that event. "
                f"Then run `{_command(volume)} --discard` to delete the records.",
            )


def _describe(volume: VolumeRecord) -> str:
    kind = "deleted volume" if volume.kind == DELETED else kind_words(volume.kind)
    return f"{kind.capitalize()} {volume.name!r}"


def _command(volume: VolumeRecord) -> str:
    return f"blockstore cluster accept-loss {shlex.quote(volume.name)}"
