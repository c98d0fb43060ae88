"""The history of client operations on a bucket, and its consistency check.

Every object has one writer, which writes numbered versions sequentially. A deletion is also a version. A read
may return the last version that was acknowledged or read, or a later one that was requested but not
acknowledged. For single-writer registers this is linearizability, and it can be checked in linear time.

A snapshot must always return the same version of each object. That version must lie between the last one
known when the snapshot was requested and the last one requested when it completed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from dataclasses import dataclass, field

HEADER_BYTES = 48
Bounds = dict[str, tuple[int, int]]
"""The lowest and highest version of each object that a snapshot may contain."""


@dataclass(slots=True)
class Register:
    """The versions of one object, numbered from 1. Version 0 means that it does not exist yet."""

    asked: int = 0
    acknowledged: int = 0
    seen: int = 0
    """The highest version that a read has returned."""
    sizes: dict[int, int | None] = field(default_factory=lambda: {0: None})
    """The size of each version, or None if the object does not exist in that version."""

    @property
    def floor(self) -> int:
        return max(self.acknowledged, self.seen)

    def absences(self, floor: int, ceiling: int) -> list[int]:
        return [version for version in range(floor, ceiling + 1) if self.sizes[version] is None]


@dataclass(slots=True)
class BucketHistory:
    """The history of one bucket."""

    seed: int
    registers: dict[str, Register] = field(default_factory=dict[str, Register])
    violations: list[str] = field(default_factory=list[str])
    n_writes: int = 0
    n_reads: int = 0
    n_bytes: int = 0
    _frozen: dict[tuple[str, str], int] = field(default_factory=dict[tuple[str, str], int])
    """The version first read for each pair of snapshot and object."""

    # --- writing

    def ask(self, name: str, size: int) -> tuple[int, bytes]:
        """Start a write, and return the object's next version and its contents."""
        version = self._begin_version(name, size)
        return version, content(self.seed, name, version, size)

    def begin_deletion(self, name: str) -> int:
        return self._begin_version(name, None)

    def is_there(self, name: str) -> bool:
        """Return True if the object's latest version is acknowledged and is not a deletion."""
        register = self.registers.get(name, Register())
        return register.acknowledged == register.asked and register.sizes[register.asked] is not None

    def acknowledge(self, name: str, version: int) -> None:
        register = self.registers[name]
        register.acknowledged = max(register.acknowledged, version)
        self.n_writes += 1
        self.n_bytes += register.sizes[version] or 0

    def fail(self, name: str, version: int, error: str) -> None:
        """Record an error that reached the application. The write may or may not have happened."""
        self.violations.append(f"writing version {version} of {name} failed: {error}")

    # --- reading

    def floor(self, name: str) -> int:
        """Return the lowest version that a read starting now may return."""
        return self.registers.get(name, Register()).floor

    def check(self, name: str, floor: int, data: bytes | None) -> None:
        """Check the result of a read that started at `floor`. `data` is None if the object was not found."""
        register = self.registers.get(name, Register())
        shown = self._version(name, register, floor, register.asked, data, name)
        if shown is not None:
            register.seen = max(register.seen, shown)

    def bounds_before(self) -> dict[str, int]:
        """Return the lower bounds for a snapshot. Call this before requesting the snapshot."""
        return {name: register.floor for name, register in self.registers.items()}

    def bounds(self, before: dict[str, int]) -> Bounds:
        """Return the bounds for a snapshot. Call this when the snapshot has completed."""
        return {name: (before.get(name, 0), register.asked) for name, register in self.registers.items()}

    def check_snapshot(self, snapshot: str, name: str, bounds: Bounds, data: bytes | None) -> None:
        floor, ceiling = bounds.get(name, (0, 0))
        register, label = self.registers.get(name, Register()), f"{name}@{snapshot}"
        shown = self._version(name, register, floor, ceiling, data, label)
        if shown is None:
            return
        before = self._frozen.setdefault((snapshot, name), shown)
        if shown != before:
            self.violations.append(f"{label} changed from version {before} to {shown}")

    def check_listing(self, names: Collection[str]) -> None:
        """Check a complete listing of the bucket that was taken while no writer was active."""
        listed = set(names)
        self.violations += [
            f"{name} is listed; nobody wrote it" for name in sorted(listed - self.registers.keys())
        ]
        for name, register in sorted(self.registers.items()):
            possible = {register.sizes[v] is not None for v in range(register.floor, register.asked + 1)}
            if (name in listed) not in possible:
                self.violations.append(f"{name} is {'' if name in listed else 'not '}listed")

    def _begin_version(self, name: str, size: int | None) -> int:
        register = self.registers.setdefault(name, Register())
        register.asked += 1
        register.sizes[register.asked] = size
        return register.asked

    def _version(
        self, name: str, register: Register, floor: int, ceiling: int, data: bytes | None, label: str
    ) -> int | None:
        """Return the version that `data` represents, or record a violation and return None.

        If the object is missing and several deletions are possible, return the earliest.
        """
        self.n_reads += 1
        if data is None:
            absences = register.absences(floor, ceiling)
            if not absences:
                self.violations.append(
                    f"{label} is missing; only versions {floor} to {ceiling} were possible"
                )
                return None
            return absences[0]
        version = version_of(self.seed, name, data)
        if version is None:
            self.violations.append(f"{label} shows {len(data)} bytes that nobody wrote there")
        elif data != content(self.seed, name, version, register.sizes.get(version) or HEADER_BYTES):
            self.violations.append(f"{label} shows version {version} with wrong bytes")
        elif not floor <= version <= ceiling:
            self.violations.append(
                f"{label} shows version {version}; only {floor} to {ceiling} were possible"
            )
        else:
            return version
        return None


def content(seed: int, name: str, version: int, size: int) -> bytes:
    """Return contents unique to this object and version: a header followed by a repeated digest."""
    digest = hashlib.sha256(f"{seed} {name} {version}".encode()).digest()
    header = f"{version:016d}".encode() + digest
    assert len(header) == HEADER_BYTES <= size
    return (header + digest * ((size - HEADER_BYTES) // len(digest) + 1))[:size]


def version_of(seed: int, name: str, data: bytes) -> int | None:
    """Return the version in the header of `data`, or None if it is not a header of this object."""
    text = data[:16]
    if len(data) < HEADER_BYTES or not text.isdigit():
        return None
    digest = hashlib.sha256(f"{seed} {name} {int(text)}".encode()).digest()
    return int(text) if data[16:HEADER_BYTES] == digest else None
