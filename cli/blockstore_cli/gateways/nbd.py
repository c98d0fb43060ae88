"""`blockstore nbd`: the commands of the NBD gateway."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from urllib.parse import quote

import click
import trio

import blockstore
from blockstore.api.internal import resources_of, view_of
from blockstore.client.location import ClusterLocation
from blockstore.client.session import VolumeSession
from blockstore.config import OPERATION_SECONDS
from blockstore.devices import claims
from blockstore.errors import BlockStoreError, InvalidRequest, NotFound
from blockstore.gateway.nbd.claims_driver import ClaimDriver
from blockstore.gateway.nbd.presence import forget_when_idle
from blockstore.gateway.nbd.retry import NbdRetry
from blockstore.gateway.nbd.server import NbdListener, serve_nbd, unix_socket
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore, state_directory
from blockstore.gateway.supervisor import address_of, listen, run_gateway
from blockstore_cli.files.transfers import open_async_store
from blockstore_cli.output import confirm, print_notice, print_result
from blockstore_cli.settings import CliSettings, CommandGroup, LocalCommand, example, settings

SOCKET = Path("nbd.sock")
TLS_REQUIRED_HINT = "Replace --plain with --tls PEM, or listen on a loopback address."


def forget_device(tokens: WriterTokenStore, name: str) -> str:
    """Let a gateway serve a device again, and return a description of the outcome.

    Lifting a fence from another machine is safe: the fenced gateway still refuses by its own state.
    """

    async def fetch_fence(session: VolumeSession) -> bytes | None:
        fence = (await claims.fetch_use(session, OPERATION_SECONDS)).fence
        if fence is not None and tokens.is_pending(name):
            tokens.note_fence(name, claims.device_identity(session), fence)
        return fence

    fence = _try_in_store(name, fetch_fence)
    if tokens.is_pending(name):
        if not forget_when_idle(tokens, name, _show_progress):
            return (
                f"The gateway is not running. It will accept {name} unless an operation was forced or "
                "another gateway has used the device. In those cases, repeat this command while it runs."
            )
        _try_in_store(name, lambda session: ClaimDriver(session, tokens, "").apply_forget(OPERATION_SECONDS))
        return f"The gateway now accepts new connections to {name}."
    if fence is not None:
        trio.run(_in_store, name, lambda session: claims.lift_fence(session, fence, OPERATION_SECONDS))
        return (
            f"Gateways now accept new connections to {name}, except for the one that was using it. For that "
            "gateway, repeat this command on its host with its --state directory."
        )
    if tokens.is_known(name):
        return f"The gateway has released {name} and has not refused it since, so nothing was changed."
    error = NotFound(f"record of {name!r} in {tokens.directory}", "block device", name)
    error.next_step = "Pass the gateway's state directory with --state. The gateway's log shows the path."
    raise error


def _show_progress(remaining: int) -> None:
    if not remaining % 5:
        print_notice(f"Watching for clients that try to reconnect: {remaining} s left.")


def _try_in_store[T](name: str, step: Callable[[VolumeSession], Awaitable[T]]) -> T | None:
    """Run a step that the gateway would otherwise take at its next connection. Return None on failure."""
    try:
        settings().location()
    except InvalidRequest:
        return None
    try:
        return trio.run(_in_store, name, step)
    except BlockStoreError as error:
        print_notice(f"Continuing with the gateway's state alone. {error}")
        return None


async def _in_store[T](name: str, step: Callable[[VolumeSession], Awaitable[T]]) -> T:
    async with open_async_store(settings()) as store:
        device = await store.block_device(name)
        return await step(resources_of(store).find_session(view_of(device)))


def wait_for_store_under_systemd(config: CliSettings) -> None:
    """Wait until the control plane answers, if systemd expects a readiness notification.

    Exiting instead would end the unit's start job, and systemd would start the virtual machines that are
    ordered after it. The unit's `TimeoutStartSec` limits the wait.
    """

    async def list_devices() -> None:
        async with open_async_store(config) as store:
            await store.block_devices()

    if os.environ.get("NOTIFY_SOCKET"):
        trio.run(NbdRetry(""), list_devices)


@click.group(cls=CommandGroup)
def nbd() -> None:
    """Serve block devices to virtual machines and other NBD clients."""


@nbd.command(
    epilog=example(
        "blockstore nbd serve --socket nbd.sock",
        "blockstore nbd serve --listen 0.0.0.0:10809 --tls gateway.pem --state /var/lib/blockstore-nbd",
    )
)
@click.option(
    "--socket",
    "path",
    type=click.Path(path_type=Path),
    help="Unix socket to listen on. Defaults to nbd.sock unless --listen is given.",
)
@click.option("--group", metavar="NAME", help="Allow this Unix group to connect to the socket.")
@click.option(
    "--listen",
    "address",
    metavar="HOST:PORT",
    help="TCP address to listen on, with --tls or --plain. The standard NBD port is 10809.",
)
@click.option(
    "--tls",
    type=click.Path(path_type=Path),
    metavar="PEM",
    help="Enable TLS with this credential, created by `credential create --host`.",
)
@click.option(
    "--plain", is_flag=True, help="Serve TCP without TLS, to every local user. Allowed only on loopback."
)
@click.option(
    "--state",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Directory for the gateway's state. Defaults to a directory under ~/.local/state.",
)
@click.option(
    "--watched", is_flag=True, hidden=True, help="Restart the gateway if it dies. Used by `block attach`."
)
def serve(
    path: Path | None,
    group: str | None,
    address: str | None,
    tls: Path | None,
    plain: bool,
    state: Path | None,
    watched: bool,
) -> None:
    """Run an NBD gateway for all block devices.

    Clients use the export name DEVICE for a block device, or DEVICE@SNAPSHOT for a read-only snapshot. Ctrl-C
    or SIGTERM stops the gateway.

    A device has only one writer at a time. The gateway becomes that writer when an NBD client first writes to
    the device, and records this in its state directory. After a restart, the gateway resumes writing unless
    another writer has taken over the device.
    """
    if tls and plain:
        raise click.UsageError("Specify either --tls or --plain.")
    if (tls or plain) and not address:
        raise click.UsageError(f"{'--tls' if tls else '--plain'} requires --listen.")
    if address and not (tls or plain):
        raise click.UsageError(
            "--listen requires --tls PEM. On loopback, --plain instead lets every user of this machine "
            "access all devices. To admit only some users, use --socket."
        )
    if path is None and address is None:
        path = SOCKET
    if group and path is None:
        raise click.UsageError("--group requires --socket.")
    path, config = path and path.absolute(), settings()
    if tls and not (isinstance(location := config.location(), ClusterLocation) and location.credentials):
        raise InvalidRequest(
            "--tls requires a cluster that uses credentials. For an embedded store or a cluster without "
            "TLS, listen on a Unix socket, or on loopback with --plain."
        )
    wait_for_store_under_systemd(config)
    with ExitStack() as stack:
        local = stack.enter_context(unix_socket(path, group)) if path else None
        remote = stack.enter_context(listen(address, "" if tls else TLS_REQUIRED_HINT)) if address else None
        bound_address = None if remote is None else address_of(remote)
        tokens = WriterTokenStore(state.absolute() if state else state_directory(str(path or bound_address)))
        stack.enter_context(tokens.lock())

        @asynccontextmanager
        async def serving() -> AsyncGenerator[None]:
            async with open_async_store(config) as store, AsyncExitStack() as authenticators:
                entrances = [] if local is None else [NbdListener(local, name=str(path))]
                if remote is not None and tls:
                    from blockstore.gateway.nbd.auth import open_authenticator  # Slow to import.

                    gate = await authenticators.enter_async_context(open_authenticator(store, tls))
                    entrances.append(NbdListener(remote, gate, str(bound_address)))
                elif remote is not None:
                    entrances.append(NbdListener(remote, name=str(bound_address), is_plain=plain))
                async with serve_nbd(store, tokens, entrances, read_only=config.read_only):
                    yield

        def announce() -> None:
            uris = [f"nbd+unix:///DEVICE?socket={quote(bytes(path))}"] if path else []
            uris += [f"{'nbds' if tls else 'nbd'}://{bound_address}/DEVICE"] if bound_address else []
            report = {"socket": path and str(path), "address": bound_address, "state": str(tokens.directory)}
            print_result(
                report, f"Serving block devices at {' and '.join(uris)}. Press Ctrl-C to stop.", config
            )

        blockstore.keep_freed_memory(32 << 20)
        run_gateway(serving, announce, is_supervised=watched)


@nbd.command(epilog=example("blockstore nbd forget vm1 --state /var/lib/blockstore-nbd"))
@click.argument("device")
@click.option(
    "--state",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="State directory of the gateway, as shown in its log and error messages.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def forget(device: str, state: Path | None, yes: bool) -> None:
    """Let a gateway reclaim a device from another writer.

    After a forced operation, or after another writer takes over a device, the gateway refuses to serve that
    device. This command makes the gateway accept new connections to it. The first write on a new connection
    takes the device back from the other writer.

    Stop the device's guest first. The command watches the running gateway for 20 seconds, and fails if a
    client is connected or tries to connect. If you select a store, the other gateways also stop refusing the
    device, even if the host that was using it is gone.
    """
    tokens = WriterTokenStore(state or state_directory(str(SOCKET.absolute())))
    confirm(f"Confirm that the guest of {device!r} is stopped, and allow the gateway to take it over", yes)
    print_result({"forgotten": device}, forget_device(tokens, device))


@nbd.command(cls=LocalCommand, epilog=example("blockstore nbd certificates host-7.pem /etc/pki/host-7"))
@click.argument("bundle", type=click.Path(path_type=Path))
@click.argument("directory", type=click.Path(path_type=Path))
def certificates(bundle: Path, directory: Path) -> None:
    """Export a credential as TLS files for QEMU and libnbd.

    BUNDLE is the credential's PEM file. The files in DIRECTORY are readable only by you. An admin credential
    also contains the private key of the certificate authority. That key is not exported.
    """
    from blockstore.gateway.nbd.certificates import write_certificates  # Slow to import.

    files = write_certificates(bundle, directory)
    print_result(
        {"directory": str(directory), "files": files},
        f"Wrote {', '.join(files)} to {directory}. Keep the key secret. To test the files, run:\n  nbdinfo "
        f"'nbds://HOST/DEVICE?tls-certificates={quote(bytes(directory.absolute()))}'",
    )
