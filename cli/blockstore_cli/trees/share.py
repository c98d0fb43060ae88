"""`blockstore share`: the configuration of Samba or the kernel's NFS server for a mounted tree."""

from __future__ import annotations

from pathlib import Path

import click

from blockstore.gateway.shares.directory import ShareConfiguration, SharedDirectory
from blockstore.gateway.shares.inspection import inspect_directory
from blockstore.gateway.shares.nfs import configure_nfs
from blockstore.gateway.shares.smb import configure_smb
from blockstore_cli.output import print_notice, print_result
from blockstore_cli.settings import CommandGroup, LocalCommand, example
from blockstore_cli.trees.mount import MountPoint

_SMB = "blockstore share smb /srv/home >> /etc/samba/smb.conf"
_NFS = "blockstore share nfs /srv/home --client 10.0.0.0/24 >> /etc/exports"


@click.group(cls=CommandGroup, epilog=example(_SMB, _NFS))
def share() -> None:
    """Print the configuration that shares a mounted tree over SMB or NFS."""


@share.command(cls=LocalCommand, epilog=example(_SMB))
@click.argument("directory", type=MountPoint(path_type=Path))
@click.option(
    "--name", metavar="NAME", help="Name the share. The default is the tree's or subdirectory's name."
)
def smb(directory: Path, name: str | None) -> None:
    """Print a section for Samba's smb.conf.

    DIRECTORY is a tree that is mounted with --allow-other, or one of its subdirectories. Snapshots appear as
    previous versions. The command changes nothing.
    """
    shared = inspect_directory(directory)
    _print_configuration(shared, configure_smb(shared, name))


@share.command(cls=LocalCommand, epilog=example(_NFS))
@click.argument("directory", type=MountPoint(path_type=Path))
@click.option(
    "--client",
    "clients",
    metavar="CLIENT",
    multiple=True,
    required=True,
    help="Admit a host, a network, a pattern of host names or a @netgroup. Can be repeated.",
)
def nfs(directory: Path, clients: tuple[str, ...]) -> None:
    """Print a line for /etc/exports.

    DIRECTORY is a tree that is mounted with --allow-other and --export. The command changes nothing.
    """
    shared = inspect_directory(directory)
    _print_configuration(shared, configure_nfs(shared, clients))


def _print_configuration(directory: SharedDirectory, configuration: ShareConfiguration) -> None:
    for warning in configuration.warnings:
        print_notice(f"Warning: {warning}")
    report = {
        "tree": directory.mount.tree,
        "snapshot": directory.mount.snapshot or None,
        "directory": directory.path,
        "read_only": directory.is_read_only,
        **configuration.settings,
        "configuration": configuration.text + "\n",
        "service": configuration.service,
        "mount_unit": configuration.mount_unit,
        "warnings": configuration.warnings,
    }
    print_result(report, configuration.text)
