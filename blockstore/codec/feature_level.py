"""Feature levels, which gate new formats and messages during rolling upgrades.

Older releases reject control records, journal records and messages that they do not know. Each node therefore
records its release's feature level in the control plane. A feature in `LEVELS` is used only while
`Views.common_level()` is at least its level. Clients report no level, so responses must be readable by
clients of every release.

A release adds at most one level, whose row lists all of its new features. A released level never changes.
Every feature up to `LEVEL_MIN` is always in use: nodes and clients refuse to work beside an older node. What
older releases stored is still read (docs/formats/control.md lists their levels).
"""

from __future__ import annotations

from typing import Final

LEVELS: Final = {
    9: "Restoring snapshots from a backup; later times for replaced objects; outcomes of backup runs.",
}

LEVEL: Final = max(LEVELS)
"""The feature level of this release."""

LEVEL_MIN: Final = 8
RELEASE_MIN: Final = "0.6.0"
"""The level and the name of the previous release, which is the oldest that may run beside this one."""

UPGRADE_PROCEDURE: Final = (
    "Stop all nodes, clients, mounts and gateways of the cluster, upgrade them, and start every node again. "
    f"A rolling upgrade needs release {RELEASE_MIN} on all members, so remove those that are dead."
)

LEVEL_WITH_ACCESS_BLOCKS: Final = 7
LEVEL_WITH_ARCHIVES: Final = 5
LEVEL_WITH_ARCHIVE_CHECKS: Final = 6
LEVEL_WITH_AUDIT: Final = 5
LEVEL_WITH_AUTHORITIES: Final = 2
LEVEL_WITH_BACKUP_LOCKS: Final = 7
LEVEL_WITH_BACKUP_OUTCOMES: Final = 9
LEVEL_WITH_BUCKET_SETTINGS: Final = 5
LEVEL_WITH_CACHE_LEASES: Final = 7
LEVEL_WITH_FORWARDING: Final = 7
LEVEL_WITH_POLICY_PREVIEWS: Final = 7
LEVEL_WITH_CLAIMS: Final = 5
LEVEL_WITH_CLEAN_CLOSE: Final = 5
LEVEL_WITH_DAMAGED_VOLUMES: Final = 5
"""The feature level from which heartbeats carry `NodeReport.damaged_volumes` and `lost_volumes`."""
LEVEL_WITH_DISK_CLASSES: Final = 5
LEVEL_WITH_DISK_REMOVAL: Final = 5
"""The feature level from which disks can be removed, and a node can run without one of its disks."""
LEVEL_WITH_EVICTION: Final = 6
LEVEL_WITH_EXACT_DIFFS: Final = 5
LEVEL_WITH_EXPIRY_RECORDS: Final = 5
LEVEL_WITH_FILE_SYSTEMS: Final = 5
"""The feature level from which disk records name their file system, and nodes answer `CheckDisk`."""
LEVEL_WITH_FILE_UPLOADS: Final = 5
LEVEL_WITH_HANDOVERS: Final = 6
LEVEL_WITH_JOURNAL_FLOORS: Final = 7
LEVEL_WITH_KEPT_NULL_VERSIONS: Final = 7
LEVEL_WITH_INTERESTS: Final = 8
LEVEL_WITH_KEY_MUTATIONS: Final = 2
LEVEL_WITH_KEY_OPTIONS: Final = 5
LEVEL_WITH_KNOWN_LENGTHS: Final = 6
LEVEL_WITH_LIMITED_OVERHANG: Final = 5
LEVEL_WITH_MACHINES: Final = 5
LEVEL_WITH_MIRRORS: Final = 5
LEVEL_WITH_MOUNT_HOLDERS: Final = 7
LEVEL_WITH_OBJECT_TIMES: Final = 9
LEVEL_WITH_OWNER_MERGES: Final = 7
LEVEL_WITH_PARTIAL_MOVES: Final = 4
LEVEL_WITH_RAISED_DEFAULTS: Final = 6
LEVEL_WITH_REBALANCING_STATUS: Final = 5
"""The feature level from which owners report whether their fragments can move."""
LEVEL_WITH_RELAY: Final = 5
LEVEL_WITH_REPLACEMENT: Final = 6
"""The feature level with `cluster join --replace`, and with audit events for changes of membership."""
LEVEL_WITH_REQUESTED_VOLUMES: Final = 5
LEVEL_WITH_RETENTION: Final = 8
LEVEL_WITH_RIGHTS: Final = 4
"""The feature level that introduced the roles `edit` and `join` and bucket-restricted access keys."""
LEVEL_WITH_RM_SNAPSHOTS: Final = 8
LEVEL_WITH_SCHEDULES: Final = 2
LEVEL_WITH_SCOPES: Final = 8
"""The feature level with scopes, limits and records of fetched secrets."""
LEVEL_WITH_SEGMENTS: Final = 5
LEVEL_WITH_SEQUENCE_SKIPS: Final = 5
LEVEL_WITH_SITES: Final = 6
LEVEL_WITH_SNAPSHOT_IMPORTS: Final = 9
LEVEL_WITH_SNAPSHOT_NOTES: Final = 6
"""The feature level with notes, aliases and reserved slots for snapshots, and with mirrored undo logs."""
LEVEL_WITH_SPACE_USAGE: Final = 7
LEVEL_WITH_SYNC_CACHE: Final = 7
LEVEL_WITH_SYNC_MARKERS: Final = 6
LEVEL_WITH_UPLOADS: Final = 4
LEVEL_WITH_VERIFYING: Final = 5
"""The feature level from which heartbeats carry `NodeReport.verifying`."""
LEVEL_WITH_VERSIONS: Final = 6
LEVEL_WITH_VOLUME_ROLES: Final = 5
LEVEL_WITH_VOLUME_SETTINGS: Final = 5
"""The feature level from which volumes have settings and buckets have marks."""
