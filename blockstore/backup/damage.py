"""Finds the volumes whose newest version needs a pack that is recorded as damaged."""

from __future__ import annotations

from collections.abc import Set

from blockstore.backup.histories import History, histories
from blockstore.backup.repository import Repository, path_of
from blockstore.codec.files.backup_file import PackRef, Version
from blockstore.errors import Corrupt, NotFound, UnknownFormat


def fetch_affected(repository: Repository, packs: Set[str]) -> list[History]:
    """Return the histories whose newest version has a value in one of `packs`, which are paths."""
    if not packs:
        return []
    candidates = histories(repository.versions("", {}))
    return [history for history in candidates if _needs(repository, history.newest.version, packs)]


def _needs(repository: Repository, version: Version, packs: Set[str]) -> bool:
    try:
        listed = {pack for ref in version.listings for pack in repository.listing(ref).directory.packs}
        damaged: set[PackRef] = {pack for pack in listed if path_of("pack", pack.digest) in packs}
        # A listing also names the packs of values that were overwritten since.
        return bool(damaged) and any(
            isinstance(place.pack, PackRef) and place.pack in damaged
            for item in repository.items(version)
            for place in item.places
        )
    except (Corrupt, NotFound, UnknownFormat):  # `verify` reports unreadable listings
        return False
