"""A model of S3's versioning rules, and random operations that are applied to it and to a bucket."""

from __future__ import annotations

import copy
import random
from collections import Counter
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from blockstore.client import version_changes, versions
from blockstore.codec.messages import NULL_ID, ListVersions
from blockstore.codec.versions import COMPLIANCE, GOVERNANCE, is_head, object_key
from blockstore.errors import NotFound, ObjectLocked, QuotaExceeded

T = 120.0
NAMES = ("a", "a/x", "a/y", "ab", "z" * 1_024)
FAR_FUTURE = 4e9


async def configure(bucket, **fields) -> None:
    await versions.change_versioning(bucket._session, lambda setting: replace(setting, **fields), T)


async def list_entries(bucket, **options) -> list:
    pages = versions.fetch_version_pages(bucket._session, ListVersions(**options), T)
    return [entry async for page in pages for entry in page]


async def read_history(bucket, **options) -> list[tuple]:
    """Return the name, stamp, currency and content of every version, each read by its ID."""
    history = []
    for entry in await list_entries(bucket, **options):
        name, stamp = object_key(entry.key), versions.stamp_of(entry)
        ref = name, NULL_ID if stamp.is_null else stamp.id
        location, value = await versions.locate_version(bucket._session, ref, 0, -1, T)
        if value is None:
            value = await bucket._session.fetch_version(location, 0, 0, entry.size, T)
        stamp = stamp._replace(id=ref[1])
        history.append((name.decode(), stamp, is_head(entry.key), None if stamp.is_marker else value))
    return history


@dataclass
class ModelVersion:
    value: bytes | None  # None for a delete marker.
    id: int | None  # None until it is first listed.
    mode: int = 0
    until: float = 0
    is_held: bool = False
    day: int = 0  # When it last became noncurrent.


class VersionModel:
    def __init__(self, bucket, rng: random.Random) -> None:
        self.bucket, self.rng = bucket, rng
        self.state, self.day, self.quota = "off", 0, None
        self.names: dict[str, list[ModelVersion]] = {name: [] for name in NAMES}
        self.counts = Counter[str]()

    def fork(self, bucket) -> VersionModel:
        other = copy.copy(self)
        other.bucket, other.names = bucket, copy.deepcopy(self.names)
        return other

    def current(self) -> dict[str, bytes]:
        return {name: own[0].value for name, own in self.names.items() if own and own[0].value is not None}

    def usage(self) -> tuple[int, int]:
        every = [version for own in self.names.values() for version in own]
        return sum(len(version.value or b"") for version in every), len(every)

    def write(self, name: str, value: bytes | None, *, is_restore: bool = False) -> None:
        own, is_null = self.names[name], self.state in ("off", "suspended")
        is_null &= not (is_restore and any(version.id == NULL_ID for version in own[1:]))
        if own:
            own[0].day = self.day
        own[:] = [version for version in own if not (is_null and version.id == NULL_ID)]
        if value is not None or self.state != "off":
            own.insert(0, ModelVersion(value, NULL_ID if is_null else None))

    async def set_state(self, state: str) -> None:
        await configure(self.bucket, is_suspended=state == "suspended", is_locked=state == "locked")
        self.state = state

    async def check(self) -> None:
        listed = await read_history(self.bucket, limit=self.rng.choice((1, 3, 1_000)))
        expected = [(name, version, version is own[0]) for name, own in self.names.items() for version in own]
        assert [(name, is_current, value) for name, _, is_current, value in listed] == [
            (name, is_current, version.value) for name, version, is_current in expected
        ]
        await self._check_stamps()
        current = {
            info.name: await self.bucket.get(info.name, timeout=T) async for info in self.bucket.list()
        }
        assert current == self.current()
        folders = [
            entry.key
            for entry in await list_entries(self.bucket, delimiter=b"/", limit=2)
            if not entry.sequence
        ]
        assert folders == ([b"a/"] if self.names["a/x"] or self.names["a/y"] else [])

    async def _check_stamps(self) -> None:
        expected = [version for own in self.names.values() for version in own]
        for entry, version in zip(await list_entries(self.bucket), expected, strict=True):
            stamp = versions.stamp_of(entry)
            version.id = stamp.id if version.id is None else version.id
            actual = NULL_ID if stamp.is_null else stamp.id, stamp.mode, stamp.until, stamp.is_held
            assert actual == (version.id, version.mode, version.until, version.is_held)

    async def step(self, modes=(GOVERNANCE, COMPLIANCE)) -> None:
        """Apply one random operation."""
        rng, bucket = self.rng, self.bucket
        name, other = rng.sample(NAMES, 2)
        action = rng.choice(
            ["put"] * 4 + ["delete", "rename", "mark", "state", "remove", "restore", "lock", "lock"]
        )
        objects = [version for version in self.names[name] if version.value is not None]
        if action == "put":
            value = rng.randbytes(rng.choice((8, 200, 5_000)))
            await self._store(bucket.put(name, value, timeout=T), name, value)
        elif action == "delete" and name not in self.current():
            with pytest.raises(NotFound):
                await bucket.delete(name, timeout=T)
        elif action == "delete":
            await bucket.delete(name, timeout=T)
            self.write(name, None)
        elif action == "state" and self.state != "locked":
            await self.set_state(rng.choice(("enabled", "enabled", "suspended")))
        elif self.state == "off":
            return
        elif action == "rename" and name in self.current():
            if await self._store(bucket.rename(name, other, timeout=T), other, self.current()[name]):
                self.write(name, None)
        elif action == "mark":
            await version_changes.add_markers(bucket._session, [name.encode()], T)
            self.write(name, None)
        elif action == "remove":
            await self._remove([(each, version) for each in (name, other) for version in self.names[each]])
        elif action == "restore" and objects:
            ref = name.encode(), (version := rng.choice(objects)).id
            await self._store(
                version_changes.copy_version(bucket._session, ref, ref[0], T), name, version.value
            )
        elif action == "lock" and objects and self.state == "locked":
            await self._lock(name, rng.choice(objects[:2]), rng.choice(modes))
        await self._check_stamps()

    async def _store(self, request, name: str, value: bytes) -> bool:
        after = self.fork(self.bucket)
        after.write(name, value)
        limits = zip(self.usage(), after.usage(), self.quota or after.usage(), strict=True)
        if any(new > max(old, limit) for old, new, limit in limits):
            with pytest.raises(QuotaExceeded):
                await request
            self.counts["over quota"] += 1
            return False
        await request
        self.write(name, value)
        return True

    def is_protected(self, version: ModelVersion, bypasses: bool = False) -> bool:
        is_retained = version.mode == COMPLIANCE or (version.mode == GOVERNANCE and not bypasses)
        return self.state == "locked" and (version.is_held or is_retained)

    async def _remove(self, candidates) -> None:
        chosen, bypasses = [pair for pair in candidates if self.rng.random() < 0.5], self.rng.random() < 0.5
        refs = [(name.encode(), version.id) for name, version in chosen]
        outcomes = await version_changes.delete_versions(self.bucket._session, refs, T, bypasses=bypasses)
        for (name, version), outcome in zip(chosen, outcomes, strict=True):
            assert outcome is not None
            assert isinstance(outcome, ObjectLocked) == self.is_protected(version, bypasses)
            self.counts["locked" if isinstance(outcome, ObjectLocked) else "removed"] += 1
            if not isinstance(outcome, ObjectLocked):
                self.names[name].remove(version)

    async def _lock(self, name: str, version: ModelVersion, mode: int) -> None:
        session, ref, until = (
            self.bucket._session,
            (name.encode(), version.id),
            FAR_FUTURE + self.rng.randrange(9),
        )
        if self.rng.random() < 0.3:
            version.is_held = not version.is_held
            await version_changes.hold_version(session, ref, version.is_held, T)
        elif version.mode and (mode != version.mode or until < version.until):
            with pytest.raises(ObjectLocked):
                await version_changes.retain_version(session, ref, mode, until, T)
        else:
            await version_changes.retain_version(session, ref, mode, until, T)
            version.mode, version.until = mode, until
