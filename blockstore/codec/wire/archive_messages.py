"""Messages for archived volumes. Clients send them from feature level 5, and those for checks from 6.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Ok, Request, WireStruct
from blockstore.ids import BY_NAME, NodeId, RequestId, VolumeId
from blockstore.public import public


@public("blockstore")
class ArchiveView(WireStruct, frozen=True):
    """A volume that was moved to a backup repository, or is being moved.

    Attributes:
        name: The volume's name.
        kind: `"bucket"`, `"block"` or `"tree"`.
        state: `"archiving"`, `"archived"`, `"recalling"`, `"recalled"` or `"forgetting"`.
        repository: The location of the backup repository.
        repository_id: The ID of that repository, which stays the same if it is moved.
        backup_name: The name under which `blockstore backup list` and `backup restore` find the data.
        volume: The ID of the volume that is being archived or filled by a recall, or 0.
        manifest: The repository file that describes the archive. Empty until the archive is complete.
        size: The logical size of the volume's last state, in bytes.
        snapshots: The number of named snapshots in the archive.
        created: When the archive was completed, as a Unix timestamp, or 0.
        is_attached: Whether the archive was found in a repository, so that another store may also list it.
        recalled_volume: The ID of the volume that the last recall created, or 0.
    """

    name: str
    kind: str
    state: str
    repository: str
    repository_id: str
    backup_name: str
    volume: VolumeId = BY_NAME
    manifest: str = ""
    size: int = 0
    snapshots: int = 0
    created: float = 0.0
    is_attached: bool = False
    recalled_volume: VolumeId = BY_NAME


class Archives(WireStruct, frozen=True, tag=248):
    archives: tuple[ArchiveView, ...]


class ListArchives(Request[Archives], frozen=True, tag=247):
    """A request for the current records of all archives."""


class RecallSettings(WireStruct, frozen=True):
    """The control plane's settings of a recalled volume."""

    name: str
    policy: str
    target: int = 0
    is_stored_policy: bool = True  # False for a policy that the user typed, which may leave the domain open.
    schedule: tuple[str, str, int] | None = None  # The retention rules, the time zone and the minute.
    logs_deletes: bool = False


class ChangeArchive(Request[Archives], frozen=True, tag=249):
    """A step in the life of an archive (`transactions/archives.py`). The response has its record, if any."""

    action: str
    archive: ArchiveView
    request: RequestId
    recall: RecallSettings | None = None  # For "recall" and "open".
    access_key: str = ""  # as in `VolumeCall`


class ArchiveCheck(WireStruct, frozen=True):
    """The result of one attempt to check an archive at the location `repository`."""

    name: str
    backup_name: str
    repository: str
    outcome: str  # "intact", "missing", "damaged" or one of `OBSTACLES` in control/health/checks/archives.py
    detail: str = ""
    read_data: bool = False


class RecordArchiveCheck(Request[Ok], frozen=True, tag=245):
    """A result to store. With `relocates`, the location of an intact archive is stored too."""

    check: ArchiveCheck
    request: RequestId
    relocates: bool = False


class SetArchiveAccess(Request[Ok], frozen=True, tag=246):
    """The node and secrets for scheduled checks of a repository. An empty secret removes them."""

    repository: str
    node: NodeId
    secret: str
    environment: tuple[tuple[str, str], ...]
    request: RequestId
