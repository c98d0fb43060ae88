"""The files of a node's key rotation. `control/transactions/node_keys.py` describes the protocol.

| files besides `node.pem` and `bus.key` | state | a start uses |
| --- | --- | --- |
| `bus.key.next` | interrupted while staging | the old keys |
| `bus.key.next`, `node.pem.next` | staged, and perhaps registered | the old keys |
| `bus.key.next`, `node.pem.ready` | confirmed by all members | the new keys, if still registered |
| `node.pem.ready` | interrupted while installing | the new keys |
| `bus.key.old`, `node.pem.old` | installed, but the old keys are not retired yet | the new keys |

Each transition is one durable rename, so the node never starts with a key that a member could reject. A start
that does not find the ready keys in the node's saved members returns them to the staged state.
"""

from __future__ import annotations

import fcntl
import logging
import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from blockstore.codec.credential import Authority, Bundle, issue, read_bundle, write_bundle
from blockstore.codec.files.control_record import NodeKeyRecord
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import Views
from blockstore.control.transactions.node_keys import is_registered
from blockstore.daemon.setup.node_directory import NodeDirectory, path_exists, sync_directory
from blockstore.daemon.setup.readdressing import read_saved_views
from blockstore.errors import Corrupt, InvalidRequest, NotFound, PreconditionFailed, of_store_file
from blockstore.ids import NodeId
from blockstore.runtime.disk.secret_file import read_secret_file, write_secret_file
from blockstore.runtime.net.real_bus import BusKeys

log = logging.getLogger("blockstore.daemon")

NEXT_BUS_KEY, NEXT_BUNDLE, READY_BUNDLE = "bus.key.next", "node.pem.next", "node.pem.ready"
OLD_BUS_KEY, OLD_BUNDLE = "bus.key.old", "node.pem.old"


@dataclass(frozen=True, slots=True)
class StagedKeys:
    current_fingerprint: str
    bundle: Bundle
    curve_public: bytes


@contextmanager
def lock_rotation(directory: NodeDirectory) -> Generator[None]:
    """Exclude other rotations of this node, or raise InvalidRequest if one is running."""
    try:
        fd = os.open(directory.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise of_store_file(error, str(directory.path)) from error
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise InvalidRequest(f"Another command is changing {directory.path}. Wait for it.") from None
        yield
    finally:
        os.close(fd)


def check_no_ready_keys(directory: NodeDirectory, node: NodeId) -> None:
    """Raise PreconditionFailed if the node has confirmed keys that it does not use yet.

    They cannot be replaced safely, because the node may start with them at any moment.
    """
    if path_exists(directory.path / READY_BUNDLE):
        error = PreconditionFailed(
            f"No key was created, because node {node} has not switched to the key from its previous rotation."
        )
        error.next_step = (
            f"Restart node {node} to complete that rotation. If its directory may have leaked since then, "
            "rotate the key again after the restart."
        )
        raise error


def stage_keys(directory: NodeDirectory, node: NodeId, authority: Authority) -> StagedKeys:
    """Write the node's next keys durably, or return those of an interrupted rotation."""
    current = read_bundle(str(directory.bundle)).fingerprint
    bus_path, bundle_path = directory.path / NEXT_BUS_KEY, directory.path / NEXT_BUNDLE
    if not (path_exists(bus_path) and path_exists(bundle_path)):
        write_secret_file(str(bus_path), BusKeys.generate().secret, "bus key")
        write_bundle(str(bundle_path), issue(authority, "node", str(node)))
    return StagedKeys(current, read_bundle(str(bundle_path)), _read_public_key(bus_path))


def mark_ready(directory: NodeDirectory) -> None:
    """Make the next start use the staged keys. Every member must have confirmed them."""
    _rename(directory.path / NEXT_BUNDLE, directory.path / READY_BUNDLE)


async def settle_keys(directory: NodeDirectory, node: NodeId) -> None:
    """Decide which keys the stopped node uses from now on. Call this before reading them."""
    if not path_exists(directory.path / READY_BUNDLE):
        return
    try:
        saved = await read_saved_views(directory)
    except Corrupt, NotFound:
        saved = Views(ControlState())
    install_ready_keys(directory, node, saved)


def install_ready_keys(directory: NodeDirectory, node: NodeId, saved: Views) -> None:
    """Replace the node's keys with the confirmed ones, if there are any and its `saved` members list them."""
    ready = directory.path / READY_BUNDLE
    if not path_exists(ready):
        return
    if _may_install(directory, node, saved):
        _install(directory.path / NEXT_BUS_KEY, directory.bus_key, directory.path / OLD_BUS_KEY)
        _install(ready, directory.bundle, directory.path / OLD_BUNDLE)
    else:
        log.warning(
            "Node %d keeps its current key, because the new key in %s is incomplete or is not registered in "
            "the node's saved member list. Run `blockstore node rotate-key` again once the node is online.",
            node,
            directory.path,
        )
        _rename(ready, directory.path / NEXT_BUNDLE)


def _may_install(directory: NodeDirectory, node: NodeId, saved: Views) -> bool:
    """Return True if the ready keys are registered, or if an earlier start has begun to install them."""
    if not path_exists(directory.bus_key):
        return True
    if path_exists(bus_path := directory.path / NEXT_BUS_KEY):
        fingerprint = read_bundle(str(directory.path / READY_BUNDLE)).fingerprint
        return is_registered(saved, NodeKeyRecord(node, fingerprint, _read_public_key(bus_path)))
    # The next bus key has either been installed or been lost.
    record = saved.node(node)
    if record is None:
        return path_exists(directory.path / OLD_BUS_KEY)
    return record.curve_public != _read_public_key(directory.bus_key)


def _read_public_key(path: Path) -> bytes:
    return BusKeys.from_secret(read_secret_file(str(path), "bus key")).public


def delete_old_keys(directory: NodeDirectory) -> None:
    """Delete the keys that the node used before. The control plane must have retired them."""
    for name in (OLD_BUS_KEY, OLD_BUNDLE):
        try:
            (directory.path / name).unlink(missing_ok=True)
        except OSError as error:  # The keys are no longer valid, and the next start tries again.
            log.warning("old_key_not_deleted file=%s why=%s", name, error)


def _install(new: Path, current: Path, old: Path) -> None:
    """Replace a key file and keep its predecessor, skipping the steps that an interrupted start has done."""
    if path_exists(new):
        with suppress(FileNotFoundError):
            _rename(current, old)
        _rename(new, current)


def _rename(source: Path, target: Path) -> None:
    """Rename a file durably. Raise FileNotFoundError if it is missing."""
    try:
        source.replace(target)
        sync_directory(target.parent)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise of_store_file(error, str(target)) from error
