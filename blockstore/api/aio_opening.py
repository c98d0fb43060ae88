"""The `open` and `connect` functions of `blockstore.aio`.

`asyncio_support/opening.py` derives the variants in `blockstore.asyncio` from them.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import TracebackType

from blockstore.api.opening import (
    CONNECT_SECONDS,
    as_cluster,
    check_key,
    check_memory,
    check_not_read_only,
    open_connected,
)
from blockstore.api.shared_directory import SharedDirectory
from blockstore.api.store import Store
from blockstore.api.store_methods.base import StoreResources
from blockstore.arguments.boundary import check_arguments
from blockstore.client.location import ClusterLocation, EmbeddedLocation, PathLike, resolve
from blockstore.client.timeouts import TimeLimit
from blockstore.errors import InvalidRequest
from blockstore.public import public
from blockstore.runtime.loop.async_compat import is_under_asyncio
from blockstore.runtime.machine.c_forks import claim_threads
from blockstore.runtime.machine.fork_safety import no_forks_in_imports


@public("blockstore.aio")
@check_arguments
def connect(
    location: PathLike | None = None,
    *,
    credentials: PathLike | None = None,
    timeout: TimeLimit = CONNECT_SECONDS,
) -> Store:
    """Connect to a cluster.

    Use the result in `async with`. The connection is made, and connection errors are raised, when the block
    is entered.

    Args:
        location: The address of one or more nodes, as `tcp://host:port[,host:port...]`. Defaults to
            `$BLOCKSTORE`, then to `store` in the configuration file.
        credentials: The path of a credential (a PEM file).
        timeout: How many seconds to wait for a node to respond. The default extends to about 30 seconds
            while a node with TLS has accepted the connection, because it may be busy with other handshakes.

    Raises:
        Unavailable: No node responded within the timeout.
        PermissionDenied: The cluster rejected the credential.
    """
    cluster = as_cluster(location, credentials)
    return Store(DeferredOpen(cluster, timeout), cluster)


@public("blockstore.aio")
@check_arguments
def open(
    location: PathLike | Sequence[PathLike] | None = None,
    *,
    credentials: PathLike | None = None,
    create: bool = True,
    read_only: bool = False,
    accept_empty_disks: bool | Sequence[PathLike] = False,
    memory: int | str | None = None,
    key: PathLike | None = None,
    timeout: TimeLimit = CONNECT_SECONDS,
) -> Store:
    """Open an embedded store, creating it if necessary.

    Use the result in `async with`. The store runs inside this process. If another process already has the
    store open, requests are forwarded to that process.

    Args:
        location: A directory, or a list with one directory per disk. A `tcp://` address connects to a cluster
            instead. Defaults to `$BLOCKSTORE`, then to `store` in the configuration file.
        credentials: The path of a credential (a PEM file), if `location` is an address.
        create: Create the store if it does not exist.
        read_only: Open the store without modifying its directories. Writes raise `PermissionDenied`.
        accept_empty_disks: The empty directories to treat as replacement disks, whose data is rebuilt from
            the other disks. `True` gives up every disk that is empty or not mounted. By default the store
            refuses to open, because an empty directory usually means that the disk is not mounted.
        memory: The store's memory budget, in bytes or as a size such as `"2G"`, and at least 256 MiB. The
            default is a quarter of the machine's memory, up to 1 GiB. If another process serves the store,
            its budget applies until this process takes over. It cannot be specified for a cluster.
        key: The path of a master key file. A new store is encrypted with it, and a plain store is refused.
            For an existing encrypted store, it defaults to `$BLOCKSTORE_DISK_KEY_FILE` or the output of
            `$BLOCKSTORE_DISK_KEY_COMMAND`. Every process that opens such a store needs the key.
        timeout: How many seconds to wait for the cluster, or for another process that has the store open.
            A process that is starting, busy or closing gets up to 60 seconds, unless `timeout` is below 5.

    Raises:
        KeyRefused: The store is encrypted, and the key is missing or wrong. Nothing was changed.
        NotAStore: The directory contains no store and `create` is false.
        StoreLocked: Another process has the store open and did not respond within the timeout.
    """
    target = resolve(location, credentials)
    memory_bytes = check_memory(memory, is_cluster=isinstance(target, ClusterLocation))
    key_source = check_key(key, is_cluster=isinstance(target, ClusterLocation))
    if isinstance(target, ClusterLocation):
        check_not_read_only(read_only)
        return Store(DeferredOpen(target, timeout), target)
    claim_threads()
    with no_forks_in_imports:  # This imports the control plane, which a client of a cluster does not need.
        from blockstore.daemon.setup.embedded_directories import check_accepted, find_directories

    accepted = check_accepted(accept_empty_disks, target.paths)
    paths = find_directories(target.paths, create=create, read_only=read_only, accept_empty_disks=accepted)
    shared = SharedDirectory(EmbeddedLocation(paths, accepted, memory_bytes, key_source), read_only=read_only)
    return Store(DeferredOpen(shared, timeout), shared.location)


@public("blockstore.aio")
@asynccontextmanager
async def temporary(*, memory: int | str | None = None) -> AsyncGenerator[Store]:
    """Open an embedded store in a temporary directory, for example in a test.

    Use the result in `async with`. When the block exits, the store is closed and deleted.

    Args:
        memory: The store's memory budget, as for `open`.
    """
    from blockstore.api.temporary import temporary_directory

    with temporary_directory() as path:
        async with open(path, memory=memory) as store:
            yield store


StoreTarget = ClusterLocation | SharedDirectory
StoreOpener = Callable[[StoreTarget, TimeLimit], AbstractAsyncContextManager[StoreResources]]


def open_with_trio(location: StoreTarget, timeout: TimeLimit) -> AbstractAsyncContextManager[StoreResources]:
    """Return a context manager that opens the store under trio."""
    if is_under_asyncio():
        raise InvalidRequest(
            "blockstore.aio requires trio, but this program is running under asyncio. Use "
            "blockstore.asyncio, which has the same API."
        )
    if isinstance(location, ClusterLocation):
        return open_connected(location, timeout)
    from blockstore.api.shared_opening import open_shared  # Imports trio, which cluster clients may not need.

    return open_shared(location, timeout)


class DeferredOpen(AbstractAsyncContextManager[StoreResources]):
    """A store location that is opened only when the context manager is entered."""

    def __init__(
        self, location: StoreTarget, timeout: TimeLimit, opener: StoreOpener = open_with_trio
    ) -> None:
        self.location, self.timeout = location, timeout
        self._opener = opener
        self._entered: AbstractAsyncContextManager[StoreResources] | None = None

    async def __aenter__(self) -> StoreResources:
        self._entered = self._opener(self.location, self.timeout)
        return await self._entered.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._entered is not None
        await self._entered.__aexit__(kind, error, trace)
