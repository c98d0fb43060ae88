"""`blockstore backup rebuild`: all that a store had, in a new one."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import click
from msgspec.structs import replace

from blockstore.api.blocking import Store
from blockstore.backup.histories import Found
from blockstore.backup.rebuild.plan import RebuildPlan, plan_rebuild
from blockstore.backup.repository import Repository
from blockstore.backup.volume import Volume
from blockstore.errors import BlockStoreError, Corrupt, InvalidRequest, NotFound, UnknownFormat
from blockstore_cli.address import Place
from blockstore_cli.backup.backup_device import restore_device
from blockstore_cli.backup.backup_key import key_option, opened
from blockstore_cli.backup.backup_restore import at_option, cluster_option, repository_argument, to_store
from blockstore_cli.backup.backup_tree import restore_tree
from blockstore_cli.moment import LIKE, ask_which, parse_moments, when
from blockstore_cli.output import answer, note, table
from blockstore_cli.settings import Command, example, settings

DOMAIN = re.compile(r",\s*domain=\w+")


@click.command(
    cls=Command, epilog=example("blockstore backup rebuild /mnt/disk/backups --store tcp://new-1:7440")
)
@repository_argument
@at_option
@cluster_option
@click.option("--yes", is_flag=True, help="Do not ask, also where a bucket has something else by now.")
@key_option
def rebuild(repository: str, at: str, cluster: str, yes: bool, key_file: Path | None) -> None:
    """Make all that a lost store had anew, in one that was just made or in an empty directory.

    Every volume gets its newest intact version, or the newest one before --at. Volumes that were deleted
    before the last `backup run` without names are listed and not restored. If a volume is missing, damaged or
    restored from an older version, it is listed and the exit code is 74.

    Credentials cannot be restored, since a new store has a new authority: those to issue again are listed.
    What had a policy that is not possible here gets one that is.

    Backups of the new store go on with those of the lost one.
    """
    files = opened(repository, key_file)
    moments = parse_moments(at) if at else ()
    if at and not moments:
        raise InvalidRequest(f"{at!r} is no moment: {LIKE}.")
    if len(moments) > 1:
        raise ask_which(at, moments)
    until = moments[-1].timestamp() if moments else math.inf
    plan = plan_rebuild(files, until, cluster)
    full = plan.full_backup
    _print_plan(plan, repository)
    with settings().open(create=True) as store:
        there = {one.name for one in store.credentials()}
    missing, outdated = list(plan.unrestorable), []
    restored: dict[str, Found] = {}
    for name, candidates in plan.volumes.items():
        found = _restore_first_readable(files, name, candidates, yes)
        if found is None:
            missing.append(name)
            continue
        restored[name] = found
        if found is not candidates[0] or name in plan.outdated:
            outdated.append(name)
    with settings().open() as store:
        scheduled = _schedule(store, plan)
        _follow(store, files, plan)
    for backup in full.backups:
        note(
            "Nobody makes backups by schedule yet. Before: blockstore backup schedule "
            f"{shlex.quote(backup.of)} {backup.keep} --at {backup.at} --zone {backup.zone}"
        )
    credentials = [one for one in full.credentials if one.name not in there]
    facts = [{"name": one.name, "role": one.role} for one in credentials]
    options = [" --s3" if one.is_access_key else "" for one in credentials]
    rows = [
        (one.name, one.role, f"blockstore credential create {one.name} --role {one.role}{option}")
        for one, option in zip(credentials, options, strict=True)
    ]
    if any(options):
        note("A backup does not say to which buckets an access key was limited: add --bucket as before.")
    lines = [table(("CREDENTIAL", "ROLE", "MAKE IT ANEW"), rows)] if rows else []
    if missing:
        lines.append(f"Not all of this is there: {', '.join(sorted(missing))}. The rest is.")
    if outdated:
        lines.append(f"Restored from another version because the newest is lost: {', '.join(outdated)}.")
    if not missing and not outdated:
        lines.append(f"Volumes restored: {len(restored):,}. Snapshots are not part of a backup.")
    answer(
        {
            "restored": len(restored),
            "credentials": facts,
            "scheduled": scheduled,
            "incomplete": sorted(missing),
            "outdated": outdated,
            "deleted": plan.deleted,
            "versions": {name: found.name for name, found in restored.items()},
        },
        "\n".join(lines),
    )
    if missing or outdated:
        click.get_current_context().exit(Corrupt.exit_code)


def _print_plan(plan: RebuildPlan, repository: str) -> None:
    for why in plan.damaged.values():
        note(f"left out: {why}")
    if not plan.full_backup.taken:
        note("There is no readable record of a full backup, so schedules and credentials are unknown.")
    else:
        note(f"Schedules and credentials are those of the full backup of {when(plan.full_backup.taken)}.")
    for name, why in plan.unrestorable.items():
        note(f"{name} cannot be restored: {why}.")
    for name, path in plan.outdated.items():
        note(f"The version {path} of {name} is missing or damaged.")
    for name in plan.deleted:
        note(
            f"{name} is not restored: the store no longer had it at that full backup. To restore it, run: "
            f"blockstore backup restore {shlex.quote(repository)} {name}: {name}:"
        )


def _restore_first_readable(
    files: Repository, name: str, candidates: Sequence[Found], yes: bool
) -> Found | None:
    """Return the version that was restored, or None if the volume is missing or incomplete."""
    is_new = not _is_there(name)
    for index, found in enumerate(candidates):
        taken = when(found.version.taken)
        try:
            _restore(files, found, yes or (is_new and index > 0))  # over what the one before has left
        except click.exceptions.Exit:  # some of its values are damaged, and were named
            return None
        except (Corrupt, NotFound, UnknownFormat) as error:
            note(f"{name} as of {taken} cannot be restored: {error}")
        else:
            note(f"{name} is as of {taken}.")
            return found
    note(f"{name} cannot be restored: no version of it can be read.")
    return None


def _schedule(store: Store, plan: RebuildPlan) -> list[str]:
    """Snapshots, of what is there."""
    there = {one.name for one in (*store.buckets(), *store.file_trees(), *store.block_devices())}
    scheduled = [one for one in plan.full_backup.snapshots if one.of in there]
    for one in scheduled:
        store.set_schedule(one.of, one.keep, at=one.at, zone=one.zone)
    return [one.of for one in scheduled]


def _follow(store: Store, files: Repository, plan: RebuildPlan) -> None:
    """Its backups go on with those of the lost store."""
    for view in (*store.buckets(), *store.file_trees(), *store.block_devices())[:1]:
        try:
            files.put_heir(Volume(store.bridge, view).cluster, plan.heir)
        except BlockStoreError as error:  # a repository that can only be read can be restored
            note(f"Backups of this store will not go on with those of the lost one, but beside them: {error}")


def _restore(files: Repository, found: Found, yes: bool) -> None:
    """Under its policy; where that is not possible, without the failure domain that it names, or under the
    usual one."""
    version = found.version
    others = dict.fromkeys((DOMAIN.sub("", version.policy), ""))
    others.pop(version.policy, None)
    while True:
        try:
            _restore_under_its_policy(files, found, yes)
            return
        except InvalidRequest as error:
            if not others or _is_there(version.name):
                raise
            policy = next(iter(others))
            del others[policy]
            note(f"{version.name} gets {policy or 'the usual policy'} instead. {error}")
            found = Found(found.path, replace(version, policy=policy))


def _is_there(name: str) -> bool:
    with settings().open() as store:
        views = (*store.buckets(), *store.file_trees(), *store.block_devices())
        return name in [view.name for view in views]


def _restore_under_its_policy(files: Repository, found: Found, yes: bool) -> None:
    name = found.version.name
    if found.version.kind == "bucket":
        to_store(files, found, Place(name), None, f"{name}:", False, yes)
    elif found.version.kind == "tree":
        restore_tree(files, found, "", f"{name}:", False, yes)
    else:
        restore_device(files, found, f"{name}:", False, yes)
