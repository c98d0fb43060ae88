"""`blockstore nbd …`: block devices for virtual machines, file systems and copy tools."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from urllib.parse import quote

import click

import blockstore
from blockstore.api.location import Cluster
from blockstore.errors import InvalidRequest, NotFound
from blockstore.gateway.nbd.serving_shell import Entrance, serve_nbd, unix_socket
from blockstore.gateway.nbd.tokens import Tokens, state_directory
from blockstore.gateway.processes_shell import address_of, listen, run_door
from blockstore_cli.files.copying import opened
from blockstore_cli.output import answer, confirm
from blockstore_cli.settings import LocalCommand, Noun, example, settings

SOCKET = Path("nbd.sock")
NOT_PLAIN = "That takes --tls PEM."


@click.group(cls=Noun)
def nbd() -> None:
    """Serve block devices to virtual machines and other NBD clients."""


@nbd.command(
    epilog=example(
        "blockstore nbd serve --socket nbd.sock",
        "blockstore nbd serve --listen 0.0.0.0:10809 --tls door.pem --state /var/lib/blockstore-nbd",
    )
)
@click.option("--socket", "path", type=click.Path(path_type=Path), help="nbd.sock, unless --listen is said.")
@click.option("--group", metavar="NAME", help="Let this group open the socket too.")
@click.option("--listen", "address", metavar="HOST:PORT", help="Serve over TCP; NBD's port is 10809.")
@click.option("--tls", type=click.Path(path_type=Path), metavar="PEM", help="A credential with host names.")
@click.option(
    "--state", type=click.Path(path_type=Path), metavar="DIR", help="Where it notes what it writes to."
)
@click.option("--watched", is_flag=True, hidden=True)  # for `block attach`: it is replaced when it dies
def serve(
    path: Path | None,
    group: str | None,
    address: str | None,
    tls: Path | None,
    state: Path | None,
    watched: bool,
) -> None:
    """Serve all block devices until Ctrl-C or SIGTERM: DEVICE as it is, DEVICE@SNAPSHOT read-only.

    The door becomes a device's writer at the first change. After a restart it goes on, unless another writer
    has taken the device over: for that it keeps a state, below ~/.local/state unless told otherwise.
    """
    if tls and not address:
        raise click.UsageError("--tls is for --listen.")
    if path is None and address is None:
        path = SOCKET
    if group and path is None:
        raise click.UsageError("--group is for --socket.")
    path, chosen = path and path.absolute(), settings()
    if tls and not (isinstance(place := chosen.place(), Cluster) and place.credentials):
        raise InvalidRequest(
            "--tls takes a cluster with credentials: an embedded store or a plain cluster lists no "
            "certificates. Serve it on a Unix socket, or on loopback."
        )
    with ExitStack() as stack:
        local = stack.enter_context(unix_socket(path, group)) if path else None
        remote = stack.enter_context(listen(address, "" if tls else NOT_PLAIN)) if address else None
        reached = None if remote is None else address_of(remote)
        tokens = Tokens(state.absolute() if state else state_directory(str(path or reached)))
        stack.enter_context(tokens.lock())

        @asynccontextmanager
        async def serving() -> AsyncGenerator[None]:
            async with opened(chosen) as store, AsyncExitStack() as gates:
                entrances = [] if local is None else [Entrance(local)]
                if remote is not None and tls:
                    from blockstore.gateway.nbd.gate_shell import open_gate  # slow to import

                    entrances.append(Entrance(remote, await gates.enter_async_context(open_gate(store, tls))))
                elif remote is not None:
                    entrances.append(Entrance(remote))
                async with serve_nbd(store, tokens, entrances, read_only=chosen.read_only):
                    yield

        def tell() -> None:
            uris = [f"nbd+unix:///DEVICE?socket={quote(bytes(path))}"] if path else []
            uris += [f"{'nbds' if tls else 'nbd'}://{reached}/DEVICE"] if reached else []
            facts = {"socket": path and str(path), "address": reached, "state": str(tokens.directory)}
            answer(facts, f"Block devices are served at {' and '.join(uris)}. Ctrl-C ends it.", chosen)

        blockstore.keep_freed_memory(32 << 20)
        run_door(serving, tell, is_watched=watched)


@nbd.command(cls=LocalCommand, epilog=example("blockstore nbd forget vm1 --state /var/lib/blockstore-nbd"))
@click.argument("device")
@click.option(
    "--state", type=click.Path(path_type=Path), metavar="DIR", help="The door's; its refusal names it."
)
@click.option("--yes", is_flag=True, help="Do not ask.")
def forget(device: str, state: Path | None, yes: bool) -> None:
    """Let a door serve a device again that another writer has taken over.

    New connections are accepted, and their first change takes the device from that writer. Connections from
    before stay refused."""
    tokens = Tokens(state or state_directory(str(SOCKET.absolute())))
    confirm(f"Let the door take {device!r} from whoever writes to it now", yes)
    if not tokens.forget(device):
        error = NotFound(f"note of {device!r} in {tokens.directory}", "block device", device)
        error.next_step = "Name the door's state with --state: its log and its refusal say which."
        raise error
    answer({"forgotten": device}, f"The door serves {device} to new connections.")


@nbd.command(cls=LocalCommand, epilog=example("blockstore nbd certificates host-7.pem /etc/pki/host-7"))
@click.argument("bundle", type=click.Path(path_type=Path))
@click.argument("directory", type=click.Path(path_type=Path))
def certificates(bundle: Path, directory: Path) -> None:
    """Write a credential as the directory that qemu and libnbd want for TLS.

    Only you can read its files. The authority's key, which an administrator's bundle has, is left out."""
    from blockstore.gateway.nbd.certificates import write_certificates  # slow to import

    files = write_certificates(bundle, directory)
    answer(
        {"directory": str(directory), "files": files},
        f"{', '.join(files)} are in {directory}. Keep the key secret. To try them:\n"
        f"  nbdinfo 'nbds://HOST/DEVICE?tls-certificates={quote(bytes(directory.absolute()))}'",
    )
