"""PyTorch datasets backed by a snapshot. Only `datasets/builder.py` imports this module.

A worker's samples are determined when it starts iterating (`models/samples.py`). `DataLoader` copies the
dataset into each worker, and does so only once with `persistent_workers`. State that changes between epochs
therefore lives in shared memory.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any, Protocol, SupportsIndex

from blockstore.datasets import frameworks
from blockstore.datasets.ranks import RankAndWorldSize, rank_from_environment
from blockstore.errors import InvalidRequest
from blockstore.models.samples import Part
from blockstore.runtime.machine.process_id import process_id

try:
    import torch
    from torch import distributed
    from torch.utils.data import Dataset, IterableDataset, get_worker_info

    from blockstore.datasets.torch_loader import SampleLoader
except ModuleNotFoundError:
    raise InvalidRequest(
        "dataset() requires PyTorch. Use samples(), or install it with: pip install torch"
    ) from None

Sample = tuple[Any, ...]
"""The name and data of a sample, followed by its label if the dataset has labels."""


class SampleSource(Protocol):
    """A selection or a mixture, which applies the transform and adds the label."""

    def complete(self, name: Any, data: Any) -> Sample: ...


class _SampleAttributes:
    """The attributes of both kinds of datasets."""

    class_to_idx: dict[str, int] | None = None
    _source: SampleSource | None = None

    @property
    def classes(self) -> list[str] | None:
        """The class names in the order of their labels, or None if the dataset has no labels."""
        return None if self.class_to_idx is None else list(self.class_to_idx)

    def _complete(self, sample: Sample) -> Sample:
        return sample if self._source is None else self._source.complete(*sample)


class SampleBatchSource(Protocol):
    """The interface of `Samples`, which is in a higher layer and cannot be imported here."""

    def __iter__(self) -> Iterator[list[Sample]]: ...

    def close(self) -> None: ...


@dataclass
class _Loop:
    """The latest loop over `batches`, as the training process sees it."""

    is_complete: bool = False  # The caller has received the last batch of the epoch.
    start: int = 0  # The position at which the loop began.


@dataclass
class _Cursor:
    """The position of one worker in its share, which `StatefulDataLoader` saves."""

    number: int  # How many iterations this worker began before this one.
    saved: dict[str, Any] | None  # The state from which to resume.
    part: Part | None = None  # None until the first sample is requested.
    taken: int = 0


_PART_KEYS = ("epoch", "done", "batch", "world_size", "workers", "equal")
"""The fields of `Part` in a worker's state. The rank is absent because Lightning saves only rank 0."""


class SampleStream(_SampleAttributes, IterableDataset):  # type: ignore[misc]  # torch may have no types
    """An iterable PyTorch dataset of `(name, data)` pairs, as returned by `Snapshot.dataset`.

    Each sample appears once per epoch across all processes and their workers. The order depends on the seed
    and the epoch.

    Attributes:
        names: The names of the samples of all processes, as a lazy sequence.
        class_to_idx: The label of each class name, or None if the dataset has no labels.
    """

    names: Sequence[str]

    # These belong to one process, so copies and pickles start with the defaults.
    _loop: _Loop | None = None
    _cursor: _Cursor | None = None
    _cursor_owner: int | None = None
    _saved_cursor: dict[str, Any] | None = None

    _inherited_epoch: int | None = None  # Lightning's epoch in the process that pickled this.

    def __init__(
        self,
        identity: dict[str, str | int],
        n: int,
        begin: Callable[..., SampleBatchSource],
        equal: bool,
        place: RankAndWorldSize | None,
    ) -> None:
        """Create a stream of `n` samples.

        `identity` holds what determines the order: the seed and the set of samples. `begin` starts reading
        one worker's `Part` at the read `start`.
        """
        self._identity, self._n, self._begin, self._equal = identity, n, begin, equal
        self._place = place  # The rank and world size, if passed explicitly.
        # The values detected by the process that pickled this.
        self._inherited: RankAndWorldSize | None = None
        self._owner, self._now = process_id(), _EpochProgress()
        # Validate the arguments early. A launcher may not have set the rank yet.
        self._part(place or (0, 1))

    @property
    def epoch(self) -> int:
        """The current epoch number."""
        epoch: int = self._now.epoch
        return epoch

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch number, which determines the order of the samples.

        Call this before each epoch, as with `DistributedSampler`. Passing the current epoch keeps the
        position that `batches` has reached.
        """
        Part(self._n, int(self._identity["seed"]), epoch)
        self._check_not_sharded_again()
        progress = self._own()
        if epoch != progress.epoch:
            self._start_epoch(epoch)
        progress.is_uncounted, progress.is_epoch_set = 0, 1

    def loader(self, batch_size: int | None = 1, **options: Any) -> SampleLoader:
        """Return a `DataLoader` that advances the epoch itself and can resume in the middle of one.

        It yields the same batches as `batches`. Lightning saves its `state_dict` in checkpoints.

        Args:
            batch_size: The number of samples per batch in each process.
            **options: Other arguments of `DataLoader`, such as `num_workers` and `collate_fn`.
        """
        return SampleLoader(self, batch_size, **options)

    def batches(self, loader: Any) -> Iterator[Any]:
        """Iterate over the batches of a `DataLoader` and track the position for `state_dict`.

        Iteration resumes where the previous loop stopped. At the end of the epoch, the dataset advances to
        the next epoch. The order does not depend on the number of workers. Batches that were only prefetched
        do not count as consumed.

        Args:
            loader: A `DataLoader` for this dataset.

        Raises:
            InvalidRequest: The loader reads a different dataset, has `in_order=False`, or is a
                `StatefulDataLoader` with a loaded state.
        """
        if loader.dataset is not self:
            raise InvalidRequest(
                "This DataLoader reads a different dataset. Call batches() on loader.dataset."
            )
        if not getattr(loader, "in_order", True):
            raise InvalidRequest("batches() requires a DataLoader with in_order=True.")
        if getattr(loader, "next_iter_state", None) is not None:
            raise InvalidRequest(
                "This StatefulDataLoader resumes from its own state, so batches() cannot track the position. "
                "Call dataset.set_epoch(epoch) and use `for batch in loader`."
            )
        progress = self._own()
        self._finish_complete_loop()
        part = replace(self._part(), done=progress.done, batch=loader.batch_size or 1)
        drop_last = getattr(loader, "drop_last", False)
        n_batches = replace(part, worker=0, workers=1).count_batches(part.batch, drop_last)
        progress.start, progress.batch, progress.is_uncounted = part.done, part.batch, 0
        loop = self._loop = _Loop(start=part.done)
        try:
            source = loader._untracked() if isinstance(loader, SampleLoader) else loader
            for taken, batch in enumerate(source, 1):
                progress.done = min(self._n, part.done + taken * part.batch * part.world_size)
                loop.is_complete = taken == n_batches
                yield batch
            loop.is_complete = True
        finally:
            if self._loop is loop or self._loop is None:  # Otherwise a newer loop owns the progress.
                progress.start = progress.batch = 0
                self._finish_complete_loop()

    def _start_epoch(self, epoch: int) -> None:
        progress = self._own()
        progress.epoch, progress.done, self._loop = epoch, 0, None

    def _finish_complete_loop(self) -> None:
        if self._loop is not None and self._loop.is_complete:
            self._start_epoch(self.epoch + 1)

    def _rewind(self) -> None:
        """Move to the position at which the next loop over a `SampleLoader` starts."""
        self._finish_complete_loop()
        if self._loop is not None:
            self._own().done = self._loop.start
        if (epoch := self._find_epoch()) != self.epoch:
            self._start_epoch(epoch)

    def _next_state(self) -> dict[str, str | int]:
        """Return `state_dict`, but with the start of the next epoch in place of the end of this one."""
        if self._loop is not None and self._loop.is_complete:
            return {**self._identity, "epoch": self.epoch + 1, "done": 0}
        return self.state_dict()

    def state_dict(self) -> dict[str, str | int]:
        """Return the current epoch and position, for saving in a checkpoint.

        The state contains only numbers and strings, and is identical in all processes. A run with a different
        number of processes can load it. A `StatefulDataLoader` gets the position of the calling worker
        instead.

        Raises:
            InvalidRequest: The position is unknown because the loader was iterated without `batches`.
        """
        if frameworks.is_called_by_stateful_loader():
            return self._worker_state()
        if self._now.is_uncounted:
            raise InvalidRequest(
                "The position in the epoch is unknown because the DataLoader was iterated directly. Use "
                "dataset.loader(...) or `for batch in dataset.batches(loader)`. With a StatefulDataLoader, "
                "save loader.state_dict() instead."
            )
        return {**self._identity, "epoch": self._now.epoch, "done": self._now.done}

    def _worker_state(self) -> dict[str, str | int]:
        cursor = self._cursor or _Cursor(0, None)
        if self._saved_cursor is not None:  # A wrapping dataset has not called `__iter__` yet.
            return self._saved_cursor
        part, taken = self._locate(cursor) if cursor.part is None else (cursor.part, cursor.taken)
        return {**self._identity, **{key: getattr(part, key) for key in _PART_KEYS}, "taken": taken}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a position that `state_dict` returned. Use `batches` to resume from it.

        Raises:
            InvalidRequest: The state was saved with a different snapshot, seed or selection of samples. The
                state of a `StatefulDataLoader` also needs the same `equal` and number of processes.
        """
        defaults = {"selection": "", "skip_markers": False}  # A state has these keys only if they are set.
        state, required = defaults | state, defaults | self._identity
        is_of_worker = "taken" in state
        if is_of_worker:
            part = self._part()
            required |= {"world_size": part.world_size, "workers": part.workers, "equal": part.equal}
        for name, expected in required.items():
            if state[name] != expected:
                raise InvalidRequest(
                    f"Cannot resume: the saved state has {name}={state[name]!r}, but this dataset has "
                    f"{name}={expected!r}."
                )
        if is_of_worker:
            self._saved_cursor = state
            return
        progress = self._own()
        progress.epoch, progress.done, progress.is_uncounted = state["epoch"], state["done"], 0
        self._loop = None

    def __len__(self) -> int:
        """Return the number of samples that this process gets in a whole epoch.

        Until a launcher has set the rank, that is all samples.

        `DataLoader` divides this number by its batch size, although each of its workers ends with a partial
        batch. Frameworks stop after `len(loader)` batches, so such a loader gets a number that makes its
        length exact.
        """
        part = replace(self._part(self._place or self._find_known_rank() or (0, 1)), done=0, batch=1)
        loader = frameworks.find_measuring_loader()
        if loader is None or loader.num_workers < 2 or isinstance(loader, SampleLoader):
            return part.n_samples
        # Accelerate's wrapper takes one batch for every process at a time.
        size: int = (loader.batch_size or 1) * getattr(loader.dataset, "num_processes", 1)
        shares = (replace(part, worker=w, workers=loader.num_workers) for w in range(loader.num_workers))
        return size * sum(share.count_batches(size, loader.drop_last) for share in shares)

    def __bool__(self) -> bool:
        """Return True even if there are no samples, like any other iterable dataset."""
        return True

    def __iter__(self) -> Iterator[Sample]:
        # This is not a generator, because `StatefulDataLoader` saves the state before the first sample.
        number = 0 if self._cursor is None or get_worker_info() is None else self._cursor.number + 1
        if self._cursor_owner != process_id():  # A forked worker inherits the cursor of its parent.
            number, self._cursor_owner = 0, process_id()
            if get_worker_info() is not None:
                gc.freeze()  # A full collection would copy every page of objects inherited from the parent.
        self._cursor, self._saved_cursor = _Cursor(number, self._saved_cursor), None
        return self._read(self._cursor)

    def _read(self, cursor: _Cursor) -> Iterator[Sample]:
        self._check_not_sharded_again()
        progress = self._now
        if not progress.batch:
            if progress.done and cursor.saved is None:
                raise InvalidRequest(
                    "Part of this epoch has already been read. Resume it with `for batch in "
                    "dataset.batches(loader)`, or start a different epoch with `set_epoch`."
                )
            progress.is_uncounted = 1
        cursor.part, cursor.taken = self._locate(cursor)
        start, skipped = divmod(cursor.taken, cursor.part.together)
        with closing(self._begin(cursor.part, start=start)) as reads:
            for sample in islice(chain.from_iterable(reads), skipped, None):
                completed = self._complete(sample)
                cursor.taken += 1
                yield completed

    def _locate(self, cursor: _Cursor) -> tuple[Part, int]:
        """Return the share that an iteration reads, and how many of its samples were already delivered."""
        part, saved = self._part(), cursor.saved
        if not self._now.batch:
            part = replace(part, epoch=self._find_epoch(cursor.number))
        if saved is None or saved["epoch"] < part.epoch:  # The caller has moved on to a later epoch.
            return part, 0
        return replace(part, **{key: saved[key] for key in _PART_KEYS}), saved["taken"]

    def _find_epoch(self, n_earlier_iterations: int = 0) -> int:
        """Return the epoch to read. It follows Lightning's, unless `set_epoch` has been called.

        A persistent worker knows only the epoch in which it started, and adds its earlier iterations.
        """
        epoch = frameworks.find_lightning_epoch()
        if epoch is None and get_worker_info() is not None:
            epoch = self._inherited_epoch
        if epoch is None or self._now.is_epoch_set:
            return self.epoch
        return max(self.epoch, epoch + n_earlier_iterations)

    def _part(self, rank_and_size: RankAndWorldSize | None = None) -> Part:
        """Return the share of the epoch that belongs to this process or worker."""
        progress, seed = self._now, int(self._identity["seed"])
        rank, world_size = rank_and_size or self._place or self._detect_rank() or (0, 1)
        info = get_worker_info()
        worker, workers = (0, 1) if info is None else (info.id, info.num_workers)
        batch = progress.batch or 1
        return Part(
            self._n,
            seed,
            progress.epoch,
            progress.start,
            rank,
            world_size,
            self._equal,
            batch,
            worker,
            workers,
        )

    def _check_not_sharded_again(self) -> None:
        _, world_size = self._place or self._find_known_rank() or (0, 1)
        frameworks.check_not_sharded_again(world_size)

    def _find_known_rank(self) -> RankAndWorldSize | None:
        """Return None while the environment is incomplete. Lightning sets `WORLD_SIZE` but not `RANK`."""
        with suppress(InvalidRequest):
            return self._detect_rank()
        return None

    def _detect_rank(self) -> RankAndWorldSize | None:
        if distributed.is_available() and distributed.is_initialized():
            return distributed.get_rank(), distributed.get_world_size()
        return self._inherited or rank_from_environment()

    def _own(self) -> _EpochProgress:
        """Return the progress for modification.

        A spawned training process first makes its own copy, which it shares only with its workers.
        """
        if self._owner != process_id():
            self._owner, self._now = process_id(), _EpochProgress(self._now.numbers.tolist())
        return self._now

    def __getstate__(self) -> dict[str, Any]:
        """Include the rank in the pickle, because a spawned worker belongs to no process group."""
        self._check_not_sharded_again()
        local = ("_loop", "_cursor", "_cursor_owner", "_saved_cursor")
        return {
            **{name: value for name, value in self.__dict__.items() if name not in local},
            "_inherited": self._find_known_rank(),
            "_inherited_epoch": frameworks.find_lightning_epoch(),
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Move the progress to shared memory. Only `multiprocessing` keeps it there while copying."""
        self.__dict__.update(state)
        if not self._now.numbers.is_shared():
            self._owner, self._now = process_id(), _EpochProgress(self._now.numbers.tolist())

    def __repr__(self) -> str:
        return f"<Dataset of {self._identity['snapshot']}: {self._n:,} samples, epoch {self.epoch}>"


class SampleTable(_SampleAttributes, Dataset):  # type: ignore[misc]
    """A map-style PyTorch dataset of `(name, data)` pairs, as returned by `Snapshot.dataset(indexed=True)`.

    Attributes:
        names: The object names in index order, as a lazy sequence.
        class_to_idx: The label of each class name, or None if the dataset has no labels.
    """

    def __init__(self, names: Sequence[str], read: Callable[[list[str]], list[bytes]]) -> None:
        self.names = names
        self._read = read

    def __len__(self) -> int:
        return len(self.names)

    def __getitem__(self, index: SupportsIndex) -> Sample:
        (sample,) = self.__getitems__([index])
        return sample

    def __getitems__(self, indices: Sequence[SupportsIndex]) -> list[Sample]:
        """Read a complete batch with one call. `DataLoader` uses this method if it exists."""
        names = [self.names[index.__index__()] for index in indices]
        return [self._complete(sample) for sample in zip(names, self._read(names), strict=True)]


def _shared_int_property(index: int) -> Any:
    def read(progress: _EpochProgress) -> int:
        return int(progress.numbers[index])

    def write(progress: _EpochProgress, value: int) -> None:
        progress.numbers[index] = value

    return property(read, write)


class _EpochProgress:
    """The epoch progress of a process and its workers, in shared memory that survives fork and spawn."""

    def __init__(self, numbers: Sequence[int] = (0,) * 6) -> None:
        self.numbers = torch.tensor(numbers, dtype=torch.int64).share_memory_()

    epoch = _shared_int_property(0)
    # The tracked number of samples that all processes have consumed in this epoch.
    done = _shared_int_property(1)
    # The value of `done` when the current loop began. Workers may read it late.
    start = _shared_int_property(2)
    batch = _shared_int_property(3)  # The batch size by which workers alternate, or 0 outside `batches`.
    is_uncounted = _shared_int_property(4)  # Nonzero if iteration started without position tracking.
    is_epoch_set = _shared_int_property(5)  # Nonzero once `set_epoch` has been called.
