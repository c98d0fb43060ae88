"""Objects that are being written as files.

A draft is on this machine until its file is closed, in memory or in a temporary file that has no name. So it
can be read and sought in like any file, a put of it can be repeated when the owner changes, and nobody sees
the object before it is whole. What continues an object is put only if the object is still the one that was
continued."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import BinaryIO, Protocol, cast

from blockstore.api.objects.file_mode import FileMode
from blockstore.api.objects.object_reader import ObjectReader
from blockstore.client.time_limit import Limit
from blockstore.client.value_source import Offload
from blockstore.errors import AlreadyExists, NotFound, PreconditionFailed
from blockstore.ids import MiB
from blockstore.kinds.bucket import ObjectInfo, is_of_object, key_of, object_words
from blockstore.kinds.s3_metadata import without_content_entries

MEMORY_BYTES = 16 * MiB
"""What one draft has in memory before it goes to a temporary file: one piece of a transfer, which is there
anyway."""


@dataclass(slots=True)
class Draft:
    name: str
    mode: FileMode
    file: BinaryIO
    continues: ObjectInfo | None = None
    """The version that it begins with."""
    is_changed: bool = True
    """Whether closing it makes another version."""
    metadata: dict[str, str] | None = None
    """None keeps the metadata of the version that it continues."""


PutDraft = Callable[[Draft], ObjectInfo]


class Objects(Protocol):
    """What a draft needs of its bucket."""

    @property
    def name(self) -> str: ...

    async def exists(self, name: str, *, timeout: Limit = ...) -> bool: ...

    async def open(self, name: str, *, timeout: Limit = ...) -> ObjectReader: ...

    async def put(
        self,
        name: str,
        data: BinaryIO,
        *,
        metadata: dict[str, str] | None = ...,
        if_absent: bool = ...,
        if_etag: str | None = ...,
        timeout: Limit = ...,
    ) -> ObjectInfo: ...


async def begin(bucket: Objects, name: str, mode: FileMode, offload: Offload, timeout: Limit) -> Draft:
    """AlreadyExists for mode x, NotFound for mode r+."""
    file = cast("BinaryIO", SpooledTemporaryFile(MEMORY_BYTES))  # noqa: SIM115 - whoever writes closes it
    draft = Draft(name, mode, file)
    try:
        if mode.begins == "w":
            key_of(name)
            return draft
        if mode.begins == "x":
            if await bucket.exists(name, timeout=timeout):
                raise AlreadyExists(object_words(bucket.name, name), "object", name)
            return draft
        try:
            async with await bucket.open(name, timeout=timeout) as present:
                while piece := await present.read(MEMORY_BYTES):
                    await offload(partial(file.write, piece))
                draft.continues, draft.is_changed = present.info, False
        except NotFound as error:
            if mode.begins == "r" or not is_of_object(error):
                raise
        if mode.begins == "r":
            file.seek(0)
        return draft
    except BaseException:
        file.close()
        raise


async def put(bucket: Objects, draft: Draft, timeout: Limit) -> ObjectInfo:
    """Make the draft the object. AlreadyExists for mode x; PreconditionFailed when what it continues was
    changed meanwhile."""
    former = draft.continues
    if former is not None and not draft.is_changed:
        return former
    metadata = draft.metadata
    if former is not None:
        metadata = without_content_entries(former.metadata if metadata is None else metadata)
        if metadata.get("mtime") == former.metadata.get("mtime"):
            metadata.pop("mtime", None)  # copies skip an object whose size and mtime are unchanged
    draft.file.seek(0)
    try:
        return await bucket.put(
            draft.name,
            draft.file,
            metadata=metadata,
            if_absent=former is None and draft.mode.begins != "w",
            if_etag=None if former is None else former.etag,
            timeout=timeout,
        )
    except PreconditionFailed:
        if draft.mode.begins == "x":
            raise AlreadyExists(object_words(bucket.name, draft.name), "object", draft.name) from None
        raise
