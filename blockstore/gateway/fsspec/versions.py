"""Access to one version of an object through fsspec's `version_id` option, as in s3fs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.bucket_files import BucketFiles
from blockstore.gateway.fsspec.volume_files import VolumeFiles


def as_versioned(files: VolumeFiles, path: str) -> BucketFiles:
    """Return the adapter of `path`, or raise InvalidRequest if that path cannot have versions."""
    volume, _, name = path.partition("/")
    if not isinstance(files, BucketFiles) or "@" in volume or not name:
        raise InvalidRequest(
            f"{path!r} has no versions. Use `version_id` only for objects of buckets, without a snapshot."
        )
    return files


def refuse_s3_spelling(*option_sets: Mapping[str, Any]) -> None:
    """Raise InvalidRequest for boto3's name of the option, with which a read would return current bytes."""
    if any(options.get("VersionId") is not None for options in option_sets):
        raise InvalidRequest("Pass the ID of a version as `version_id`, not as `VersionId`.")


def refuse_version(action: str, *option_sets: Mapping[str, Any]) -> None:
    """Raise InvalidRequest if the options select versions, which `action` would otherwise ignore."""
    for options in option_sets:
        if options.get("version_id") is not None:
            raise InvalidRequest(f"`version_id` selects a version of one object. Omit it for {action}.")
        if options.get("versions"):
            raise InvalidRequest("The option `versions` is not supported. Use `Bucket.versions` instead.")
