"""Global options (--store, --credentials, --read-only, --json) and the command classes that take them.

The options may appear before or after a subcommand. For those that are omitted, `blockstore.client.location`
consults the environment and the configuration file.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

import blockstore
from blockstore.client.location import ClusterLocation, EmbeddedLocation, resolve
from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore_cli.short_help import FullSummaryCommand
from blockstore_cli.startup_gc import without_collections
from blockstore_cli.suggestions import SuggestingGroup

if TYPE_CHECKING:  # Python resolves `blockstore.Store` in a dataclass field, which imports the client.
    from blockstore import Store


SERVER_COMMANDS = ("serve", "mount")
"""The names of the commands that run the daily expiry pass of an embedded store."""


@dataclass(slots=True)
class CliSettings:
    """The values of the global options for one invocation."""

    store: str = ""
    credentials: str = ""
    json: bool = False
    read_only: bool = False
    opened: Store | None = None
    """A store that was opened early to dispatch the command.

    The next call of `open` takes ownership of it.
    """

    def location(self) -> EmbeddedLocation | ClusterLocation:
        """Return the location of the selected store. Raise InvalidRequest if none is configured."""
        return resolve(self.store or None, self.credentials or None)

    def is_embedded(self) -> bool:
        """Return True if an embedded store is selected. Opening the store reports an invalid selection."""
        try:
            return isinstance(self.location(), EmbeddedLocation)
        except BlockStoreError:
            return False

    def cluster(self) -> ClusterLocation:
        """Return the location of the selected cluster. Raise InvalidRequest if the store is embedded."""
        location = self.location()
        if isinstance(location, EmbeddedLocation):
            raise InvalidRequest(
                f"This command requires a cluster (tcp://host:port), but {location.paths[0]} is an embedded "
                "store."
            )
        return location

    def open(self, *, create: bool = False, timeout: float | None = None) -> blockstore.Store:
        """Open the selected store, for use in a `with` statement.

        A missing store is created only with `create`, so that a misspelled path does not become a new store.
        """
        if self.opened is not None:
            store, self.opened = self.opened, None
            return store
        with without_collections():
            return blockstore.open(
                self.store or None,
                credentials=self.credentials or None,
                create=create,
                timeout=timeout,
                read_only=self.read_only,
            )


def settings() -> CliSettings:
    """Return the settings of the running command."""
    current = click.get_current_context().ensure_object(CliSettings)
    assert isinstance(current, CliSettings)
    return current


class StoreCommand(FullSummaryCommand):
    """A command that uses a store. It accepts --store, --credentials, --read-only and --json."""

    def __init__(self, *args: Any, is_server: bool = False, **kwargs: Any) -> None:
        self._is_server = is_server
        super().__init__(*args, **kwargs)
        self.params += store_options() + json_option()

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. Unless it is a server, its embedded store starts no daily expiry pass."""
        if self._is_server or self.name in SERVER_COMMANDS or not settings().is_embedded():
            return super().invoke(ctx)
        from blockstore.daemon.one_shot import one_shot_command

        with one_shot_command():
            return super().invoke(ctx)


class LocalCommand(FullSummaryCommand):
    """A command that does not open a store. Of the global options, it accepts only --json."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params += json_option()


class CommandGroup(SuggestingGroup):
    """A command group that also accepts the global options before the subcommand."""

    command_class = StoreCommand

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params += store_options() + json_option()


def store_options() -> list[click.Parameter]:
    """Return the click options --store, --credentials and --read-only."""
    return [
        _global_option(
            "--store",
            "store",
            metavar="LOCATION",
            help="Store to use: a directory or tcp://host:port[,host:port…].",
        ),
        _global_option(
            "--credentials",
            "credentials",
            metavar="FILE",
            help="Credential (PEM file) for connecting to a cluster.",
        ),
        _global_option(
            "--read-only",
            "read_only",
            is_flag=True,
            help="Open an embedded store without modifying its directory.",
        ),
    ]


def json_option() -> list[click.Parameter]:
    """Return a list that holds the click option --json."""
    return [_global_option("--json", "json", is_flag=True, help="Print results and errors as JSON.")]


def example(*lines: str) -> str:
    """Format example command lines for `epilog=`, so that click does not rewrap them."""
    return "\b\nExample:\n" + "\n".join(f"  {line}" for line in lines)


def _global_option[OptionValue](flag: str, name: str, **attributes: Any) -> click.Option:
    """Return an option that stores its value in `CliSettings`, wherever it appears on the command line."""

    def store_value(context: click.Context, parameter: click.Parameter, value: OptionValue) -> OptionValue:
        if value == "":  # An unset variable in a script must not select the default store.
            raise click.BadParameter("the value must not be empty.", context, parameter)
        if value:
            setattr(context.find_root().ensure_object(CliSettings), name, value)
        return value

    return click.Option([flag], expose_value=False, callback=store_value, **attributes)
