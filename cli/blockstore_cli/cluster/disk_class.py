"""Commands and options that assign disk classes: `--class` and `node set-class`."""

from __future__ import annotations

import click

from blockstore_cli.output import print_result
from blockstore_cli.settings import StoreCommand, example, settings

class_option = click.option(
    "--class",
    "disk_class",
    default="",
    metavar="NAME",
    help="Disk class, such as hdd. Only storage policies with class=NAME use disks of that class.",
)


@click.command(
    "set-class",
    cls=StoreCommand,
    epilog=example("blockstore node set-class 7 hdd", "blockstore node set-class 7 default"),
)
@click.argument("disk", type=click.IntRange(min=1))
@click.argument("name")
def set_class(disk: int, name: str) -> None:
    """Set the class of a disk.

    DISK is a disk's ID, as shown by `node show`. The name `default` removes the class. Data that does not
    belong on the new class moves to other disks in the background. The command fails if a volume would be
    left with too few disks.
    """
    with settings().open() as store:
        store.set_disk_class(disk, name)
    disk_class = name.lower() or "default"
    print_result(
        {"disk": disk, "class": disk_class},
        f"Disk {disk} now has the class {disk_class}. Data of other classes moves off it in the background.",
    )
