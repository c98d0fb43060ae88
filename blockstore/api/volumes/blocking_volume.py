"""The blocking variant of `volume.py`, and the functions that derive blocking methods."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Coroutine
from functools import update_wrapper
from typing import Any, Concatenate, Protocol

from blockstore.api.volumes import volume as async_volume
from blockstore.api.volumes.undoing import UndoableVolume
from blockstore.arguments.boundary import check_methods
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import VolumeView
from blockstore.config import OPERATION_SECONDS
lazy from blockstore.feeds.iterators import BlockingFeed
lazy from blockstore.feeds.subscriptions import new_cursor


class BlockingWrapper[Async_co](Protocol):
    """A blocking object that can run operations on its async variant."""

    def _run[T](self, work: Callable[[Async_co], Coroutine[Any, Any, T]], /) -> T: ...


def blocking_method[Async, **P, T](
    method: Callable[Concatenate[Async, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BlockingWrapper[Async], P], T]:
    """Derive a blocking method with the same signature, docstring and result as an async method."""

    def blocking(self: BlockingWrapper[Async], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run(_bind(method, *args, **kwargs))

    return _copy_metadata(blocking, method)


def blocking_method_as[Async, **P, T, R](
    method: Callable[Concatenate[Async, P], Coroutine[Any, Any, T]], convert: Callable[[Any, T], R]
) -> Callable[Concatenate[BlockingWrapper[Async], P], R]:
    """Derive a blocking method whose result is passed through `convert(self, result)`."""

    def blocking(self: BlockingWrapper[Async], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return convert(self, self._run(_bind(method, *args, **kwargs)))

    return _copy_metadata(blocking, method)


def blocking_snapshot_method[SnapshotT, **P](
    method: Callable[Concatenate[async_volume.VolumeBase[Any], P], Coroutine[Any, Any, Any]],
) -> Callable[Concatenate[BlockingVolumeBase[SnapshotT], P], SnapshotT]:
    """Derive a blocking method that returns the snapshot class of the volume's kind."""

    def blocking(volume: BlockingVolumeBase[SnapshotT], /, *args: P.args, **kwargs: P.kwargs) -> SnapshotT:
        return volume._as_of(volume._run(_bind(method, *args, **kwargs)))

    return _copy_metadata(blocking, method)


def blocking_snapshots_method[SnapshotT, **P](
    method: Callable[Concatenate[async_volume.VolumeBase[Any], P], Coroutine[Any, Any, list[Any]]],
) -> Callable[Concatenate[BlockingVolumeBase[SnapshotT], P], list[SnapshotT]]:
    """Derive a blocking method that returns a list of snapshots."""

    def blocking(
        volume: BlockingVolumeBase[SnapshotT], /, *args: P.args, **kwargs: P.kwargs
    ) -> list[SnapshotT]:
        return [volume._as_of(snapshot) for snapshot in volume._run(_bind(method, *args, **kwargs))]

    return _copy_metadata(blocking, method)


def blocking_method_using[Async, **P, T](
    method: Callable[Concatenate[Async, P], Coroutine[Any, Any, T]], run: Callable[[Any, Any], Any]
) -> Callable[Concatenate[Any, P], T]:
    """Derive a blocking method that reaches its async object through `run` instead of `_run`."""

    def blocking(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = run(self, _bind(method, *args, **kwargs))
        return result

    return _copy_metadata(blocking, method)


def documented_by[Documented](source: object) -> Callable[[Documented], Documented]:
    """Give a blocking method or class the docstring of its async variant, without wrapping it.

    This is for methods that `blocking_method` cannot derive, because their signature or implementation
    differs. A method with its own docstring keeps that description and inherits only the sections, from
    `Args:` onward.
    """

    def decorate(target: Documented) -> Documented:
        if target.__doc__ is None:
            target.__doc__ = source.__doc__
        else:
            sections = re.search(r"\n\n *Args:\n.*", source.__doc__ or "", re.DOTALL)
            assert sections is not None, f"{source} has no Args section to inherit"
            target.__doc__ = target.__doc__.rstrip() + sections.group()
        return target

    return decorate


def _bind[Async, **P, T](
    method: Callable[Concatenate[Async, P], Coroutine[Any, Any, T]],
    *args: P.args,
    **kwargs: P.kwargs,
) -> Callable[[Async], Coroutine[Any, Any, T]]:
    """Return a function that calls `method` with these arguments on an async object."""
    values, options = (
        [_materialize(value) for value in args],
        {name: _materialize(value) for name, value in kwargs.items()},
    )

    def work(target: Async) -> Coroutine[Any, Any, T]:
        bound: Callable[..., Coroutine[Any, Any, T]] = getattr(target, method.__name__)  # Respect overrides.
        return bound(*values, **options)

    return work


def _materialize(value: Any) -> Any:
    """Convert an iterator into a list in the calling thread, and return other values unchanged.

    An iterator that uses the store would deadlock if the bridge consumed it. Files are left as they are.
    """
    return list(value) if hasattr(value, "__next__") and not hasattr(value, "read") else value


def _copy_metadata[**P, T](blocking: Callable[P, T], method: Callable[..., Any]) -> Callable[P, T]:
    """Give a derived method the metadata of `method` and the qualified name of its own class."""
    update_wrapper(blocking, method)
    owner = sys._getframe(2)  # The class body. Pickle finds the method by these names.
    blocking.__module__ = owner.f_globals["__name__"]
    blocking.__qualname__ = f"{owner.f_locals['__qualname__']}.{method.__name__}"
    return blocking


class BlockingVolumeBase[SnapshotT]:
    """The methods that buckets, block devices and file trees share."""

    def _run[T](self, work: Callable[[async_volume.VolumeBase[Any]], Coroutine[Any, Any, T]]) -> T:
        """Run `work` with the async volume and block until it returns; subclasses implement this."""
        raise NotImplementedError

    def _as_of(self, snapshot: Any) -> SnapshotT:
        """Return the blocking variant of an async snapshot."""
        raise NotImplementedError

    snapshot = blocking_snapshot_method(async_volume.VolumeBase.snapshot)
    snapshots = blocking_snapshots_method(async_volume.VolumeBase.snapshots)
    at = blocking_snapshot_method(async_volume.VolumeBase.at)
    hold_snapshot = blocking_snapshot_method(async_volume.VolumeBase.hold_snapshot)
    release_snapshot = blocking_snapshot_method(async_volume.VolumeBase.release_snapshot)
    delete_snapshot = blocking_method(async_volume.VolumeBase.delete_snapshot)
    flatten = blocking_method(async_volume.VolumeBase.flatten)
    sharing = blocking_method(async_volume.VolumeBase.sharing)
    facts = blocking_method(async_volume.VolumeBase.facts)
    role = blocking_method(async_volume.VolumeBase.role)
    demote = blocking_method(async_volume.VolumeBase.demote)
    promote = blocking_method(async_volume.VolumeBase.promote)


@check_methods
class BlockingWatchableVolume[SnapshotT](BlockingVolumeBase[SnapshotT]):
    """The methods for the changes of a bucket or a file tree."""

    _view: VolumeView

    def _run[T](self, work: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        raise NotImplementedError

    def _check_watchable(self) -> None:
        """Raise `InvalidRequest` if this object shows a snapshot."""

    @documented_by(async_volume.WatchableVolume.watch)
    def watch(
        self,
        prefix: str = "",
        *,
        subscription: str | None = None,
        existing: bool | None = None,
        since: int | None = None,
        confirm: bool = True,
        catch_up: bool = False,
        renames: bool = True,
        idle_timeout: float | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> BlockingFeed:
        self._check_watchable()
        arguments = prefix, subscription, existing, since, confirm, catch_up, renames, idle_timeout, timeout
        cursor = new_cursor(self._view.kind, *arguments)
        return BlockingFeed(lambda work: self._run(lambda volume: work(volume._session)), cursor)

    create_subscription = blocking_method(async_volume.WatchableVolume.create_subscription)
    subscriptions = blocking_method(async_volume.WatchableVolume.subscriptions)
    delete_subscription = blocking_method(async_volume.WatchableVolume.delete_subscription)
    undo = blocking_method(UndoableVolume.undo)
    undoable_commands = blocking_method(UndoableVolume.undoable_commands)
    discard_undo = blocking_method(UndoableVolume.discard_undo)
    set_undo = blocking_method(UndoableVolume.set_undo)
