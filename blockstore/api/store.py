"""The async `Store` class. Its methods are in `store_methods/`, and `blocking.py` has the blocking class."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Self

from blockstore.api.store_methods.administration import AdministrationMethods
from blockstore.api.store_methods.audit import AuditMethods
from blockstore.api.store_methods.base import StoreResources
from blockstore.api.store_methods.migration import MigrationMethods
from blockstore.api.store_methods.mirrors import MirrorMethods
from blockstore.api.store_methods.rotation import RotationMethods
from blockstore.api.store_methods.snapshots import SnapshotMethods
from blockstore.api.store_methods.teams import TeamMethods
from blockstore.api.store_methods.volumes import VolumeMethods
from blockstore.api.store_methods.webhooks import WebhookMethods
from blockstore.public import public
from blockstore.runtime.loop.await_hints import NeedsAsyncWith


@public("blockstore.aio")
class Store(
    VolumeMethods,
    SnapshotMethods,
    AdministrationMethods,
    AuditMethods,
    RotationMethods,
    TeamMethods,
    MirrorMethods,
    MigrationMethods,
    WebhookMethods,
    NeedsAsyncWith,
):
    """An embedded store or a connection to a cluster.

    Get one from `open` or `connect` and use it in `async with`. The store opens when the block is entered and
    closes when the block exits.

    Every `timeout` is in seconds and includes retries. When it expires, the method raises `Unavailable`, and
    a requested change may or may not have been applied.
    """

    _usage = "async with open(...) as store:"

    def __init__(self, opening: AbstractAsyncContextManager[StoreResources], place: object = "") -> None:
        """Create an unopened store. `place` is the location shown by `repr`."""
        self._opening, self._location = opening, place
        self._opened = None

    def __repr__(self) -> str:
        return f"<Store {self._location}>"

    if not TYPE_CHECKING:

        def __await__(self):
            """Explain `await open(...)`.

            An open store returns itself, because frameworks await every value that has this method.
            """
            if self._opened is None:
                raise TypeError(
                    "open() and connect() are not awaited. Write `async with open(...) as store:`. To keep "
                    "the store open, write `store = await stack.enter_async_context(open(...))` with a "
                    "contextlib.AsyncExitStack."
                )
            yield from ()
            return self

    async def __aenter__(self) -> Self:
        self._opened = await self._opening.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._opened = None
        # Withholding the block's exception keeps it from being wrapped in an exception group.
        await self._opening.__aexit__(None, None, None)
