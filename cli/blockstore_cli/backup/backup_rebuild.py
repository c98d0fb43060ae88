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
from blockstore.backup.everything import Lost, find_lost
from blockstore.backup.histories import Found
from blockstore.backup.repository import Repository
from blockstore.backup.volume import Volume
from blockstore.errors import BlockStoreError, Corrupt, InvalidRequest, NotFound, UnknownFormat
from blockstore_cli.address import Place
from blockstore_cli.backup.backup_device import restore_device
from blockstore_cli.backup.backup_key import key_option, opened
from blockstore_cli.backup.backup_restore import at_option, cluster_option, repository_argument, to_store
from blockstore_cli.backup.backup_tree import restore_tree
from blockstore_cli.moment import LIKE, parse_moments, when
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

    Taken is what the last `backup run` without names found, or the last one before --at; where a version is
    gone or damaged, the nearest. What cannot be brought back is named, and the rest is. Credentials cannot be
    restored, since a new store has a new authority: those to issue again are listed. What had a policy that
    is not possible here gets one that is.

    Backups of the new store go on with those of the lost one.
    """
    files = opened(repository, key_file)
    moments = parse_moments(at) if at else ()
    if at and not moments:
        raise InvalidRequest(f"{at!r} is no moment: {LIKE}.")
    lost = find_lost(files, moments[-1].timestamp() if moments else math.inf, cluster)
    for why in lost.damaged.values():
        note(f"left out: {why}")
    note(f"As of {when(lost.had.taken)}:")
    with settings().open(create=True) as store:
        there = {one.name for one in store.credentials()}
    missing = [
        name
        for name, versions in lost.volumes.items()
        if not _restore_nearest(files, name, versions, lost.had.versions, yes)
    ]
    with settings().open() as store:
        scheduled = _schedule(store, lost)
        _follow(store, files, lost)
    for backup in lost.had.backups:
        note(
            "Nobody makes backups by schedule yet. Before: blockstore backup schedule "
            f"{shlex.quote(backup.of)} {backup.keep} --at {backup.at} --zone {backup.zone}"
        )
    credentials = [one for one in lost.had.credentials if one.name not in there]
    facts = [{"name": one.name, "role": one.role} for one in credentials]
    options = [" --s3" if one.is_access_key else "" for one in credentials]
    rows = [
        (one.name, one.role, f"blockstore credential create {one.name} --role {one.role}{option}")
        for one, option in zip(credentials, options, strict=True)
    ]
    if any(options):
        note("A backup does not say to which buckets an access key was limited: add --bucket as before.")
    text = table(("CREDENTIAL", "ROLE", "MAKE IT ANEW"), rows)
    if missing:
        text = f"{text}\nNot all of this is there: {', '.join(missing)}. The rest is.".strip()
    answer(
        {
            "restored": len(lost.volumes) - len(missing),
            "credentials": facts,
            "scheduled": scheduled,
            "incomplete": missing,
        },
        text or "All that it had is there, but for its snapshots.",
    )
    if missing:
        click.get_current_context().exit(Corrupt.exit_code)


def _restore_nearest(
    files: Repository, name: str, versions: Sequence[Found], wanted: Sequence[str], yes: bool
) -> bool:
    """The first of these that can be read. Whether all of it is there now."""
    is_new = not _is_there(name)
    for index, found in enumerate(versions):
        taken = when(found.version.taken)
        if wanted and found.path not in wanted:
            note(f"{name} is as of {taken}: its version of that run is gone.")
        try:
            _restore(files, found, yes or (is_new and index > 0))  # over what the one before has left
        except click.exceptions.Exit:  # some of its values are damaged, and were named
            return False
        except (Corrupt, NotFound, UnknownFormat) as error:
            note(f"{name} as of {taken} cannot be restored: {error}")
        else:
            return True
    note(f"{name} cannot be restored: no version of it can be read.")
    return False


def _schedule(store: Store, lost: Lost) -> list[str]:
    """Snapshots, of what is there."""
    there = {one.name for one in (*store.buckets(), *store.file_trees(), *store.block_devices())}
    scheduled = [one for one in lost.had.snapshots if one.of in there]
    for one in scheduled:
        store.set_schedule(one.of, one.keep, at=one.at, zone=one.zone)
    return [one.of for one in scheduled]


def _follow(store: Store, files: Repository, lost: Lost) -> None:
    """Its backups go on with those of the lost store."""
    for view in (*store.buckets(), *store.file_trees(), *store.block_devices())[:1]:
        try:
            files.put_heir(Volume(store.bridge, view).cluster, lost.heir)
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
