"""Estimates of what a node's volumes keep on each disk, for `df` and the health checks.

The module performs no I/O. It reads chunk tables but no keys, and only those of volumes that have changed. A
table may change while it is read, so no decision about data may depend on the results. Bytes of doubtful use
never count as reclaimable, because that would hide a full disk.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable

import msgspec

from blockstore.codec.messages import OwnedSpace, Placement
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.runtime.loop.slices import Sliced
from blockstore.volume.chunks.entry import DATA, RUN
from blockstore.volume.chunks.victims import LIVE_SHARE_MAX
from blockstore.volume.journal.state import VolumeState

SURVEY_STEP_CHUNKS, SURVEY_STEP_VOLUMES = 256, 16
SURVEY_SECONDS_PER_CHUNK, SURVEY_SECONDS_PER_VOLUME = 2e-4, 5e-3
"""The pause before a volume is examined again, which limits the survey to about 1% of a core."""
SURVEY_PAUSE_SECONDS_MIN = 0.05
"""Shorter pauses are skipped, so that the figures of a small store are always current."""


class _ChunkSums(msgspec.Struct):
    """The bytes of some chunks, without replicas or parity."""

    referenced: int = 0
    cloned: int = 0
    garbage: int = 0


def _count_chunk(
    state: VolumeState, chunk: ChunkId, by_placement: defaultdict[Placement, _ChunkSums]
) -> None:
    table = state.chunks
    entry = table.find(chunk)
    if entry is None or entry.purpose == RUN:
        return
    sums, size = by_placement[entry.placement], entry.data_bytes
    referenced = min(max(state.find_distinct_bytes(chunk, entry), 0), size)  # Copies count repeatedly.
    sums.referenced += referenced
    if entry.opened <= table.retained_through:
        sums.cloned += size - referenced
    elif referenced < LIVE_SHARE_MAX * size:
        # Unclaimed bytes may belong to a put that is in progress.
        claimed = min(size, entry.named * entry.placement.k) if entry.purpose == DATA else size
        sums.garbage += max(0, claimed - referenced)


def measure_volume(state: VolumeState, *, is_bucket: bool) -> Sliced[list[OwnedSpace]]:
    """Estimate the volume's bytes on each disk.

    The bytes of snapshots and of overridden spans are known only as totals, and are spread evenly.
    """
    by_placement = defaultdict[Placement, _ChunkSums](_ChunkSums)
    for n_read, chunk in enumerate(state.chunks.walk(), 1):
        _count_chunk(state, chunk, by_placement)
        if not n_read % SURVEY_STEP_CHUNKS:
            yield
    total = current = max(1, sum(sums.referenced for sums in by_placement.values()))
    if state.snapshots and state.map.usage.is_known:
        current = min(total, state.map.usage.n_bytes)
        current -= min(current, state.hidden_bytes)
    overridden = min(current, state.overridden_bytes)
    live, retained, reclaimable = Counter[DiskId](), Counter[DiskId](), Counter[DiskId]()
    for n_read, (placement, sums) in enumerate(by_placement.items(), 1):
        share = sums.referenced / total
        for disk in filter(None, placement.disks):
            live[disk] += round(share * (current - overridden) / placement.k)
            retained[disk] += round((sums.cloned + share * (total - current)) / placement.k)
            reclaimable[disk] += round((sums.garbage + share * overridden) / placement.k)
        if not n_read % SURVEY_STEP_CHUNKS:
            yield
    runs = [run.info for run in state.map.runs if state.dead_index_bytes and not run.info.as_of]
    dead_share = min(1.0, state.dead_index_bytes / max(1, sum(run.size for run in runs)))
    for run in runs:
        for placement in run.placements.values():
            n_bytes = round(dead_share * run.size / len(run.placements))
            reclaimable.update(dict.fromkeys(filter(None, placement.disks), n_bytes))
    return [
        OwnedSpace(disk, live[disk], retained[disk], n_bytes, is_bucket * (live[disk] + retained[disk]))
        for disk, n_bytes in reclaimable.items()
    ]


def _version_of(state: VolumeState) -> Hashable:
    """Return a value that changes with the estimate. Purging frees bytes without a journal record."""
    estimates = (
        state.overridden_bytes,
        state.hidden_bytes,
        state.dead_index_bytes,
        state.count_distinct_bytes(),
    )
    return state.sequence, *estimates, state.map.usage.is_known, *state.chunks.totals().values()


class _SurveyedVolume(msgspec.Struct):
    state: VolumeState
    is_bucket: bool
    is_hibernating: bool = False
    version: Hashable = None
    examined_at: float = 0.0
    disks: list[OwnedSpace] = msgspec.field(default_factory=list[OwnedSpace])


class SpaceSurvey:
    """The sums over a node's volumes. Reading them visits no volume."""

    def __init__(self) -> None:
        self.n_measured = 0
        self._volumes: dict[VolumeId, _SurveyedVolume] = {}
        self._changing: dict[VolumeId, _SurveyedVolume] = {}
        self._sums: dict[DiskId, OwnedSpace] = {}

    def totals(self) -> tuple[OwnedSpace, ...]:
        return tuple(self._sums.values())

    def on_phase(self, state: VolumeState, *, is_bucket: bool, is_hibernating: bool) -> None:
        """Follow a volume's changes, or examine it one last time if it has started to hibernate."""
        surveyed = self._volumes.setdefault(state.volume, _SurveyedVolume(state, is_bucket))
        surveyed.state, surveyed.is_hibernating = state, is_hibernating
        self._changing[state.volume] = surveyed

    def remove(self, volume: VolumeId) -> None:
        self._changing.pop(volume, None)
        if (surveyed := self._volumes.pop(volume, None)) is not None:
            self.n_measured -= surveyed.version is not None
            self._add(surveyed.disks, -1)

    def update(self, wall: float) -> Sliced[None]:
        """Measure the volumes that are due. An idle store pauses its monotonic clock, but not `wall`."""
        due = [volume for volume, surveyed in self._changing.items() if self._is_due(surveyed, wall)]
        for n_examined, volume in enumerate(due, 1):
            if volume in self._changing:
                yield from self._examine(volume, wall)
            if not n_examined % SURVEY_STEP_VOLUMES:
                yield

    def _is_due(self, surveyed: _SurveyedVolume, wall: float) -> bool:
        pause = SURVEY_SECONDS_PER_CHUNK * len(surveyed.state.chunks)
        pause += SURVEY_SECONDS_PER_VOLUME * len(self._changing)
        is_rested = abs(wall - surveyed.examined_at) >= pause
        return is_rested or surveyed.version is None or pause < SURVEY_PAUSE_SECONDS_MIN

    def _examine(self, volume: VolumeId, wall: float) -> Sliced[None]:
        surveyed = self._changing[volume]
        surveyed.examined_at, version = wall, _version_of(surveyed.state)
        if surveyed.is_hibernating:
            del self._changing[volume]
        if version == surveyed.version:
            return
        disks = yield from measure_volume(surveyed.state, is_bucket=surveyed.is_bucket)
        if self._volumes.get(volume) is surveyed:
            self.n_measured += surveyed.version is None
            self._add(disks, 1)
            self._add(surveyed.disks, -1)
            surveyed.version, surveyed.disks = version, disks

    def _add(self, disks: list[OwnedSpace], sign: int) -> None:
        for part in disks:
            empty = OwnedSpace(part.disk)
            old = self._sums.get(part.disk, empty)
            self._sums[part.disk] = OwnedSpace(
                part.disk,
                old.live_bytes + sign * part.live_bytes,
                old.retained_bytes + sign * part.retained_bytes,
                old.reclaimable_bytes + sign * part.reclaimable_bytes,
                old.bucket_bytes + sign * part.bucket_bytes,
            )
            if self._sums[part.disk] == empty:
                del self._sums[part.disk]
