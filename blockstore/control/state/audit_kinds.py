"""The kinds of audit events and the logs that hold them (see `audit_trail.py`).

Clients need the kinds too, so this module does not import the control plane's state.
"""

from __future__ import annotations

from typing import Final

ADMIN, VOLUMES, SNAPSHOTS = "audit-admin/", "audit-volumes/", "audit-snapshots/"
RESTORES, ROUTINE, OBJECTS, SECRETS = "audit-restores/", "audit-routine/", "audit-objects/", "audit-secrets/"
COMBINED = "audit-changes/"
"""Holds the events of the first three logs below feature level 9. After that, nothing displaces them."""

KINDS: Final = {
    "snapshot-deleted": (SNAPSHOTS, "Snapshot {subject!r} of {volume!r} was deleted"),
    "hold-released": (SNAPSHOTS, "The hold on snapshot {subject!r} of {volume!r} was released"),
    "volume-deleted": (VOLUMES, "Volume {volume!r} was deleted"),
    "erasure": (ADMIN, "The erasure of deleted data in {volume!r} was {detail}"),
    "loss-accepted": (ADMIN, "The loss of {detail} of {volume!r} was accepted"),
    "policy-changed": (VOLUMES, "The storage policy of {volume!r} was changed to {detail}"),
    "archive": (VOLUMES, "The archive of {volume!r} in {subject!r} was {detail}"),
    "archive-watch": (ADMIN, "The key for checking the archives in {subject!r} was {detail}"),
    "quota-changed": (VOLUMES, "The quota of {volume!r} was {detail}"),
    "expiry-rules": (VOLUMES, "The expiry rules of {volume!r} were {detail}"),
    "versioning": (VOLUMES, "Versioning of {volume!r} was {detail}"),
    "undo-setting": (VOLUMES, "Undo in {volume!r} was turned {detail}"),
    "lock-overridden": (ADMIN, "Volume {volume!r} was deleted regardless of Object Lock"),
    "disk-class": (ADMIN, "The class of disk {subject} was changed to {detail}"),
    "schedule": (VOLUMES, "The {detail}"),
    "delete-logging": (ADMIN, "Logging of deletions in {volume!r} was turned {detail}"),
    "bucket-access": (VOLUMES, "The {subject} setting of {volume!r} was {detail}"),
    "expiry-confirmed": (VOLUMES, "The expiry rules of {volume!r} were confirmed"),
    "peer": (ADMIN, "Peer {subject!r} was {detail}"),
    "webhook": (ADMIN, "Webhook {subject!r} was {detail}"),
    "webhook-overflow": (VOLUMES, "Webhook {subject!r} has missed changes of {volume!r}"),
    "mirror": (VOLUMES, "The mirror of {volume!r} was {detail}"),
    "volume-role": (VOLUMES, "Volume {volume!r} {detail}"),
    "node-joined": (ADMIN, "Node {subject} {detail} was added to the cluster"),
    "node-state": (ADMIN, "The state of node {subject} was set to {detail!r}"),
    "node-removed": (ADMIN, "Node {subject} {detail}"),
    "node-replaced": (ADMIN, "Node {subject} {detail}"),
    "credential-created": (ADMIN, "Credential {subject!r} was created with the role {detail}"),
    "credential-rotated": (ADMIN, "Credential {subject!r} was rotated with an overlap of {detail}"),
    "credential-revoked": (ADMIN, "Credential {subject!r} was revoked"),
    "credential-expired": (ADMIN, "Credential {subject!r} has expired"),
    "gateway-changed": (ADMIN, "The right of credential {subject!r} to read secrets was {detail}"),
    "scope-changed": (ADMIN, "The scope of credential {subject!r} was set to {detail}"),
    "limit-changed": (ADMIN, "The limit of the volumes {subject!r} was {detail}"),
    "node-key": (ADMIN, "A new key for node {subject} was {detail}"),
    "restored": (RESTORES, "Data in {volume!r} was restored from {detail}"),
    "device-forced": (RESTORES, "An operation on {volume!r}, in use on host {subject!r}, was forced"),
    "retention-bypassed": (
        RESTORES,
        "GOVERNANCE retention was bypassed for {subject!r}{detail} in {volume!r}",
    ),
    "legal-hold-released": (RESTORES, "A legal hold was released for {subject!r}{detail} in {volume!r}"),
    "snapshot-expired": (ROUTINE, "Snapshot {subject!r} of {volume!r} was deleted by its schedule"),
    "undo-yielded": (ROUTINE, "The undo data of {detail} in {volume!r} gave way for lack of space"),
    "undo-discarded": (ROUTINE, "The undo data of {detail} in {volume!r} was discarded"),
    "backup-snapshot": (ROUTINE, "The backup snapshot {subject!r} of {volume!r} was {detail}"),
    "bucket-setting": (ROUTINE, "The {subject} setting of {volume!r} was {detail}"),
    "secret-fetched": (SECRETS, "The secret of access key {subject!r} was fetched"),
    "object-deleted": (OBJECTS, "{subject!r}{detail} was deleted from {volume!r}"),
}
"""The log and the description of each event code."""
