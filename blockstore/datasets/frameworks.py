"""Detection of the training framework that is calling a dataset.

PyTorch tells an iterable dataset nothing about its loader, and the frameworks offer no hook for it, so these
functions search the call stack. A forked worker inherits the stack that started it. A spawned worker does
not, so the dataset also calls them when it is pickled. See docs/decisions/0051.

No framework is imported. A caller that is not recognized gets the behavior of a hand-written loop.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import FrameType
from typing import Any

from blockstore.errors import InvalidRequest

_LIGHTNING_LOOPS = ("lightning.pytorch.loops.", "pytorch_lightning.loops.")
_ACCELERATE_SHARDERS = ("DataLoaderDispatcher.", "IterableDatasetShard.")


def _callers(modules: str | tuple[str, ...]) -> Iterator[FrameType]:
    """Yield the frames whose module name has one of these prefixes, innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if str(frame.f_globals.get("__name__")).startswith(modules):
            yield frame
        frame = frame.f_back


def find_lightning_epoch() -> int | None:
    """Return the current epoch if Lightning is reading training data, and otherwise None."""
    for frame in _callers(_LIGHTNING_LOOPS):
        module = frame.f_globals["__name__"].rpartition(".")[2]
        if module in ("evaluation_loop", "prediction_loop"):
            return None
        if module in ("fit_loop", "training_epoch_loop") and "self" in frame.f_locals:
            return int(frame.f_locals["self"].trainer.current_epoch)
    return None


def find_measuring_loader() -> Any:
    """Return the `DataLoader` whose `len` is being computed, or None."""
    for frame in _callers("torch.utils.data.dataloader"):
        if frame.f_code.co_qualname == "DataLoader.__len__":
            return frame.f_locals["self"]
    return None


def check_not_being_prepared() -> None:
    """Raise InvalidRequest if Accelerate is replacing a `SampleLoader` with a loader of its own."""
    if any(frame.f_code.co_name == "prepare_data_loader" for frame in _callers("accelerate.data_loader")):
        raise InvalidRequest(
            "Do not pass dataset.loader(...) to accelerator.prepare(). The prepared loader would not track "
            "the epoch or the position, and would skip samples with several processes. Use the loader "
            "directly, and pass it to accelerator.register_for_checkpointing()."
        )


def is_called_by_stateful_loader() -> bool:
    """Return True if torchdata's `StatefulDataLoader` is among the callers."""
    return any(_callers("torchdata.stateful_dataloader."))


def check_not_sharded_again(world_size: int) -> None:
    """Raise InvalidRequest if Accelerate is about to shard a stream that is already sharded by rank."""
    callers = _callers("accelerate.data_loader")
    if world_size > 1 and any(frame.f_code.co_qualname.startswith(_ACCELERATE_SHARDERS) for frame in callers):
        raise InvalidRequest(
            f"This dataset is already sharded across {world_size} processes. Accelerate would shard it again "
            "and skip samples. Use dataset.loader(...) and do not pass it to accelerator.prepare(). If the "
            "loader must be prepared, as in the Hugging Face Trainer, use snapshot.dataset(indexed=True)."
        )
