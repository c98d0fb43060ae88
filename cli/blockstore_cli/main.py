"""The root command: dispatches subcommands and turns errors into messages and exit codes."""

from __future__ import annotations

import gc
import importlib
import sys
import traceback
import warnings
from typing import Any, NamedTuple

import click

from blockstore.daemon.tunables import reexec_with_tunables
from blockstore.errors import BlockStoreError
from blockstore_cli.output import append_notes, escape_lines, print_error, print_notice, print_usage_error
from blockstore_cli.settings import CliSettings, example, json_option, store_options
from blockstore_cli.startup_gc import resume_collector
from blockstore_cli.streams import EXIT_BROKEN_PIPE, StdoutClosed, prepare_standard_streams
from blockstore_cli.suggestions import SuggestingGroup

EXIT_USAGE = 64  # EX_USAGE. click's default of 2 means "data at risk" in `cluster status`.
EXIT_INTERRUPTED = 130  # The code that shells report for Ctrl-C.


class CommandEntry(NamedTuple):
    """What the root command knows about a subcommand without importing it."""

    definition: str
    """The module in `blockstore_cli` and the attribute, as `MODULE:NAME`."""
    summary: str
    """The first sentence of the command's help. A test compares the two."""


COMMANDS = {
    "demo": CommandEntry("demo:demo", "Demonstrate failover on a temporary local cluster."),
    "dev": CommandEntry("dev:dev", "Run a local development cluster."),
    "cluster": CommandEntry("cluster.commands:cluster", "Create, join and monitor a cluster."),
    "node": CommandEntry("cluster.node:node", "Start, inspect and remove nodes."),
    "df": CommandEntry("cluster.space:df", "Show the used and free space of each disk class."),
    "plan": CommandEntry("cluster.decommission:plan", "Apply a plan to drain, remove or replace a node."),
    "bucket": CommandEntry("volumes.bucket:bucket", "Manage buckets, which hold objects."),
    "block": CommandEntry("volumes.block:block", "Manage block devices."),
    "fs": CommandEntry("trees.fs:fs", "Manage file trees and the files in them."),
    "mount": CommandEntry("trees.mount:mount", "Mount a file tree on a local directory."),
    "umount": CommandEntry("trees.mount:umount", "Unmount a file tree."),
    "share": CommandEntry(
        "trees.share:share", "Print the configuration that shares a mounted tree over SMB or NFS."
    ),
    "s3": CommandEntry("gateways.s3:s3", "Serve the S3 API and the web UI."),
    "nbd": CommandEntry("gateways.nbd:nbd", "Serve block devices to virtual machines and other NBD clients."),
    "csi": CommandEntry("gateways.csi:csi", "Provide file trees as Kubernetes volumes."),
    "put": CommandEntry("files.objects:put", "Store a file or standard input as an object."),
    "get": CommandEntry("files.objects:get", "Download an object to a file or standard output."),
    "cat": CommandEntry("files.objects:cat", "Write objects to standard output."),
    "stat": CommandEntry(
        "files.objects:stat", "Show the size, modification time and metadata of objects or files."
    ),
    "ls": CommandEntry("files.listing:ls", "List objects, files or volumes."),
    "du": CommandEntry("files.listing:du", "Show the size and number of objects in each folder."),
    "find": CommandEntry("files.find:find", "Search a bucket or a file tree recursively."),
    "cp": CommandEntry("files.cp:cp", "Copy files to, from or between buckets."),
    "mv": CommandEntry("files.mv:mv", "Rename objects or move them to another bucket."),
    "import": CommandEntry("files.s3_import:import_from_s3", "Import objects from an S3 bucket."),
    "rm": CommandEntry("files.objects:rm", "Delete objects."),
    "undo": CommandEntry("volumes.undo:undo", "Bring back what a command has deleted or replaced."),
    "watch": CommandEntry(
        "volumes.watch:watch", "Print each change of a bucket or file tree, or run a command for it."
    ),
    "subscription": CommandEntry(
        "volumes.watch:subscription", "Manage the subscriptions to a volume's changes."
    ),
    "snapshot": CommandEntry(
        "volumes.snapshot:snapshot", "Manage snapshots of buckets, file trees and block devices."
    ),
    "schedule": CommandEntry(
        "volumes.schedule:schedule", "Manage snapshot schedules and their retention rules."
    ),
    "log": CommandEntry("files.history:log", "List the versions of an object or folder, newest first."),
    "restore": CommandEntry(
        "files.history:restore", "Restore objects from a snapshot or from their versions."
    ),
    "backup": CommandEntry("backup.commands:backup", "Create, verify and restore encrypted backups."),
    "archive": CommandEntry(
        "backup.archive:archive", "Move cold volumes to a backup repository and recall them."
    ),
    "durability": CommandEntry(
        "volumes.durability:durability", "Show how well data is protected against failures."
    ),
    "peer": CommandEntry("cluster.peer:peer", "Manage the clusters that volumes are mirrored with."),
    "mirror": CommandEntry(
        "volumes.mirror:mirror", "Mirror volumes to a second cluster, and switch between the sites."
    ),
    "migrate": CommandEntry("volumes.migrate:migrate", "Move volumes to another store."),
    "erase": CommandEntry("volumes.erase:erase", "Remove a volume's deleted data from the store's files."),
    "credential": CommandEntry("cluster.credential:credential", "Manage credentials and S3 access keys."),
    "disk-key": CommandEntry("cluster.disk_key:disk_key", "Manage the keys for encryption at rest."),
    "webhook": CommandEntry("cluster.webhook:webhook", "Post changes to HTTP receivers."),
    "limit": CommandEntry("cluster.limit:limit", "Limit the bytes and the number of a team's volumes."),
    "bench": CommandEntry("bench.command:bench", "Measure performance on a temporary local cluster."),
    "doctor": CommandEntry("doctor:doctor", "Diagnose problems with this machine and the store."),
    "completion": CommandEntry("completion:completion", "Print a shell completion script."),
}
"""The subcommands. They are imported on demand to keep startup fast."""

TOPICS = {
    "Getting started": ("demo", "dev"),
    "Buckets and objects": (
        "bucket",
        "put",
        "get",
        "cat",
        "stat",
        "ls",
        "find",
        "du",
        "cp",
        "mv",
        "rm",
        "import",
    ),
    "File trees": ("fs", "mount", "umount", "share"),
    "Block devices": ("block",),
    "Changes": ("watch", "subscription", "webhook"),
    "Gateways": ("s3", "nbd", "csi"),
    "Snapshots and backups": ("undo", "snapshot", "log", "restore", "schedule", "backup", "archive"),
    "Cluster administration": (
        "cluster",
        "df",
        "node",
        "plan",
        "credential",
        "disk-key",
        "limit",
        "durability",
        "erase",
    ),
    "Mirroring and migration": ("peer", "mirror", "migrate"),
    "Tools": ("doctor", "bench", "completion"),
}
"""The sections of `blockstore --help` and of the command reference."""


class RootGroup(SuggestingGroup):
    """The top-level command group, which imports subcommands lazily and groups them by topic."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params += store_options() + json_option()

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all subcommands without importing them."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a subcommand, or return None if the name is unknown."""
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name].definition.partition(":")
        command = getattr(importlib.import_module(f"blockstore_cli.{module}"), name)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the list of commands for the help text, grouped by topic."""
        width = max(map(len, COMMANDS))
        for topic, names in TOPICS.items():
            with formatter.section(topic):
                formatter.write_dl([(name.ljust(width), COMMANDS[name].summary) for name in names])

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, and turn a BlockStoreError into a message and an exit code."""
        try:
            return super().invoke(ctx)
        except BlockStoreError as error:
            print_error(error, ctx.ensure_object(CliSettings).json)
            ctx.exit(error.exit_code)


@click.group(
    cls=RootGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog=example(
        "blockstore demo", "blockstore dev --nodes 3", "blockstore put report.pdf docs:2026/report.pdf"
    ),
)
@click.version_option(package_name="blockstore", help="Show the version and exit.")
@click.pass_context
def root(context: click.Context) -> None:
    """Store data in buckets, file trees and block devices.

    A store is either embedded in a local directory or runs on a cluster, with replication or erasure coding.
    Run `blockstore COMMAND --help` for details of a command.
    """
    resume_collector()  # click has imported the subcommand by now.
    context.ensure_object(CliSettings)


def run(arguments: list[str]) -> int:
    """Run `blockstore` with the arguments and return its exit code."""
    try:
        code = root.main(arguments, prog_name="blockstore", standalone_mode=False)
    except click.Abort as error:
        print_notice(escape_lines(append_notes("Interrupted.", error)))
        return EXIT_INTERRUPTED
    except click.ClickException as error:
        print_usage_error(error, as_json="--json" in arguments)
        return EXIT_USAGE
    except BlockStoreError as error:  # Raised outside a command, for example if --help cannot be written.
        print_error(error, as_json="--json" in arguments)
        return error.exit_code
    except StdoutClosed:
        return EXIT_BROKEN_PIPE
    except (Exception, BaseExceptionGroup) as error:
        if isinstance(error, BaseExceptionGroup) and error.subgroup(StdoutClosed):
            return EXIT_BROKEN_PIPE
        traceback.print_exc()
        print_notice("This is a bug in blockstore. Please report it and include the traceback above.")
        return BlockStoreError.exit_code
    return code if isinstance(code, int) else 0


def main() -> None:
    """Prepare the standard streams, run the command line and exit with its code."""
    prepare_standard_streams()
    if [word for word in sys.argv[1:] if not word.startswith("-")][:2] == ["node", "start"]:
        reexec_with_tunables()  # Do this before importing the daemon, which can take a second.
    # Ctrl-C can arrive between creating a coroutine and awaiting it. That warning would not help the user.
    warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
    code = run(sys.argv[1:])
    try:
        sys.stdout.flush()
    except StdoutClosed:
        code = EXIT_BROKEN_PIPE
    except BlockStoreError as error:
        print_error(error, as_json="--json" in sys.argv)
        code = error.exit_code
    # If SIGINT arrived while Python was executing a string, as it does to define a dataclass, Python kills
    # itself with SIGINT at exit even though the interrupt was handled. Executing another string resets that.
    exec("")
    gc.freeze()  # Avoid several full garbage collections during interpreter shutdown.
    sys.exit(code)


if __name__ == "__main__":
    main()
