"""The file system's copies and moves within the store."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import chain
from typing import Any

from blockstore.gateway.fsspec.metadata import check_metadata, without_binary_values
from blockstore.gateway.fsspec.methods.writing import FileWriteMethods
from blockstore.gateway.fsspec.moving import MoveOperation
from blockstore.gateway.fsspec.options import warn_of_unknown_options
from blockstore.gateway.fsspec.pair_groups import (
    are_independent,
    copy_in_groups,
    find_volumes,
    read_sources,
    split_by_size,
)
from blockstore.gateway.fsspec.paths import (
    PathPair,
    PathPairing,
    check_collisions,
    expand,
    group_by_volume,
    is_pattern,
    is_single,
    order_pairs,
    pair_lists,
    parents_of,
    split_pattern,
)
from blockstore.gateway.fsspec.versions import refuse_version
from blockstore.gateway.fsspec.volume_files import FileContent, Info, VolumeFiles, os_error


class FileCopyMethods(FileWriteMethods):
    """Pairs sources with targets, and copies or moves them."""

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: Any,
    ) -> None:
        """Copy files. With `on_error="ignore"`, missing sources are skipped.

        Raises:
            FileNotFoundError: A source is missing.
            OSError: With EINVAL if the files would overwrite each other. No file was copied.
        """
        if self._selects_version(options, path1, path2, recursive=recursive):
            target = self._strip_protocol(path2)
            if self._is_target_directory(path2):
                target += "/" + self._strip_protocol(path1).rpartition("/")[2]
            if on_error in (None, "raise") or self.exists(path1, **options):
                self.cp_file(path1, target, **options)
            return
        skips_missing = on_error not in (None, "raise")
        are_lists = not (is_single(path1) or is_single(path2))
        self._refuse_pending(path1, recursive=recursive, literal=are_lists)
        if are_lists:
            targets = self._strip_protocol(list(path2))
            pairing = pair_lists(
                self._paths, path1, targets, recursive=recursive, maxdepth=maxdepth, missing_ok=skips_missing
            )
        else:
            pairing = self._pair(self._paths, path1, path2, recursive, maxdepth, missing_ok=skips_missing)
        self._refuse_pending([pair.target for pair in pairing.pairs], literal=True)
        directories, files = self._order_copies(pairing)
        remaining: Iterable[PathPair] = files
        if not options and are_independent([PathPair(*map(self._normalize, pair)) for pair in files]):
            directories = directories if skips_missing else self._omit_implied(directories, files)
            remaining = self._copy_small(copy_in_groups(files, self._try_group), pairing.sources)
        for source, target in chain(directories, remaining):
            try:
                self.cp_file(source, target, **options)
            except FileNotFoundError:
                if not skips_missing or self.exists(source):  # then it is the target volume that is missing
                    raise

    def _omit_implied(self, directories: Sequence[PathPair], files: Sequence[PathPair]) -> list[PathPair]:
        """Omit the directories that their files will create. The first one in a volume may create that."""
        parents = {parent for pair in files for parent in parents_of(pair.target)}
        firsts = {indices[0] for indices in group_by_volume([pair.target for pair in directories]).values()}
        implied = [
            pair.source for index, pair in enumerate(directories)
            if pair.target in parents and index not in firsts and "/" in pair.source
        ]  # fmt: skip
        omitted = set(implied)
        for volume, indices in group_by_volume(implied).items():
            names = [implied[index].partition("/")[2] for index in indices]
            objects = self._run_on_volume(volume, lambda files, _, names=names: files.find_files(names))  # type: ignore[misc]
            omitted.difference_update(f"{volume}/{name}" for name in objects)
        return [pair for pair in directories if pair.source not in omitted or pair.target not in parents]

    def _copy_small(self, pairs: Iterable[PathPair], listed: Mapping[str, Info]) -> Iterator[PathPair]:
        """Copy consecutive small files together through this client, and yield the other pairs."""
        for group in split_by_size(pairs, listed):
            contents = self._read_group(group)
            self.put_contents([(pair.target, content) for pair, content in contents.items()])
            yield from (pair for pair in group if pair not in contents)

    def _read_group(self, group: Sequence[PathPair]) -> dict[PathPair, FileContent]:
        """Read the sources that can be copied together. A single copy reports any error of the others."""
        if (volumes := find_volumes(group)) is None:
            return {}
        contents = self._run_on_volume(volumes[0], lambda files, _: read_sources(files, group))
        if not contents or self._change(volumes[1], lambda files, _: files.has_directories):
            return contents
        return {
            pair: content._replace(metadata=without_binary_values(content.metadata or {}))
            for pair, content in contents.items()
        }

    def _try_group(self, volume: str, names: list[tuple[str, str]]) -> bool:
        return self._change(volume, lambda files, _: files.try_copy_group(names, moves=False))

    def _order_copies(self, pairing: PathPairing) -> tuple[list[PathPair], list[PathPair]]:
        """Return the directories, and the files in an order that reads each before it is replaced."""
        directories, files = list[PathPair](), dict[PathPair, PathPair]()
        for pair in pairing.pairs:
            if pairing.sources[pair.source].get("type") == "directory":
                directories.append(pair)
            else:
                files[PathPair(*map(self._normalize, pair))] = pair
        check_collisions(files, self.isfile)
        return directories, [files[pair] for pair in order_pairs(list(files))]

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Copy a file and its metadata. Pass `metadata=` to replace the metadata.

        A copy within a bucket shares the source's data, unless the metadata is replaced.
        """
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        volume, _, name = target.partition("/")
        warn_of_unknown_options(options)
        metadata = check_metadata(options.get("metadata"))
        self._refuse_pending([source, target], literal=True)
        if (version := self._choose_version(options)) is not None:
            with self.open(source, version_id=version) as file:
                metadata = file.details["metadata"] if metadata is None else metadata
                self.put_contents([(target, FileContent("", file, metadata=metadata))])
            return
        try:
            if "/" not in source:
                raise os_error(errno.EISDIR, source)
            if source.partition("/")[0] == volume and metadata is None:
                self._change(source, lambda files, source_name: files.copy(source_name, name))
            else:
                self._copy_bytes(source, target, metadata)
        except FileNotFoundError, IsADirectoryError:
            if not self.isdir(source):
                raise
            self._make_directory(target, exist_ok=True)

    def _copy_bytes(self, source: str, target: str, metadata: dict[str, str] | None) -> None:
        """Copy a file by streaming its content through this client."""
        with ExitStack() as stack:
            content = self._run_on_volume(
                source, lambda files, name: stack.enter_context(files.open_content(name))
            )
            if metadata is not None:
                content = content._replace(metadata=metadata)
            elif content.metadata and not self._change(target, lambda files, _: files.has_directories):
                content = content._replace(metadata=without_binary_values(content.metadata))
            self.put_contents([(target, content)])

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> None:
        """Move files and, with `recursive`, directories.

        Within a volume, renaming a file is atomic. In a file tree, renaming a directory is also atomic. Files
        that other clients write during the move are either moved or left at the source.

        Raises:
            OSError: With EINVAL if a directory would move into itself, or if the files would overwrite each
                other. No file was moved. After other errors, every file is at its source, its target or both.
        """
        refuse_version("`mv`", options, self.storage_options)
        are_lists = not (is_single(path1) or is_single(path2))
        self._refuse_pending(path1, recursive=True, literal=are_lists)
        is_literal = is_single(path1) and not is_pattern(self._paths, self._strip_protocol(path1))
        if is_literal and is_single(path2) and self._rename(path1, path2, recursive, maxdepth):
            return
        if are_lists:
            pairing = self._pair_lists(list(path1), list(path2), recursive, maxdepth)
        elif is_literal or not is_single(path2):
            pairing = self._pair(self._paths, path1, path2, recursive, maxdepth)
        else:
            pairing = self._pair_matches(path1, path2, recursive, maxdepth)
        self._refuse_pending([pair.target for pair in pairing.pairs], literal=True)
        for volume in group_by_volume([pair.source for pair in pairing.pairs]):
            self._change(volume, lambda *_: None)  # refuses a snapshot
        directories = [
            pair for pair in pairing.pairs if pairing.sources[pair.source].get("type") == "directory"
        ]
        for volume in group_by_volume([pair.target for pair in directories]):
            self.makedirs(volume, exist_ok=True)  # as in `copy`, a directory can become a new bucket
        MoveOperation(self._find_writable).run(pairing, recursive=recursive)

    def _find_writable(self, volume: str) -> VolumeFiles:
        """Return the adapter of a writable volume after checking that it still exists."""

        def verify(files: VolumeFiles, name: str) -> VolumeFiles:
            files.info(name)  # fails if the cached volume was deleted, so that it is looked up again
            return files

        return self._change(volume, verify)

    def _rename(self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None) -> bool:
        """Move one path with a single rename. Return False if it has to be moved file by file."""
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if source == target:
            return True
        if self._is_target_directory(path2):
            target = f"{target}/{source.rpartition('/')[2]}"
        if target.startswith(f"{source}/") and self.isdir(source):
            raise os_error(errno.EINVAL, target)
        volume, _, name = target.partition("/")
        self._refuse_pending(target, recursive=True, literal=True)
        is_in_volume = name and source.startswith(f"{volume}/")
        if (
            is_in_volume
            and maxdepth is None
            and self._change(source, lambda files, old: files.rename(old, name))
        ):
            return True
        if not recursive and self.isdir(source):
            raise os_error(errno.EISDIR, source)
        return False

    def _pair_lists(
        self, sources: list[Any], targets: list[Any], recursive: bool, maxdepth: int | None
    ) -> PathPairing:
        """Pair two lists for a move, and refuse to move a directory into itself."""
        pairing = pair_lists(
            self._paths, sources, self._strip_protocol(targets), recursive=recursive, maxdepth=maxdepth
        )
        parents = {path.rpartition("/")[0] for path in pairing.sources}
        for source, target in pairing.pairs:
            if source in parents and target.startswith(f"{source}/"):
                raise os_error(errno.EINVAL, target)
        return pairing

    def _pair_matches(self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None) -> PathPairing:
        """Pair a pattern or a list with one target.

        `copy` drops the name of a directory that is listed or is the only match, and would overwrite the
        target's own files with its contents. A move keeps that name. It also leaves the target alone if
        that is among the sources, as in `mv d/* d/train/`.
        """
        target = self._strip_protocol(path2)
        if not is_single(path1) or (recursive and maxdepth is None and self._has_one_match(path1, path2)):
            groups = [path1] if is_single(path1) or not recursive else path1  # each group needs a match
            sources = sorted({path for group in groups for path in expand(self._paths, group)} - {target})
            targets = [f"{target}/{path.rpartition('/')[2]}" for path in sources]
            return self._pair_lists(sources, targets, recursive, maxdepth)
        pairing = self._pair(self._paths, path1, path2, recursive, maxdepth)
        base = split_pattern(self._paths, self._strip_protocol(path1))[0]
        if not target.startswith(base):
            return pairing
        if any(
            pair.source.startswith(base) and target.startswith(f"{pair.source}/") for pair in pairing.pairs
        ):
            raise os_error(errno.EINVAL, target)  # a match would move into itself
        pairs = [pair for pair in pairing.pairs if not f"{pair.source}/".startswith(f"{target}/")]
        return pairing._replace(pairs=pairs)

    def _has_one_match(self, pattern: Any, directory: Any) -> bool:
        """Return True if `directory` denotes a directory and `pattern` has exactly one match."""
        return self._is_target_directory(directory) and len(expand(self._paths, pattern)) == 1
