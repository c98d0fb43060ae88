"""Storing the files of an upload form sequentially, as they arrive.

Each file is stored atomically and has its own result. The form is always read to its end, because a browser
shows no response until it has sent everything.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from blockstore.client.versions import format_version_id
from blockstore.codec.messages import ABSENT, ANY
from blockstore.errors import BlockStoreError, InvalidRequest, NotFound, PreconditionFailed
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.form import BrokenForm, FormPart, FormReader
from blockstore.gateway.objects.upload_buffer import UploadBudget
from blockstore.gateway.objects.writing import write_object
from blockstore.gateway.web import media
from blockstore.gateway.web.error_pages import PREFIX_FORBIDDEN, failure_of
from blockstore.gateway.web.folder_page import UploadOutcome
from blockstore.gateway.web.urls import WebPath, text_of
from blockstore.gateway.web.viewer import Viewer
from blockstore.models.bucket import ObjectInfo, is_missing_object
from blockstore.models.s3_metadata import CONTENT_TYPE
from blockstore.undo.command import CommandScope

FILES_MAX = 5_000
"""The maximum number of files in one form. Their results take a few megabytes of memory."""

_CHECKED = (b"on", b"1", b"true", b"yes")
"""Values of the field `replace` that allow replacing. A browser sends "on"; scripts may send the others."""


@dataclass(frozen=True, slots=True)
class FormUpload:
    """The upload of one form to one folder."""

    bucket: OpenBucket
    budget: UploadBudget
    folder: WebPath
    viewer: Viewer
    form: FormReader
    outcomes: list[UploadOutcome] = field(default_factory=list)
    """The results so far."""

    async def run(self) -> list[UploadOutcome]:
        """Store the files and return the result of each. Raise InvalidRequest if the form has none."""
        outcomes = self.outcomes
        try:
            with CommandScope(f"web upload {self.folder.bucket}:{self.folder.name}") as scope:
                await self._take_all(scope, outcomes)
        except BrokenForm as error:
            if not outcomes:
                raise
            return [*outcomes, UploadOutcome("Remaining files", 400, error=f"{error} {error.next_step}")]
        if not outcomes:
            raise BrokenForm("No file was selected.")
        return outcomes

    async def _take_all(self, scope: CommandScope, outcomes: list[UploadOutcome]) -> None:
        """Process every form part, appending each file's result to `outcomes`."""
        folder, may_replace = self.folder.name.encode(), False
        while part := await self.form.next_part():
            if part.file_name is None and part.field == b"replace":
                may_replace = (await self.form.read_field()).lower() in _CHECKED
                if may_replace:
                    await scope.admit(self.bucket.session, None)
            elif part.file_name is None and part.field == b"into":
                into = (await self.form.read_field()).strip(b" /")
                folder = self.folder.name.encode() + (into + b"/" if into else b"")
            elif part.file_name:  # a form without files has one part with an empty name
                if len(outcomes) == FILES_MAX:
                    while await self.form.next_part():
                        pass
                    raise BrokenForm(f"You can upload at most {FILES_MAX:,} files at a time.")
                key = folder + part.file_name
                if outcomes and outcomes[-1].status == 503:  # every further file would time out too
                    outcomes.append(replace(outcomes[-1], name=key.decode(errors="replace")))
                else:
                    outcomes.append(await self._take(key, part, may_replace))

    async def _take(self, key: bytes, part: FormPart, may_replace: bool) -> UploadOutcome:
        """Store one file, converting a store error into a failed outcome."""
        try:
            return await self._store(text_of(key), part, may_replace)
        except BrokenForm:
            raise
        except BlockStoreError as error:
            failure = failure_of(error, self.viewer, self.folder)
            step = (
                "Rename the file or the folder." if isinstance(error, InvalidRequest) else failure.next_step
            )
            return UploadOutcome(key.decode(errors="replace"), failure.status, error=f"{failure.what} {step}")

    async def _store(self, name: str, part: FormPart, may_replace: bool) -> UploadOutcome:
        """Write one file to the bucket, or report a conflict if it may not be replaced."""
        if not self.viewer.covers(self.folder.bucket, name):
            return UploadOutcome(name, 403, error=PREFIX_FORBIDDEN.what)
        previous = await self._try_stat(name)
        if previous is not None and not may_replace:
            return UploadOutcome(name, 409, previous=previous)
        n_bytes = 0

        async def read() -> bytes:
            nonlocal n_bytes
            data = await self.form.read()
            n_bytes += len(data)
            return data

        metadata = {CONTENT_TYPE: media.type_of(name, part.media_type)}
        try:
            expected = ANY if may_replace else ABSENT
            _, stamp = await write_object(self.bucket, self.budget, name, read, metadata, expected=expected)
        except PreconditionFailed:
            message = "Another client created a file with this name during the upload. Upload the file again."
            return UploadOutcome(name, 409, previous=await self._try_stat(name), error=message)
        return UploadOutcome(
            name, 200, n_bytes, previous, version=format_version_id(stamp) if stamp else None
        )

    async def _try_stat(self, name: str) -> ObjectInfo | None:
        """Fetch the object's info, or return None if it does not exist."""
        try:
            return await self.bucket.bucket.stat(name)
        except NotFound as error:
            if is_missing_object(error):
                return None
            raise
