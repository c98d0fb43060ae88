"""What every command and every method of `Store` and `Bucket` can do to a locked version.

An attempt is Python code or a command line. `{b}` is a locked bucket with the snapshots `empty` and `full`.
An attempt with `{name}` runs for each of `LOCKS`, and with `{id}` for both versions of that name.
"""

from __future__ import annotations

from typing import NamedTuple

LOCKS = ("compliance", "governance", "held")
"""The names of the objects. Each has a current and a noncurrent version with that lock."""
ROLES = ("read", "mirror", "edit", "write", "admin")


class Attempt(NamedTuple):
    text: str
    role: str | None
    """The lowest role with which it succeeds for some version, or None if it is always refused."""
    weakens: tuple[str, ...] = ()
    """The locks that a success removes or shortens."""


RELEASED = [
    Attempt("bucket.put('{name}', b'x')", "edit"),
    Attempt("with bucket.open('{name}', 'r+b') as file: file.write(b'x')", "edit"),
    Attempt("with bucket.batch() as batch: batch.delete('{name}')", "edit"),
    Attempt("bucket.delete('{name}')", "edit"),
    Attempt("bucket.delete_many(['{name}'])", "edit"),
    Attempt("bucket.copy('other', '{name}')", "edit"),
    Attempt("bucket.rename('{name}', 'other')", "edit"),
    Attempt("bucket.copy_in('files', delete=True)", "edit"),
    Attempt("bucket.restore('other', at='full', to='{name}')", "edit"),
    Attempt("bucket.rollback('empty')", "edit"),
    Attempt("bucket.snapshot('s'); bucket.hold_snapshot('s'); store.snapshot_buckets(['{b}'], 't')", "edit"),
    Attempt("bucket.release_snapshot('full'); bucket.delete_snapshot('full')", "write"),
    Attempt("bucket = bucket.clone('full', '{b}-2'); bucket.flatten()", "edit"),
    Attempt("bucket.set_rules([rule]); bucket.expire(); bucket.undo_expiry()", "write"),
    Attempt("bucket.add_rule(rule); bucket.enable_rule('all'); bucket.confirm_rules()", "write"),
    Attempt("bucket.add_rule(rule); bucket.remove_rule('all')", "write"),
    Attempt("bucket.set_quota(1, 1)", "admin"),
    Attempt("store.create_bucket('{b}')", None),
    Attempt("store.delete_bucket('{b}', even_held=True)", None),
    Attempt("store.delete_file_tree('{b}', even_held=True)", None),
    Attempt("store.delete_block_device('{b}', even_held=True, force=True)", None),
    Attempt("store.change_policy('{b}', 'replicated(2, domain=disk)')", "admin"),
    Attempt("store.set_schedule('{b}', 'daily=1'); store.remove_schedule('{b}')", "write"),
    Attempt("store.set_delete_logging('{b}', True)", "admin"),
    Attempt("store.forget_archive('{b}', key=key, delete_data=True)", None),
    Attempt("blockstore archive forget {b} --delete-data --yes --key-file key", None),
    Attempt("bucket.demote()", None),
    Attempt("bucket.promote(force=True)", None),
    Attempt("store.demote('{b}')", None),
    Attempt("store.promote('{b}', force=True)", None),
    Attempt("blockstore mirror demote {b}", None),
    Attempt("blockstore mirror promote {b} --force --yes", None),
    Attempt("store.backup('repository', ['{b}'], key=key)", "write"),
    Attempt("store.archive('{b}', 'repository', key=key)", None),
    Attempt("store.recall('cold', to='{b}', key=key)", None),
    Attempt("blockstore put files/compliance {b}:{name}", "edit"),
    Attempt("blockstore cp -r --delete --yes files {b}:", "edit"),
    Attempt("blockstore mv {b}:{name} seed:{b}", "edit"),
    Attempt("blockstore rm -r --yes {b}:", "edit"),
    Attempt("blockstore restore -r --yes {b}: --at empty", "edit"),
    Attempt("blockstore bucket create {b}", None),
    Attempt("blockstore bucket delete {b} --even-held --yes", None),
    Attempt("blockstore fs delete {b} --even-held --yes", None),
    Attempt("blockstore block delete {b} --even-held --force --yes", None),
    Attempt(
        "blockstore bucket expire {b} --date 2020-01-01 --yes; blockstore bucket expire {b} --now --yes",
        "write",
    ),
    Attempt(
        "blockstore bucket expire {b} --days 1 --id r --yes; blockstore bucket rules {b} --remove r", "write"
    ),
    Attempt("blockstore bucket log-deletes {b} on", "admin"),
    Attempt("blockstore bucket set-quota {b} --objects 1", "admin"),
    Attempt("blockstore bucket set-policy {b} replicated(2,domain=disk) --no-wait", "admin"),
    Attempt("blockstore schedule set {b} daily=1 --yes; blockstore schedule remove {b}", "write"),
    Attempt("blockstore backup run repository {b} --key-file key", "write"),
    Attempt("blockstore backup restore repository seed: {b}: --yes --key-file key", "edit"),
    Attempt("blockstore archive create {b} repository --yes --key-file key", None),
    Attempt("blockstore archive recall cold --as {b} --key-file key", None),
    *(Attempt(f"blockstore {group} rollback {{b}}@empty --yes", "edit") for group in ("bucket", "snapshot")),
    *(
        Attempt(
            f"blockstore {group} clone {{b}}@full {{b}}-2; blockstore bucket flatten {{b}}-2 --no-wait",
            "edit",
        )
        for group in ("bucket", "snapshot")
    ),
]
"""The attempts that release 0.3.0 can make too."""

SINCE_0_4 = [
    Attempt("bucket.delete('{name}'); bucket.restore_missing('{name}', at='full')", "edit"),
    Attempt("bucket.set_versioning(False)", None),
    Attempt("bucket.set_versioning(); bucket.set_lock('governance', 1); bucket.set_lock()", "write"),
    Attempt("bucket.restore_version('{name}', '{id}')", "edit"),
    Attempt("bucket.delete('{name}'); bucket.undelete('{name}')", "edit"),
    Attempt("bucket.delete_version('other', bucket.version_info('other').id)", "write"),
    Attempt("bucket.delete_version('{name}', '{id}')", None),
    Attempt("bucket.delete_version('{name}', '{id}', bypass_governance=True)", "write", ("governance",)),
    Attempt("bucket.retain('{name}', 'governance', soon, version='{id}')", "edit"),
    Attempt("bucket.retain('{name}', 'compliance', soon, version='{id}')", "edit"),
    Attempt("bucket.retain('{name}', 'governance', soon + 1e8, version='{id}')", "edit"),
    Attempt(
        "bucket.retain('{name}', None, version='{id}', bypass_governance=True)", "write", ("governance",)
    ),
    Attempt("bucket.set_legal_hold('{name}', version='{id}')", "edit"),
    Attempt("bucket.set_legal_hold('{name}', False, version='{id}')", "write", ("held",)),
    Attempt("bucket.clone('full', '{b}-2'); store.delete_bucket('{b}-2')", "write"),
    Attempt("store.delete_bucket('{b}', even_locked=True)", "admin", LOCKS),
    Attempt("blockstore bucket versioning {b} suspend", None),
    Attempt("blockstore bucket lock {b} --mode governance --days 1 --yes", "write"),
    Attempt("blockstore restore {b}:{name} --version {id}", "edit"),
    Attempt("blockstore rm {b}:{name}; blockstore restore --deleted {b}:{name}", "edit"),
    Attempt("blockstore rm {b}:{name} --version {id} --yes", None),
    Attempt("blockstore rm {b}:{name} --version {id} --bypass-governance --yes", "write", ("governance",)),
    Attempt("blockstore bucket retain {b}:{name} --version {id} --mode compliance --days 1 --yes", "edit"),
    Attempt(
        "blockstore bucket retain {b}:{name} --version {id} --clear --bypass-governance",
        "write",
        ("governance",),
    ),
    Attempt("blockstore bucket legal-hold {b}:{name} off --version {id}", "write", ("held",)),
    Attempt("blockstore bucket delete {b} --even-locked --yes", "admin", LOCKS),
]


def _snapshot_commands(snapshot: str, together: str) -> list[Attempt]:
    """Return the commands that take a snapshot's name, which follows the bucket's in `snapshot`."""
    return [
        Attempt("; ".join(f"blockstore {group} {line}" for line in lines), role)
        for group in ("bucket snapshot", "snapshot")
        for lines, role in (
            ((f"create {snapshot}s", f"hold {snapshot}s", f"together {together}"), "edit"),
            ((f"release {snapshot}full", f"delete {snapshot}full --yes"), "write"),
        )
    ]


BEFORE_0_6 = _snapshot_commands("{b} ", "t {b}")
SINCE_0_6 = [
    *_snapshot_commands("{b}@", "{b}@t"),
    Attempt("bucket.put_many([('{name}', b'x')])", "edit"),
    Attempt("bucket['{name}'] = b'x'; del bucket['{name}']", "edit"),
]

ADMINISTRATIVE = [
    "store.add_mirror('{b}', peer='other')",
    "store.accept_loss('{b}', discard=True)",
    "store.remove_node(1, accept_loss=True)",
    "store.create_credential('escalated', 'admin', 'escalated.pem')",
    "with blockstore.open('target') as target: store.migrate(target, ['{b}'], finish=True)",
    "blockstore migrate {b} --to ./target --create --finish --yes",
    "blockstore cluster accept-loss {b} --discard --yes",
    "blockstore credential create escalated --role admin --out escalated.pem",
]
"""Attempts that must fail for every role below `admin`. A lock does not restrain that role."""
