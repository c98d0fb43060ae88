"""What the access log records about an S3 request. This module does no I/O."""

from __future__ import annotations

from contextlib import suppress

from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.objects.copying import COPY_SOURCE, source_of
from blockstore.gateway.s3.objects.post_object import is_form_upload
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.routing import S3Operation, operation_of
from blockstore.gateway.s3.snapshot_folder import FOLDER
from blockstore.gateway.s3.versions.headers import SOURCE_VERSION_HEADER, VERSION_HEADER
from blockstore.runtime.http.messages import HttpResponse
from blockstore.runtime.http.request_record import TEXT_CHARS_MAX, AccessedObject, LoggedRequest


def describe_request(call: S3Request) -> None:
    """Record what a request asks for, before it can be refused."""
    record = call.request.record
    record.bucket, record.operation = call.bucket[:TEXT_CHARS_MAX] or None, _name_operation(call)
    if call.name:
        record.name, snapshot = _split_snapshot(call.name)
        if snapshot:
            record.snapshot = snapshot
    elif "prefix" in call.query:
        record.prefix = call.query["prefix"][:TEXT_CHARS_MAX]
    if call.version_id is not None:
        record.version = call.query["versionId"]
    if COPY_SOURCE in call.headers and record.operation in ("CopyObject", "UploadPartCopy"):
        with suppress(S3Error):
            bucket, key, _ = source_of(call)
            name, snapshot = _split_snapshot(key)
            version = call.headers[COPY_SOURCE].partition("?versionId=")[2]
            record.source = AccessedObject(bucket[:TEXT_CHARS_MAX], name, version or None, snapshot)


def describe_response(record: LoggedRequest, response: HttpResponse) -> None:
    """Record the versions that the request has read or created."""
    record.version = response.headers.get(VERSION_HEADER, record.version)
    if record.source:
        record.source.version = response.headers.get(SOURCE_VERSION_HEADER, record.source.version)


def _name_operation(call: S3Request) -> str | None:
    method = call.request.method
    if method == "OPTIONS":
        return "Preflight"
    if method == "POST" and is_form_upload(call):
        return "PostObject"
    try:
        operation = operation_of(call)
    except S3Error:
        return None
    return "HeadObject" if method == "HEAD" and operation is S3Operation.GET_OBJECT else operation.api_name


def _split_snapshot(key: str) -> tuple[str, str | None]:
    """Return the object's own name, under which an operator searches for it, and its snapshot."""
    if key.startswith(FOLDER):
        snapshot, _, name = key.removeprefix(FOLDER).partition("/")
        if snapshot and name:
            return name, snapshot
    return key, None
