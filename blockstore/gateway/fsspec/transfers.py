"""`put` and `get` of many files, with small files transferred in batches.

Both functions run fsspec's loop over the pairs, so callbacks receive the same calls for each file. When the
loop reaches a small file, it also transfers the small files that follow. Everything else goes through
`put_file` or `get_file`, which also report a source that is missing or unreadable.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence
from typing import Any

from blockstore.config import BATCH_KEYS_MAX, INLINE_BYTES_MAX
from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.paths import LINK_WITHIN_DEPTH, LocalFiles, PathPair, is_single, parents_of
from blockstore.gateway.fsspec.volume_files import FileContent, Info
from blockstore.ids import KiB, MiB
from blockstore.sync.output_file import open_output

UPLOAD_BYTES_MAX = 8 * MiB
"""`put` stops reading ahead once it holds this much data."""

DOWNLOAD_BYTES_MAX = 64 * MiB
"""`get` stops adding files to a batch once they can have this much data."""

DOWNLOAD_FILE_BYTES_MAX = 512 * KiB
"""`get` streams files that are larger than this."""

# --- put


def refuse_omitted_links(sources: Mapping[str, Info]) -> None:
    """Raise InvalidRequest for a symbolic link to a directory whose contents are not among the sources.

    Following the link instead could upload files from anywhere on the machine.
    """
    parents = {os.path.dirname(source) for source in sources}
    for source, info in sources.items():
        if (
            LINK_WITHIN_DEPTH in info
            and source not in parents
            and os.path.isdir(source)
            and os.listdir(source)
        ):
            raise InvalidRequest(
                f"Nothing was uploaded, because {source!r} is a symbolic link to a directory, which `put` "
                "does not follow. Pass a list of the files to upload and a list of their targets."
            )


def upload(
    fs: Any, pairs: Sequence[PathPair], callback: Any, template: FileContent | None, options: dict[str, Any]
) -> None:
    """Upload the pairs in order. A file is reported to `callback` only after it has been stored.

    `template` holds the mode and the metadata of batched files. If it is None, no files are batched.
    """
    stored_sizes, created = (
        dict[int, int](),
        set[str](),
    )  # The last batch, and the directories that it needed.
    callback.set_size(len(pairs))
    for index, (source, target) in enumerate(callback.wrap(pairs)):
        with callback.branched(source, target) as child:
            if template is not None and not stored_sizes:
                stored_sizes = _upload_batch(fs, pairs, index, template)
                if stored_sizes:
                    created = {
                        parent for stored in stored_sizes for parent in parents_of(pairs[stored].target)
                    }
            if index in stored_sizes:
                _report_file(child, stored_sizes.pop(index))
            elif target not in created or not os.path.isdir(source):
                fs.put_file(source, target, callback=child, **options)


def _upload_batch(fs: Any, pairs: Sequence[PathPair], start: int, template: FileContent) -> dict[int, int]:
    """Store the consecutive small files that begin at `start`, and return their sizes by index."""
    contents, sizes, n_bytes = dict[str, FileContent](), dict[int, int](), 0
    volume = pairs[start].target.partition("/")[0]
    for index in range(start, min(len(pairs), start + BATCH_KEYS_MAX)):
        source, target = pairs[index]
        if n_bytes >= UPLOAD_BYTES_MAX or target in contents or target.partition("/")[0] != volume:
            break
        data = _read_small_file(source)
        if data is not None:
            contents[target], sizes[index] = template._replace(data=data), len(data)
            n_bytes += len(data)
        elif index == start or not os.path.isdir(source):  # a directory can be created after its files
            break
    fs.put_contents(list(contents.items()))
    return sizes


def _read_small_file(path: str) -> bytes | None:
    """Return the content of a local file, or None unless it is a readable regular file that fits a batch."""
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode) or status.st_size > INLINE_BYTES_MAX:
            return None
        with open(path, "rb") as file:
            data = file.read(status.st_size + 1)
    except OSError:
        return None
    return data if len(data) == status.st_size else None  # the file is changing, or misreports its size


# --- get


def download(
    fs: Any, pairs: Sequence[PathPair], listed: Mapping[str, Info], callback: Any, options: dict[str, Any]
) -> None:
    """Download the pairs in order. `listed` has the info of each source, which is empty if it is unknown."""
    is_batched = len(pairs) > 1 and options.get("compression") is None and options.get("outfile") is None
    fetched, end, directories = dict[int, bytes](), 0, set[str]()
    callback.set_size(len(pairs))
    for index, (source, target) in enumerate(callback.wrap(pairs)):
        with callback.branched(source, target) as child:
            if is_batched and index == end:
                fetched, end = _fetch_batch(fs, pairs, index, listed)
            if index in fetched:
                data = fetched.pop(index)
                _write_local_file(target, data, directories)
                _report_file(child, len(data))
            else:
                fs.get_file(source, target, callback=child, **options)


def _fetch_batch(
    fs: Any, pairs: Sequence[PathPair], start: int, listed: Mapping[str, Info]
) -> tuple[dict[int, bytes], int]:
    """Fetch the small files from `start` on. Return their contents by index, and where the batch ends.

    A file of unknown size is read up to one byte past the limit, which shows whether it is complete.
    """
    limits, n_bytes, end = dict[int, int | None](), 0, start
    while end < len(pairs) and len(limits) < BATCH_KEYS_MAX and n_bytes < DOWNLOAD_BYTES_MAX:
        source, target = pairs[end]
        info = listed.get(source) or {"type": "file"}
        size = info.get("size", DOWNLOAD_FILE_BYTES_MAX)
        if is_single(target) and info["type"] == "file" and size <= DOWNLOAD_FILE_BYTES_MAX:
            limits[end] = None if "size" in info else DOWNLOAD_FILE_BYTES_MAX + 1
            n_bytes += size
        end += 1
    values = fs.cat_ranges([pairs[index].source for index in limits], None, list(limits.values()))
    return {
        index: value
        for (index, limit), value in zip(limits.items(), values, strict=True)
        if isinstance(value, bytes) and len(value) != limit
    }, end


def _write_local_file(path: str, data: bytes, directories: set[str]) -> None:
    """Write a local file, and create its parent unless that is among the existing `directories`."""
    if (directory := os.path.dirname(path)) not in directories:
        LocalFiles.create_parent(path)
        directories.add(directory)
    with open_output(path) as file:
        file.write(data)


def _report_file(callback: Any, size_bytes: int) -> None:
    callback.set_size(size_bytes)
    callback.relative_update(size_bytes)
