"""The single-node S3 server of the container image, which environment variables configure.

Every start makes the store match the environment, and is safe to interrupt and repeat. The store is embedded
in the gateway's process. docs/operating/containers.md lists the variables.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import blockstore
from blockstore.daemon.setup.node_directory import NodeDirectory, refuse_unused_key, sync_directory
from blockstore.errors import InvalidRequest, NotFound, of_path
from blockstore.portability import SYSTEM_NAMES
from blockstore.text_file import decode_text_file
from blockstore_cli.cluster.disk_key import read_master_keys
from blockstore_cli.output import print_notice
lazy from blockstore.daemon.setup.setup import init_embedded

STORE: Final = "store"
KEY_MARKERS: Final = "environment-keys"
"""A directory with an empty file for each key that came from the environment, named by its ID in hex."""
ROLE: Final = "admin"

_MINIO_NAMES: Final = {
    "MINIO_ROOT_USER": "S3_ACCESS_KEY",
    "MINIO_ROOT_USER_FILE": "S3_ACCESS_KEY_FILE",
    "MINIO_ROOT_PASSWORD": "S3_SECRET_KEY",
    "MINIO_ROOT_PASSWORD_FILE": "S3_SECRET_KEY_FILE",
    "MINIO_DOMAIN": "S3_DOMAINS",
}
_NAMES: Final = {
    *_MINIO_NAMES.values(), "S3_BUCKETS", "S3_PUBLIC_BUCKETS", "S3_ALLOW_PUBLIC_POLICIES", "S3_TLS_FILE",
    "S3_ACCESS_LOG", "S3_ENCRYPT",
}  # fmt: skip
_is_service_link = re.compile(r"\w+_(PORT(_\d+_\w+)?|SERVICE_(HOST|PORT\w*))").fullmatch
"""Kubernetes sets these variables for a service named `minio` or `s3`."""


@dataclass(frozen=True, slots=True)
class ContainerConfig:
    key_id: str
    secret: str = field(repr=False)
    buckets: tuple[str, ...]
    serve_options: tuple[str, ...]
    is_encrypted: bool


def prepare_server(data: Path, environment: Mapping[str, str]) -> list[str]:
    """Create or update the store in `data`, and return the arguments of the command that serves it."""
    config, location = _read_config(environment), str(data / STORE)
    if environment.get("BLOCKSTORE", location) != location:
        raise InvalidRequest(
            f"The S3 server keeps its store in {location}. Set BLOCKSTORE to that, or unset it."
        )
    _check_volume(data)
    _check_encryption(NodeDirectory(location), is_requested=config.is_encrypted)
    with blockstore.open(location) as store:
        _apply_key(store, config, data / KEY_MARKERS)
        existing = {view.name for view in store.buckets()}
        for name in sorted(set(config.buckets) - existing):
            store.create_bucket(name)
            print_notice(f"Created bucket {name!r}.")
    addresses = ["--listen", "0.0.0.0:9000", "--web", "0.0.0.0:9001"]
    return ["s3", "serve", "--store", location, *addresses, *config.serve_options]


def _check_encryption(directory: NodeDirectory, *, is_requested: bool) -> None:
    """Create an encrypted store if one is requested, and refuse a plain one in its place."""
    if not directory.exists():
        if is_requested:
            init_embedded([directory.path], read_master_keys(True, None, [directory.path]))
        else:
            refuse_unused_key(directory.path, "Set S3_ENCRYPT=true")
    elif is_requested and not directory.read().is_encrypted:
        raise InvalidRequest(
            f"S3_ENCRYPT is set, but the store in {directory.path} is not encrypted. Migrate its data."
        )


def _read_switch(values: Mapping[str, str], name: str) -> bool:
    if (value := values.get(name, "false")) not in ("true", "false"):
        raise InvalidRequest(f"{name} must be true or false, not {value!r}.")
    return value == "true"


def _read_config(environment: Mapping[str, str]) -> ContainerConfig:
    """Read the settings, refusing any that would have no effect. An empty variable counts as unset."""
    values: dict[str, str] = {}
    for given, value in environment.items():
        if not value or not given.startswith(("S3_", "MINIO_")) or _is_service_link(given):
            continue
        name = _MINIO_NAMES.get(given, given)
        if name not in _NAMES:
            raise InvalidRequest(
                f"{given} is not supported. Remove it. Supported: {', '.join(sorted(_NAMES))}."
            )
        if values.setdefault(name, value) != value:
            raise InvalidRequest(f"{name} and its MINIO_ equivalent differ. Set only one of them.")

    def split(name: str) -> list[str]:
        return values.get(name, "").replace(",", " ").split()

    key_id, secret = _read_required(values, "S3_ACCESS_KEY"), _read_required(values, "S3_SECRET_KEY")
    options = [f"--tls={values['S3_TLS_FILE']}" if "S3_TLS_FILE" in values else "--plain"]
    options.append(f"--access-log={values.get('S3_ACCESS_LOG', '-')}")
    options += [f"--public={name}" for name in split("S3_PUBLIC_BUCKETS")]
    options += [f"--domain={name}" for name in split("S3_DOMAINS")]
    if _read_switch(values, "S3_ALLOW_PUBLIC_POLICIES"):
        options.append("--allow-public-policies")
    buckets = (*split("S3_BUCKETS"), *split("S3_PUBLIC_BUCKETS"))
    return ContainerConfig(key_id, secret, buckets, tuple(options), _read_switch(values, "S3_ENCRYPT"))


def _read_required(values: Mapping[str, str], name: str) -> str:
    """Return the variable `name`, or the content of the file that `name`_FILE names."""
    path = values.get(f"{name}_FILE")
    if (name in values) == (path is not None):
        raise InvalidRequest(f"Set either {name} or {name}_FILE.")
    if path is None:
        return values[name]
    try:
        return decode_text_file(Path(path).read_bytes()).rstrip("\n")
    except ValueError as error:
        raise InvalidRequest(f"{path}, which {name}_FILE names, cannot be read: {error}.") from None
    except OSError as error:
        raise of_path(error, path) from None


def _check_volume(data: Path) -> None:
    """Refuse a volume that holds other data, which an empty store would seem to have lost."""
    try:
        entries = {path.name for path in data.iterdir()} - SYSTEM_NAMES
    except OSError as error:
        raise of_path(error, str(data)) from None
    if ".minio.sys" in entries:
        raise InvalidRequest(
            f"{data} holds MinIO's files, which blockstore cannot read. Mount a new volume there, and copy "
            "the objects from a running MinIO, as the guide 'Moving from MinIO' describes."
        )
    if "node" in entries:
        raise InvalidRequest(
            f"{data} holds a cluster node. Set NODE_ADVERTISE to run it, or mount a new volume."
        )
    if entries and STORE not in entries:
        raise InvalidRequest(f"{data} holds {min(entries)!r} but no store. Mount an empty volume there.")
    if not os.access(data, os.W_OK):
        raise InvalidRequest(
            f"User {os.getuid()} cannot write to {data}. Mount a volume there that belongs to this user."
        )


def _apply_key(store: blockstore.Store, config: ContainerConfig, markers: Path) -> None:
    """Make the configured key work, and revoke the keys that earlier configurations named."""
    name = config.key_id
    try:
        existing = store.access_key(name)
    except NotFound:
        existing = None
    if existing is not None and (existing.role, existing.buckets) != (ROLE, ()):
        raise InvalidRequest(f"Access key {name!r} exists with fewer rights. Choose another S3_ACCESS_KEY.")
    if existing is None:
        store.create_access_key(name, ROLE, secret=config.secret)
        print_notice(f"Created access key {name!r}.")
    elif existing.secret != config.secret:
        store.rotate_access_key(name, overlap=0, secret=config.secret)
        print_notice(f"The secret of access key {name!r} changed. The previous secret no longer works.")
    marker = markers / name.encode().hex()
    markers.mkdir(exist_ok=True)
    marker.touch()
    sync_directory(markers)
    sync_directory(markers.parent)
    valid = {view.name for view in store.credentials() if view.is_access_key and not view.revoked}
    for outdated in set(markers.iterdir()) - {marker}:
        for previous in valid:
            if previous.encode().hex() == outdated.name:
                store.revoke_credential(previous)
                print_notice(f"Revoked access key {previous!r}, because the environment now names {name!r}.")
        outdated.unlink()
    sync_directory(markers)
