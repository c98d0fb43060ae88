"""Names that a local file system does not distinguish, such as `README` and `readme` on APFS or exFAT.

Two entries of a directory are twins if their names differ only in case or Unicode normalization. Twins are
found in memory, and only then is the file system examined, because the rules vary between file systems and
even directories. Inode numbers are not used: FUSE file systems may give each spelling its own.

Of the twins that the file system merges, a download stores the one that already exists, or else the first in
sort order. A repeated download therefore makes the same choice.
"""

from __future__ import annotations

import os
import secrets
import unicodedata
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import lru_cache

from blockstore.errors import InvalidRequest
from blockstore.sync.extraneous import with_parents

_CAUSE = "the target file system ignores case or Unicode normalization"

_HASH_PARTITIONS = 64
_CACHED_RESULTS_MAX = 16


def fold_name(name: str) -> str:
    """Return a key that all twins of a name share."""
    if name.isascii():
        return name.lower()
    # Some file systems compare in upper case, which also merges the dotless i with i.
    return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name).upper().casefold())


def find_conflicts(root: str | os.PathLike[str], list_paths: Callable[[], Iterable[str]]) -> dict[str, str]:
    """Map each file or directory that cannot be stored below `root` to the twin that takes its name.

    `list_paths` returns relative paths, and is called a second time only if there may be twins. `root` need
    not exist.
    """
    conflicts: dict[str, str] = {}
    if not (groups := _group_twins(list_paths)):
        return conflicts
    probe = _NameProbe()
    for (folder, _), names in sorted(groups.items()):
        directory, stored = os.path.join(root, folder), list[str]()
        existing = names & probe.read_names(directory)
        for name in sorted(existing) + sorted(names - existing):
            if twin := probe.select_same(directory, name, stored):
                conflicts[os.path.join(folder, name)] = os.path.join(folder, twin)
            else:
                stored.append(name)
    return conflicts


def why_conflicting(conflicts: Mapping[str, str], path: str) -> str:
    """Return why `path` cannot be stored according to the result of `find_conflicts`, or ""."""
    for name in with_parents(path) if conflicts else ():
        if name in conflicts:
            return f"{name!r} and {conflicts[name]!r} are the same name, because {_CAUSE}"
    return ""


def refuse_conflicts(root: str, list_paths: Callable[[], Iterable[str]]) -> None:
    """Raise `InvalidRequest` if the paths, which come from several sources, cannot all be stored."""
    if conflicts := find_conflicts(root, list_paths):
        raise InvalidRequest(
            f"In {root}, {why_conflicting(conflicts, min(conflicts))}. Nothing was changed. Copy them to "
            "different targets, or exclude one of them."
        )


def find_spellings(
    root: str | os.PathLike[str], existing: Iterable[str], sources: Iterable[str]
) -> dict[str, str]:
    """Map `existing` paths below `root` and their parents to their spelling in `sources`, if different."""
    paths = sorted(_with_folders(existing))
    if not paths:
        return {}
    keys = {hash(fold_name(path)) for path in paths}
    groups = _group(path for path in _with_folders(sources) if hash(fold_name(path)) in keys)
    probe, spellings = _NameProbe(), dict[str, str]()
    for path in paths:
        folder, _, name = path.rpartition("/")
        source_folder = spellings.get(folder, folder)
        twins = groups.get((source_folder, fold_name(name)))
        if twins and name not in twins:
            name = probe.select_same(os.path.join(root, folder), name, sorted(twins)) or name
        if (spelling := os.path.join(source_folder, name)) != path:
            spellings[path] = spelling
    return spellings


def differ_in_case(path: str, spelling: str) -> bool:
    """Return True if a respelled entry may be the copy of a twin. HFS+ normalizes names by itself."""
    return unicodedata.normalize("NFC", path) != unicodedata.normalize("NFC", spelling)


def apply_spellings(root: str | os.PathLike[str], spellings: Mapping[str, str]) -> None:
    """Rename entries to the spellings from `find_spellings`, where the file system supports that."""
    for path in sorted(spellings, reverse=True):
        renamed = os.path.join(os.path.dirname(path), os.path.basename(spellings[path]))
        if renamed != path:
            with suppress(OSError):  # The new name refers to the entry even if the rename fails.
                os.rename(os.path.join(root, path), os.path.join(root, renamed))


def _group_twins(list_paths: Callable[[], Iterable[str]]) -> dict[tuple[str, str], set[str]]:
    """Group the names that have a twin. Every other file costs eight bytes of memory."""
    partitions: dict[int, array[int]] = defaultdict(lambda: array("q"))
    for path in _with_folders(list_paths()):
        key = hash(fold_name(path))
        partitions[key % _HASH_PARTITIONS].append(key)
    repeated = {key for keys in partitions.values() for key, count in Counter(keys).items() if count > 1}
    if not repeated:
        return {}
    groups = _group(path for path in _with_folders(list_paths()) if hash(fold_name(path)) in repeated)
    return {key: names for key, names in groups.items() if len(names) > 1}


def _group(paths: Iterable[str]) -> dict[tuple[str, str], set[str]]:
    """Group the last components of paths by their directory and folded name."""
    groups: dict[tuple[str, str], set[str]] = {}
    for path in paths:
        folder, _, name = path.rpartition("/")
        groups.setdefault((folder, fold_name(name)), set()).add(name)
    return groups


def _with_folders(paths: Iterable[str]) -> Iterator[str]:
    """Yield the paths, and each of their parent directories once."""
    folders = {""}
    for path in paths:
        yield path
        folder = path
        while (folder := folder.rpartition("/")[0]) not in folders:
            folders.add(folder)
            yield folder


class _NameProbe:
    """Tests which twins the file system merges. It caches listings, so it must not outlive a write."""

    def __init__(self) -> None:
        self.read_names = lru_cache(_CACHED_RESULTS_MAX)(_read_names)
        self._try_names = lru_cache(_CACHED_RESULTS_MAX)(_try_names)

    def select_same(self, directory: str, name: str, twins: Iterable[str]) -> str:
        """Return the first twin that refers to the same entry of `directory` as `name`, or ""."""
        return next((twin for twin in twins if self._is_same(directory, name, twin)), "")

    def _is_same(self, directory: str, first: str, second: str) -> bool:
        unlisted = {first, second} - self.read_names(directory)
        if not unlisted:
            return False
        if len(unlisted) == 2:
            names = ("a", "A") if (first + second).isascii() else (first, second)
            with suppress(OSError):  # In a directory that is not writable, only existing entries matter.
                return self._try_names(directory, *names)
        return all(os.path.lexists(os.path.join(directory, name)) for name in unlisted)


def _read_names(directory: str) -> frozenset[str]:
    with suppress(OSError):
        return frozenset(os.listdir(directory))
    return frozenset()


def _try_names(directory: str, first: str, second: str) -> bool:
    """Create `first` in a temporary subdirectory, and return True if `second` then exists."""
    directory = os.path.realpath(directory)
    while not os.path.isdir(directory):  # A new directory inherits the rules of its parent.
        directory = os.path.dirname(directory)
    temp_path = os.path.join(directory, f".blockstore-{secrets.token_hex(8)}")
    with ExitStack() as cleanup:
        for path in (temp_path, os.path.join(temp_path, first)):
            os.mkdir(path, 0o700)
            cleanup.callback(os.rmdir, path)
        return os.path.lexists(os.path.join(temp_path, second))
