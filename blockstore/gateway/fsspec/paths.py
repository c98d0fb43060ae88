"""Pattern expansion, and the pairing of sources with targets for `cp`, `mv`, `get` and `put`.

The rules are those of fsspec, with two differences. Only `*` or `?` makes a path a pattern, so `img[1].jpg`
does not stand for `img1.jpg`. A path that exists is never a pattern, and neither are the existing leading
directories of a pattern. The functions take a `PathSource`, because the sources of `put` are local.
"""

from __future__ import annotations

import errno
import glob
import os
import re
from collections.abc import Callable, Iterable, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any, NamedTuple

from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import glob_translate, other_paths

from blockstore.gateway.fsspec.volume_files import Info, not_found_error

BRACKET = re.compile(r"\[!?\]?[^\]/]*\]")

LINK_WITHIN_DEPTH = "link_within_depth"
"""Marks the info of a symbolic link whose children a recursive listing would include if it followed links."""


class LiteralPath(str):
    """A path that is never a pattern, even if it does not exist."""

    __slots__ = ()


class PathSource(NamedTuple):
    """The methods of a file system that the expansion of paths needs."""

    strip_protocol: Callable[[Any], str]
    lexists: Callable[[str], bool]
    isdir: Callable[[str], bool]
    glob: Callable[..., dict[str, Info]]
    find: Callable[..., dict[str, Info]]


class LocalFiles(LocalFileSystem):  # type: ignore[misc]  # fsspec has no types
    """The local side of `put` and `get`."""

    @property
    def paths(self) -> PathSource:
        return PathSource(self._strip_protocol, self.lexists, self.isdir, self.glob, self.find)

    @classmethod
    def create_parent(cls, path: str) -> None:
        os.makedirs(cls._parent(path), exist_ok=True)


class PathPair(NamedTuple):
    source: str
    target: str


class PathPairing(NamedTuple):
    pairs: list[PathPair]
    sources: dict[str, Info]
    """The result of `expand`. It includes directories that have no pair."""


def is_single(path: Any) -> bool:
    """Return True if `path` is one path rather than a collection of paths."""
    return isinstance(path, str | os.PathLike)


def is_pattern(fs: PathSource, path: str) -> bool:
    """Return True if `path` has `*` or `?` and does not exist literally."""
    return ("*" in path or "?" in path) and not fs.lexists(path)


def split_pattern(fs: PathSource, pattern: str) -> tuple[str, str]:
    """Split a pattern into its literal leading directories, with a final slash, and the rest."""
    *directories, _ = pattern.removesuffix("/").split("/")
    base = ""
    for directory in directories:
        if glob.has_magic(directory) and not fs.isdir(base + directory):
            break
        base += f"{directory}/"
    return base, pattern[len(base) :]


def expand(
    fs: PathSource,
    path: Any,
    *,
    recursive: bool = False,
    maxdepth: int | None = None,
    literal: bool = False,
    slash_means_directory: bool = False,
    literal_brackets: bool = False,
) -> dict[str, Info]:
    """Expand a path, a pattern or a list of them, and return the sorted paths with their details.

    Without `recursive`, a name that is not a pattern is not looked up: its details are empty, and it may be
    missing. With `literal`, no name is a pattern. With `slash_means_directory`, a pattern that ends in a
    slash matches only directories, as in `glob`; fsspec's other methods ignore that slash. With
    `literal_brackets`, a bracket around one ordinary character, such as `[1]`, matches only itself.

    Raises:
        FileNotFoundError: The result would be empty, or, with `recursive`, one pattern matches nothing.
    """
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")
    arguments = [path] if is_single(path) else list(path)
    names = [fs.strip_protocol(argument) for argument in arguments]
    entries = dict[str, Info]()
    for argument, name in zip(arguments, names, strict=True):
        is_literal = literal or isinstance(argument, LiteralPath)
        if not is_literal and is_pattern(fs, name):
            slash = "/" if slash_means_directory and has_final_slash(argument) else ""
            base, pattern = split_pattern(fs, name + slash)
            entries |= _match(fs, base, pattern, recursive, maxdepth, literal_brackets)
        elif recursive:
            entries |= _list_recursively(fs, name, maxdepth)
        else:
            entries.setdefault(name, {})
    if names and not entries:
        raise not_found_error(", ".join(names))
    return dict(sorted(entries.items()))


def find_covered(fs: PathSource, path: Any, candidates: Iterable[str], *, recursive: bool) -> list[str]:
    """Return the candidates that one path or pattern would stand for if they existed."""
    name = fs.strip_protocol(path)
    expression = re.escape(name)
    if not isinstance(path, LiteralPath) and is_pattern(fs, name):
        base, rest = split_pattern(fs, name)
        expression += "|" + re.escape(base) + glob_translate(rest)
    return [
        candidate
        for candidate in candidates
        if any(
            re.fullmatch(expression, prefix)
            for prefix in [candidate, *(parents_of(candidate) if recursive else ())]
        )
    ]


def _match(
    fs: PathSource, base: str, pattern: str, recursive: bool, maxdepth: int | None, literal_brackets: bool
) -> dict[str, Info]:
    """Return the info of each glob match below `base` by path, with descendants if `recursive`."""
    rest = BRACKET.sub(_escape_plain_bracket, pattern) if literal_brackets else pattern
    matches: dict[str, Info] = fs.glob(glob.escape(base) + rest, maxdepth=maxdepth, detail=True)
    entries = dict(matches)
    if recursive and maxdepth != 1:  # the pattern itself counts as one level
        if not matches:
            raise not_found_error(base + pattern)
        for name, info in matches.items():
            if info.get("type") != "file":
                entries |= _list_recursively(fs, name, None if maxdepth is None else maxdepth - 1)
    return entries


def _escape_plain_bracket(match: re.Match[str]) -> str:
    """Escape a bracket such as `[1]`. Escapes such as `[*]` stay."""
    return glob.escape(match[0]) if len(match[0]) == 3 and match[0][1] not in "*?[]" else match[0]


def _list_recursively(fs: PathSource, path: str, maxdepth: int | None) -> dict[str, Info]:
    """Return the info of `path` and its descendants down to `maxdepth`, by path."""
    entries: dict[str, Info] = fs.find(path, maxdepth=maxdepth, withdirs=True, detail=True)
    if path not in entries and fs.lexists(path):
        entries[path] = {}
    for name, info in entries.items():
        if info.get("islink") and (maxdepth is None or name[len(path.rstrip("/")) :].count("/") < maxdepth):
            info[LINK_WITHIN_DEPTH] = True
    return entries


def pair_paths(
    fs: PathSource,
    source: Any,
    target: Any,
    *,
    is_directory: bool,
    recursive: bool,
    maxdepth: int | None,
    missing_ok: bool = False,
) -> PathPairing:
    """Return the target of every file and directory that `source` expands to.

    `fs` is the file system of the sources. `target` is one path, or a list with a path for every source.
    `is_directory` means that the target is an existing directory or was written with a final slash.

    Raises:
        FileNotFoundError: A recursive source is missing. With `missing_ok`, only if all of them are.
    """
    source_is_single = is_single(source)
    has_pattern = source_is_single and is_pattern(fs, fs.strip_protocol(source))
    is_literal = source_is_single and not has_pattern
    entries = expand(fs, source, recursive=recursive, maxdepth=maxdepth, literal=is_literal)
    if recursive and not source_is_single and not missing_ok:
        for name in map(fs.strip_protocol, source):
            if name not in entries and not is_pattern(fs, name):
                raise not_found_error(name)
    sources = list(entries)
    if source_is_single and (not recursive or maxdepth is not None):
        sources = [path for path in sources if entries[path].get("type") == "file" or not fs.isdir(path)]
    if not sources:
        return PathPairing([], entries)
    if has_pattern:
        keeps_name = len(sources) == 1
    else:
        keeps_name = source_is_single and is_directory and not has_final_slash(source)
    if not isinstance(target, str):
        _check_lengths(sources, target)
    # fsspec replaces the common prefix of the paths. That must be the source, even if it has one file only.
    root = [fs.strip_protocol(source)] if is_literal and isinstance(target, str) else []
    targets = other_paths(root + sources, target, exists=keeps_name, flatten=not source_is_single)[
        len(root) :
    ]
    return PathPairing([PathPair(*pair) for pair in zip(sources, targets, strict=True)], entries)


def pair_lists(
    fs: PathSource,
    sources: Sequence[Any],
    targets: Sequence[Any],
    *,
    recursive: bool,
    maxdepth: int | None,
    missing_ok: bool = False,
) -> PathPairing:
    """Pair two lists of literal paths. With `recursive`, a directory takes its contents along."""
    _check_lengths(sources, targets)
    pairing = PathPairing([], {})
    for source, target in zip(map(fs.strip_protocol, sources), targets, strict=True):
        try:
            entries = expand(fs, source, recursive=recursive, maxdepth=maxdepth, literal=True)
        except FileNotFoundError:
            if missing_ok:
                continue
            raise
        pairing.sources.update(entries)
        pairing.pairs.extend(
            PathPair(path, target if path == source else f"{os.fspath(target)}{path[len(source) :]}")
            for path in entries
        )
    return pairing


def _check_lengths(sources: Sequence[Any], targets: Sequence[Any]) -> None:
    """Raise EINVAL unless there are as many sources as targets."""
    if len(sources) != len(targets):
        raise OSError(errno.EINVAL, f"There are {len(sources)} sources, but {len(targets)} targets")


def check_collisions(pairs: Iterable[PathPair], is_file: Callable[[str], bool] = lambda _: True) -> None:
    """Raise EINVAL if two different files have the same target. Directories may be merged."""
    sources = dict[str, set[str]]()
    for pair in pairs:
        sources.setdefault(pair.target, set()).add(pair.source)
    for target, paths in sources.items():
        if len(paths) > 1 and sum(map(is_file, paths)) > 1:
            raise OSError(errno.EINVAL, "Several files would get the same name", target)


def order_pairs(pairs: Sequence[PathPair]) -> list[PathPair]:
    """Order the pairs so that every source is read before another pair overwrites it.

    Raises:
        OSError: With EINVAL if there is no such order.
    """
    readers = dict[str, list[int]]()
    sorter = TopologicalSorter[int]()
    for index, pair in enumerate(pairs):
        sorter.add(index)  # independent pairs keep their order
        if pair.source != pair.target:
            readers.setdefault(pair.source, []).append(index)
    for index, pair in enumerate(pairs):
        sorter.add(index, *readers.get(pair.target, ()))
    try:
        return [pairs[index] for index in sorter.static_order()]
    except CycleError:
        raise OSError(errno.EINVAL, "The files would overwrite each other; use a temporary name") from None


def has_final_slash(path: Any) -> bool:
    return isinstance(path, str) and path.endswith("/")


def parents_of(path: str) -> list[str]:
    """Return `["a/b", "a"]` for `a/b/c`."""
    parents = []
    while path := path.rpartition("/")[0]:
        parents.append(path)
    return parents


def group_by_volume(paths: Sequence[str]) -> dict[str, list[int]]:
    """Return the indices of the paths, grouped by volume."""
    groups = dict[str, list[int]]()
    for index, path in enumerate(paths):
        groups.setdefault(path.partition("/")[0], []).append(index)
    return groups
