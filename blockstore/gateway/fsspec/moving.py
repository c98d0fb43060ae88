"""The fsspec `mv` operation for several files or between volumes.

The sources are listed once, and nothing is deleted by name or by a second listing. Within a volume, each file
is renamed atomically. Between volumes, it is copied, and then exactly the copied version is deleted. Whatever
another client writes meanwhile therefore ends up at the target or stays at the source. A move that would
overwrite one of its own files is refused before any file is moved.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from blockstore.gateway.fsspec.pair_groups import (
    are_independent,
    copy_in_groups,
    find_volumes,
    read_sources,
    split_by_size,
)
from blockstore.gateway.fsspec.paths import PathPair, PathPairing, check_collisions, order_pairs, parents_of
from blockstore.gateway.fsspec.volume_files import Info, VolumeFiles, not_found_error, os_error


class MoveOperation:
    """One call of `mv`. `find_volume` returns the writable volume of that name."""

    def __init__(self, find_volume: Callable[[str], VolumeFiles]) -> None:
        self._find_volume = find_volume
        self._volumes = dict[str, VolumeFiles]()

    def _resolve(self, path: str) -> _Location:
        """Split `path` into its volume's adapter and the name within that volume."""
        volume, _, name = path.partition("/")
        if volume not in self._volumes:
            self._volumes[volume] = self._find_volume(volume)
        return _Location(self._volumes[volume], name)

    def _normalize(self, path: str) -> str:
        """Normalize `path` by the rules of its volume."""
        files, name = self._resolve(path)
        return f"{path.partition('/')[0]}/{files.normalize(name)}"

    def run(self, pairing: PathPairing, *, recursive: bool) -> None:
        """Create the target directories, move the files and prune the source directories."""
        files, directories = self._plan(pairing)
        if directories and not recursive:
            raise os_error(errno.EISDIR, directories[0].source)
        for pair in directories:
            source, target = self._resolve(pair.source), self._resolve(pair.target)
            target.files.make_directory_like(target.name, source.files.fetch_attributes(source.name))
        n_targets = Counter(pair.source for pair in files)
        remaining = copy_in_groups(
            files, lambda volume, names: self._resolve(volume).files.try_copy_group(names, moves=True)
        )
        if are_independent([PathPair(*map(self._normalize, pair)) for pair in files]):
            remaining = self._move_small_objects(remaining, pairing.sources)
        for pair in remaining:
            n_targets[pair.source] -= 1
            self._move_file(pair, keep_source=n_targets[pair.source] > 0)
        targets = {self._normalize(pair.target) for pair in directories}
        for path in sorted({self._normalize(pair.source) for pair in directories} - targets, reverse=True):
            source = self._resolve(path)
            if source.name:
                source.files.prune_directory(source.name)

    def _plan(self, pairing: PathPairing) -> tuple[list[PathPair], list[PathPair]]:
        """Return the files, in a safe order, and the directories."""
        types = {path: self._fetch_type(path, info) for path, info in pairing.sources.items()}
        links, files, directories = list[PathPair](), list[PathPair](), list[PathPair]()
        for pair in pairing.pairs:
            if any(types.get(parent) == "link" for parent in parents_of(pair.source)):
                continue  # the link is moved, not the directory that it points to
            self._check_target(pair, types[pair.source])
            if types[pair.source] == "directory":
                directories.append(pair)
                files += self._find_directory_objects(pair)
            else:
                (links if types[pair.source] == "link" else files).append(pair)
        return self._order(links + files), directories  # a link is readable only while its target exists

    def _fetch_type(self, path: str, info: Info) -> str:
        """Return the type of `path` without following links, using `info` if it suffices."""
        files, name = self._resolve(path)
        may_be_link = files.has_directories and (info.get("type") != "file" or info.get("islink"))
        return str((files.link_info(name) if may_be_link or not info else info)["type"])

    def _check_target(self, pair: PathPair, source_type: str) -> None:
        """Raise `OSError` if the source cannot be moved to the target's volume."""
        source, target = self._resolve(pair.source), self._resolve(pair.target)
        if source.files is target.files:
            return
        if source_type not in ("file", "directory") and not _is_file(source):
            raise OSError(
                errno.EOPNOTSUPP, "Only files and directories can be moved between volumes", pair.source
            )
        if (
            target.files.has_directories
            and not source.files.has_directories
            and ".." in source.name.split("/")
        ):
            raise OSError(
                errno.EINVAL, "A name that contains '..' cannot be moved into a file tree", pair.source
            )

    def _find_directory_objects(self, pair: PathPair) -> list[PathPair]:
        """Return pairs for the objects `d` and `d/`, which a bucket can hold besides the directory `d`.

        Raises:
            IsADirectoryError: The target is a tree, whose directory can replace only an empty `d/`.
        """
        source, target = self._resolve(pair.source), self._resolve(pair.target)
        if (
            source.files.has_directories
            or not source.name
            or not (target.name or target.files.has_directories)
        ):
            return []
        suffixes = [suffix for suffix in ("", "/") if _is_file(_Location(source.files, source.name + suffix))]
        if not target.files.has_directories:
            return [PathPair(pair.source + suffix, pair.target + suffix) for suffix in suffixes]
        for suffix in suffixes:
            if not suffix or source.files.info(source.name + suffix)["size"]:
                reason = "An object with the name of a directory cannot be moved into a file tree"
                raise OSError(errno.EISDIR, reason, pair.source + suffix)
        return []

    def _order(self, pairs: Sequence[PathPair]) -> list[PathPair]:
        """Check the moves for collisions, order them and drop moves onto the same path."""
        normalized = {PathPair(*map(self._normalize, pair)): pair for pair in pairs}
        check_collisions(normalized)
        ordered = order_pairs(list(normalized))
        stays = {pair.source for pair in ordered if pair.source == pair.target}
        if any(pair.source in stays and pair.target not in stays for pair in ordered):
            raise OSError(errno.EINVAL, "A file cannot be moved both onto itself and to another path")
        return [normalized[pair] for pair in ordered if pair.source not in stays]

    def _move_small_objects(
        self, pairs: Iterable[PathPair], listed: Mapping[str, Info]
    ) -> Iterator[PathPair]:
        """Move consecutive small objects to another volume together, and yield the other pairs."""
        for group in split_by_size(pairs, listed):
            source, target = (self._resolve(path).files for path in group[0])
            is_batched = (
                find_volumes(group) is not None and source is not target and not source.has_directories
            )
            contents = read_sources(source, group) if is_batched else {}
            if contents:
                target.put(
                    [
                        content._replace(name=self._resolve(pair.target).name, replaces_links=True)
                        for pair, content in contents.items()
                    ]
                )
                source.remove_versions({content.name: content.etag for content in contents.values()})
            yield from (pair for pair in group if pair not in contents)

    def _move_file(self, pair: PathPair, *, keep_source: bool) -> None:
        """Rename a file within its volume, or copy it and delete it unless `keep_source`."""
        source, target = self._resolve(pair.source), self._resolve(pair.target)
        if not target.name:
            raise os_error(errno.EISDIR, pair.target)
        if source.files is target.files and not keep_source:
            if not source.files.rename(source.name, target.name):
                raise not_found_error(pair.source)
            return
        with source.files.open_version(source.name) as (content, version):
            target.files.put([content._replace(name=target.name, replaces_links=True)])
        if not keep_source:
            source.files.remove_versions({source.name: version})


class _Location(NamedTuple):
    files: VolumeFiles
    name: str


def _is_file(location: _Location) -> bool:
    """Return True if the location is a file or a symbolic link to one."""
    try:
        return bool(location.files.info(location.name)["type"] == "file")
    except FileNotFoundError, NotADirectoryError:
        return False
