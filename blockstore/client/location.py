"""Resolution of a store's location and credentials.

The sources are, in order of precedence: the caller's arguments, the variables BLOCKSTORE and
BLOCKSTORE_CREDENTIALS, and the keys `store` and `credentials` in `~/.config/blockstore/config.toml`. Unknown
variables and keys are errors. Reading the configuration file is the only I/O.

A location is either `tcp://host:port[,host:port…]` or the directories of an embedded store, one per disk.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from blockstore.config import DISK_KEY_VARIABLES
from blockstore.errors import InvalidRequest
from blockstore.runtime.interfaces import Address, host_port
from blockstore.runtime.machine.fork_safety import no_forks_in_imports

if TYPE_CHECKING:  # Defining the dataclass would resolve a lazy import.
    from blockstore.daemon.setup.master_key import MasterKeySource

DEFAULT_PORT = 7440
VARIABLES = (
    "BLOCKSTORE_CREDENTIALS",
    *DISK_KEY_VARIABLES,
    "BLOCKSTORE_FORWARD",
    "BLOCKSTORE_LOG",
    "BLOCKSTORE_ORDINARY_TLS",
    "BLOCKSTORE_REMOTE",
    "BLOCKSTORE_BACKUP_KEY_FILE",
    "BLOCKSTORE_BACKUP_PASSPHRASE",
)
_KUBERNETES_VARIABLES = re.compile(r"BLOCKSTORE_(SERVICE|PORT)(_|$)")
"""The variables that Kubernetes sets in every container if a service is named blockstore."""

PathLike = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class EmbeddedLocation:
    """The location of an embedded store, with one directory per disk."""

    paths: tuple[Path, ...]
    accept_empty_disks: bool | tuple[Path, ...] = False
    memory_bytes: int | None = field(default=None, compare=False)
    """The memory budget while this process serves the store, or None for the default."""
    key_source: MasterKeySource | None = field(default=None, compare=False)
    """Where the key of an encrypted store comes from. None leaves that to the environment."""

    def __str__(self) -> str:
        return ", ".join(map(str, self.paths))

    def to_options(self) -> list[str]:
        """Return the options with which a command selects this store from any working directory."""
        return ["--store", str(self.paths[0].resolve())]


@dataclass(frozen=True, slots=True)
class ClusterLocation:
    """The location of a cluster, given as seed nodes. Without credentials, the cluster must not use TLS."""

    seeds: tuple[Address, ...]
    credentials: str | None
    neighbour: str = ""
    """For an embedded store that another process serves, the Unix socket that is the only route to it."""
    is_read_only: bool = False
    """Whether to request the role `read` from that process."""

    def __str__(self) -> str:
        return "tcp://" + ",".join(host_port(seed.host, seed.port) for seed in self.seeds)

    def to_options(self) -> list[str]:
        """Return the options with which a command selects this store from any working directory."""
        credentials = ["--credentials", os.path.abspath(self.credentials)] if self.credentials else []
        return ["--store", str(self), *credentials]


def resolve(
    location: PathLike | Sequence[PathLike] | None,
    credentials: PathLike | None = None,
    environment: Mapping[str, str] = os.environ,
) -> EmbeddedLocation | ClusterLocation:
    """Return the store location from the arguments, the environment or the configuration file.

    Raises:
        InvalidRequest: The location is missing or malformed.
    """
    config: dict[str, str] | None = None
    if location is None:
        _check_environment(environment)
        location = environment.get("BLOCKSTORE", "")
        if not location:
            config = read_config(environment)
            location = config.get("store", "")
        if not location:
            raise InvalidRequest(
                "No store was specified. Give a directory or tcp://host:port, set the BLOCKSTORE variable, "
                f"or set `store` in {config_path(environment)}."
            )
    if not isinstance(location, str | os.PathLike | Iterable):
        raise InvalidRequest(f"A store location must be a directory or an address, not {location!r}.")
    if not isinstance(location, str | os.PathLike):
        return _parse_directories(location)
    text = os.fspath(location)
    if "://" not in text:
        return _parse_directories([text])
    seeds = parse_seeds(text)
    if credentials is None:
        credentials = environment.get("BLOCKSTORE_CREDENTIALS") or None
    if credentials is None:
        config = read_config(environment) if config is None else config
        credentials = config.get("credentials") or None
    return ClusterLocation(seeds, None if credentials is None else os.path.expanduser(credentials))


def _check_environment(environment: Mapping[str, str]) -> None:
    """Reject unknown BLOCKSTORE_ variables, so that a typo cannot silently select a different store."""
    for name in environment:
        if name.startswith("BLOCKSTORE_") and name not in VARIABLES and not _KUBERNETES_VARIABLES.match(name):
            raise InvalidRequest(
                f"The environment variable {name} is not recognized and may be misspelled. Correct it, "
                "unset it, or specify the store explicitly. The valid variables are BLOCKSTORE, "
                f"{', '.join(VARIABLES)}."
            )


def parse_seeds(text: str) -> tuple[Address, ...]:
    """Parse `tcp://host:port[,host:port…]`. Each address may repeat `tcp://`, and IPv6 needs brackets."""
    scheme, _, rest = text.partition("://")
    if scheme.strip().lower() != "tcp":
        raise InvalidRequest(
            f"{text!r} uses the unsupported scheme {scheme}://. A cluster address starts with tcp://."
        )
    parts = (re.sub(r"^tcp://", "", part.strip(), flags=re.IGNORECASE) for part in rest.split(","))
    return tuple(_parse_address(part.rstrip("/"), text) for part in parts)


def _parse_address(part: str, text: str) -> Address:
    """Parse `host[:port]` or `[IPv6][:port]`, quoting the whole location `text` in errors."""
    host, colon, port_text = part.rpartition(":")
    if not colon or part.endswith("]"):
        host, port_text = part, str(DEFAULT_PORT)
    is_bracketed = host.startswith("[") and host.endswith("]")
    bare = host[1:-1] if is_bracketed else host
    port = int(port_text) if port_text.isascii() and port_text.isdigit() and len(port_text) <= 5 else 0
    if not bare or (":" in bare) != is_bracketed or not 0 < port < 65_536 or set(bare) & set(" /@?#[]"):
        raise InvalidRequest(
            f"{part!r} in {text!r} is not a valid address. Use a form such as tcp://10.0.0.1:7440."
        )
    return Address(bare, port)


def _parse_directories(locations: Sequence[PathLike]) -> EmbeddedLocation:
    """Validate a list of directory names, expand `~`, and return an `EmbeddedLocation`."""
    if not locations:
        raise InvalidRequest("Specify at least one directory.")
    paths: list[Path] = []
    for location in locations:
        text = os.fspath(location)
        if not text or "\0" in text:
            raise InvalidRequest(f"{text!r} is not a valid directory name.")
        if "://" in text:
            raise InvalidRequest(
                f"A list of locations can contain only directories, but {text!r} is an address. To connect "
                "to a cluster, pass all addresses in one string, such as tcp://host1:7440,host2:7440."
            )
        try:
            path = Path(text).expanduser()
        except RuntimeError as error:
            raise InvalidRequest(f"Cannot expand {text!r}: the user has no known home directory.") from error
        if path in paths:
            raise InvalidRequest(
                f"The directory {text} is listed twice. Each directory is a separate disk, so list it once."
            )
        paths.append(path)
    return EmbeddedLocation(tuple(paths))


# --- The configuration file


def config_path(environment: Mapping[str, str]) -> Path:
    """Return the path of `blockstore/config.toml` in `$XDG_CONFIG_HOME` or `~/.config`."""
    folder = environment.get("XDG_CONFIG_HOME")
    home = Path(environment.get("HOME") or Path.home())
    return (Path(folder) if folder else home / ".config") / "blockstore" / "config.toml"


def read_config(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in the configuration file, or an empty dict if the file does not exist.

    Raises:
        InvalidRequest: The file is unreadable or invalid.
    """
    path = config_path(environment)
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise InvalidRequest(f"Cannot read {path}: {error.strerror}.") from error
    with no_forks_in_imports:  # Without a configuration file, the TOML parser is never imported.
        from blockstore.client.config_parser import parse_config

    try:
        return parse_config(content)
    except ValueError as error:
        raise InvalidRequest(f"Cannot read {path}: {error}.") from error
