"""Directory cookies that stand for a name, and the order of the names in a listing.

This module performs no I/O. An NFS server opens a directory again for each page of a listing and seeks to the
cookie of the last entry that its client received. A position would not do as a cookie, because removing an
earlier entry shifts it. Names are therefore listed in byte order, and a cookie means "after this name". The
name need not exist any more.

A cookie is a 62-bit hash of the name, so every process gives a name the same cookie. A table of recently
listed names maps cookies back to names. If two names in the table collide, the later one is hashed again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from itertools import count

START = 0
"""The cookie with which every listing begins."""
AFTER_DOT, AFTER_DOT_DOT, AFTER_HIDDEN = 3, 4, 5
"""The cookies of the entries that precede the names. NFS version 4 reserves 1 and 2."""
FIRST_NAME_COOKIE = 16


def hash_name(name: bytes, attempt: int = 0) -> int:
    """Return a name's cookie. `attempt` counts the cookies that other names had already taken."""
    digest = hashlib.blake2b(name, digest_size=8, salt=attempt.to_bytes(8, "big")).digest()
    return FIRST_NAME_COOKIE + (int.from_bytes(digest, "big") >> 2)


def assign_cookies(
    names: Iterable[bytes], find_name: Callable[[int], bytes | None]
) -> list[tuple[int, int, bytes]]:
    """Return a cookie for each name, as (cookie, attempt, name).

    `find_name` returns the name that a cookie already stands for. No cookie is given a second meaning, which
    would make a listing skip the names between the two, or repeat them forever.
    """
    assigned: dict[int, tuple[int, int, bytes]] = {}
    for name in names:
        for attempt in count():
            cookie = hash_name(name, attempt)
            if cookie not in assigned and find_name(cookie) in (None, name):
                assigned[cookie] = cookie, attempt, name
                break
    return list(assigned.values())


def merge_page[T](
    stored: Mapping[bytes, T], deferred: Mapping[bytes, T], start: bytes, end: bytes | None
) -> list[T]:
    """Return a page of stored entries and the deferred entries that belong on it, in the order of names.

    The page covers the names from `start` up to but excluding `end`, which is None on the last page.
    """
    entries = dict(stored)
    for name, entry in deferred.items():
        if start <= name and (end is None or name < end):
            entries[name] = entry
    return [entries[name] for name in sorted(entries)]
