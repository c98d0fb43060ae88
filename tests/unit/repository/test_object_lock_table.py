"""Every command, and every method of `Store` and `Bucket`, is tried against Object Lock or is exempt here."""

from __future__ import annotations

import re

import click

import blockstore
from blockstore import aio
from blockstore_cli.main import root
from tests.support.object_lock.table import ADMINISTRATIVE, RELEASED, SINCE_0_4, SINCE_0_6

TRIED = "\n".join([*(attempt.text for attempt in RELEASED + SINCE_0_4 + SINCE_0_6), *ADMINISTRATIVE])

# Each entry maps a class or a command group to its members.
READ_ONLY = {
    "Bucket": "at copy_out diff exists expiry_status facts get list log read_many role rules sharing "
    "snapshots stat subscriptions undoable_commands usage versioning versions",
    "Store": "access_key archives audit_trail backup_schedules block_devices bucket buckets check_disk "
    "check_machine_stop check_mirrors close credentials delete_logging durability events explain file_trees "
    "migrations mirrored_sites mirrors nodes past_events peers plan_disk_removal plan_node role schedules "
    "fetched_access_keys issued_certificates limits retained_space status vitals why_silent "
    "webhook_deliveries webhooks",
    "": "cat completion df doctor du find get log ls stat",
    "archive": "list",
    "bucket": "list show",
    "bucket snapshot": "list",
    "cluster": "events status upgrade-check",
    "credential": "list secret",
    "durability": "explain show",
    "limit": "list",
    "mirror": "check lost-writes status",
    "node": "list may-stop show",
    "peer": "list",
    "schedule": "show",
    "snapshot": "diff list",
    "subscription": "list",
    "webhook": "list",
}
CHANGES_NO_EXISTING_BUCKET = {
    "Bucket": "create_subscription delete_subscription discard_undo set_undo watch",
    "subscription": "create delete",
    "Store": "attach_archives block_device create_block_device create_file_tree file_tree scrub "
    "snapshot_block_devices snapshot_file_trees subscribe_webhook",
    "": "bench demo dev mount umount watch",
    "archive": "attach check",
    "backup": "drill export extend-locks hold import init list prune release verify",
    "backup key": "add list remove",
    "block": "attach clone create detach diff discard flatten list read resize rollback set-policy "
    "show write",
    "block snapshot": "create delete hold list release together",
    "cluster": "init scrub",
    "csi": "controller mounter node",
    "fs": "cat check clone cp create diff du enforce-acls find flatten list log log-deletes ls mkdir mv "
    "restore rm rollback set-policy set-quota show stat upgrade",
    "fs snapshot": "create delete hold list release together",
    "nbd": "certificates forget serve",
    "share": "nfs smb",
    "webhook": "subscribe",
}
NEEDS_ADMIN_OR_A_NODE_DIRECTORY = {  # tests/unit/daemon/test_roles.py checks the roles of their requests.
    "Store": "add_all_mirrors add_disk add_mirror_from_backup add_peer apply_plan cancel_demotion "
    "cancel_migration create_access_key demote_all detach drain_node keep_disk keep_node move_node mute "
    "pause_node promote_all remove_backup_schedule remove_disk remove_mirror remove_peer revoke_credential "
    "rotate_access_key rotate_credential rotate_node_key set_backup_schedule set_disk_class set_machine "
    "set_credential_gateway set_credential_scope set_limit stop_adding_mirrors sync_mirror unmute erase "
    "add_webhook remove_webhook",
    "": "erase",
    "archive": "unwatch watch",
    "backup": "schedule unschedule",
    "cluster": "join mute readdress recover unmute",
    "credential": "recover revoke rotate set-gateway set-scope",
    "disk-key": "change create init",
    "limit": "set",
    "mirror": "add cancel-demotion detach remove sync",
    "node": "add-disk discard-damaged drain keep keep-disk move pause rejoin remove remove-disk replace "
    "rotate-key set-class set-machine start",
    "peer": "add remove",
    "plan": "apply",
    "webhook": "add remove",
}
WRITES_AS_A_TRIED_CLIENT = {"": "import undo", "Bucket": "undo", "backup": "rebuild", "s3": "serve"}
"""These need another server, an empty store or an unversioned past. They write objects as `put` does."""


def list_commands(group: click.Group, path: str = ""):
    context = click.Context(group)
    for name in group.list_commands(context):
        command, words = group.get_command(context, name), f"{path} {name}".strip()
        yield from list_commands(command, words) if isinstance(command, click.Group) else [words]


def test_every_command_and_method_is_tried_or_exempt():
    untried = {words for words in list_commands(root) if f"blockstore {words} " not in TRIED}
    untried |= {
        f"{kind.__name__} {name}"
        for kind in (blockstore.Store, blockstore.Bucket, aio.Store, aio.Bucket)
        for name in dir(kind)
        if not name.startswith("_")
        and callable(getattr(kind, name))
        and not re.search(rf"\b{kind.__name__.lower()}\.{name}\(", TRIED)
    }
    assert untried == {
        f"{group} {name}".strip()
        for exempt in (
            READ_ONLY,
            CHANGES_NO_EXISTING_BUCKET,
            NEEDS_ADMIN_OR_A_NODE_DIRECTORY,
            WRITES_AS_A_TRIED_CLIENT,
        )
        for group, names in exempt.items()
        for name in names.split()
    }
