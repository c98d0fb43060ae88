"""The file system's deletion of files, versions and directories."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Any

from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.methods.listing import FileListingMethods
from blockstore.gateway.fsspec.paths import expand, group_by_volume, is_single, parents_of
from blockstore.gateway.fsspec.versions import as_versioned
from blockstore.gateway.fsspec.volume_files import os_error
from blockstore.models.object_history import VersionId


class FileRemovalMethods(FileListingMethods):
    """Deletes files, versions and directories."""

    def rm_file(self, path: str, *, version_id: VersionId | None = None) -> None:
        """Delete one file, or permanently delete one version or delete marker. `path` is never a pattern."""
        self._refuse_pending(path, literal=True)
        if version_id is not None:
            path = self._strip_protocol(path)
            self._change(path, lambda files, name: as_versioned(files, path).remove_by_id(name, version_id))
            return
        self._remove([self._strip_protocol(path)], recursive=False)

    def rm(
        self,
        path: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        *,
        version_id: VersionId | None = None,
    ) -> None:
        """Delete files and, with `recursive`, directories with their contents.

        With `maxdepth`, only files are deleted. If `path` is a bucket or a file tree, its contents are
        deleted, but the volume and its snapshots remain. With `version_id`, this is `rm_file`.
        """
        path = path if is_single(path) else list(path)
        if self._selects_version({"version_id": version_id}, path, recursive=recursive):
            self.rm_file(path, version_id=version_id)
            return
        self._refuse_pending(path, recursive=recursive)
        paths = list(expand(self._paths, path, slash_means_directory=True, literal_brackets=True))
        if recursive and maxdepth is not None:
            paths = sorted({file for root in paths for file in self._find_without_following(root, maxdepth)})
            recursive = False
        elif recursive:
            roots = set(paths)
            paths = [name for name in paths if roots.isdisjoint(parents_of(name))]
        self._remove(paths, recursive=recursive)

    def _find_without_following(self, root: str, maxdepth: int) -> list[str]:
        """Return the files down to `maxdepth`, except those that are reached through a symbolic link."""
        if (
            self.lexists(root)
            and self._run_on_volume(root, lambda files, name: files.link_info(name))["type"] == "link"
        ):
            return [root]
        entries = self.find(root, maxdepth, withdirs=True, detail=True)
        links = {name for name, info in entries.items() if info.get("islink")}
        return [name for name in self.find(root, maxdepth) if links.isdisjoint(parents_of(name))]

    def _remove(self, paths: Sequence[str], *, recursive: bool) -> None:
        """Delete the paths, with one call per volume."""
        for volume, indices in group_by_volume(paths).items():
            names = [paths[index][len(volume) + 1 :] for index in indices]
            if not recursive and not all(names):
                raise os_error(errno.EISDIR, volume)
            self._change(volume, lambda files, _, names=names: files.remove(names, recursive=recursive))  # type: ignore[misc]

    def rmdir(self, path: str) -> None:
        """Delete an empty directory. This method cannot delete a bucket or a file tree."""
        path = self._strip_protocol(path)
        if "/" not in path:
            raise InvalidRequest(
                f"`rmdir` cannot delete the volume {path!r}. To delete it with all its snapshots, use "
                "`delete_bucket` or `delete_file_tree`."
            )
        self._change(path, lambda files, name: files.remove_directory(name))
