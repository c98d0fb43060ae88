"""The output of commands that list or restore changes of objects."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from typing import Any

import blockstore
from blockstore.formatting import escape_name, format_size
from blockstore_cli.output import ProgressLine, print_result
from blockstore_cli.settings import CliSettings, settings


def make_change_printer(config: CliSettings) -> Callable[[Sequence[blockstore.Change]], None]:
    """Return a callback that prints changes.

    The settings are passed explicitly because an embedded store runs the callback in its own thread, which
    has no click context.
    """

    def print_changes(changes: Sequence[blockstore.Change]) -> None:
        for change in changes:
            print_result(change_to_json(change), format_change(change), config)

    return print_changes


def make_progress_callback(progress: ProgressLine) -> Callable[[Sequence[blockstore.Change]], None]:
    """Return a callback that advances the progress line by the number of changes it receives."""
    return lambda changes: progress.advance(len(changes), 0)


def describe_restore_preview(preview: blockstore.Restored) -> str:
    """Return a sentence that describes what a restore would change."""
    if not preview.added + preview.changed + preview.removed:
        return f"There are no differences from snapshot @{preview.snapshot}."
    return (
        f"Restoring from @{preview.snapshot} would add {preview.added:,}, change {preview.changed:,} and "
        f"remove {preview.removed:,} object{'s' * (preview.removed != 1)}."
    )


def report_restore(result: blockstore.Restored, undo: Sequence[str], counts: str = "") -> None:
    """Print the result of a restore and the command that undoes it."""
    if not result.safety:  # Another client restored the same state while the prompt was open.
        print_result(restore_to_json(result), f"{describe_restore_preview(result)} Nothing was changed.")
        return
    command = format_undo_command(undo)
    counts = counts or f"{result.added:,} added, {result.changed:,} changed, {result.removed:,} removed"
    print_result(
        {**restore_to_json(result), "undo": command},
        f"Restored from @{result.snapshot}: {counts}.\nThe previous state is saved as snapshot "
        f"@{result.safety}. To undo, run:\n  {escape_name(command)}",
    )


def format_undo_command(undo: Sequence[str]) -> str:
    """Return the shell command that runs the arguments `undo` against the current store."""
    config = settings()
    options = ["--store", config.store] if config.store else []
    options += ["--credentials", config.credentials] if config.credentials else []
    return shlex.join(["blockstore", *undo, *options])


def restore_to_json(result: blockstore.Restored) -> dict[str, Any]:
    return {
        "snapshot": result.snapshot,
        "added": result.added,
        "changed": result.changed,
        "removed": result.removed,
        "safety": result.safety,
    }


def object_to_json(info: blockstore.ObjectInfo) -> dict[str, Any]:
    """Return the JSON representation of an object."""
    return {
        "name": info.name,
        "size": info.size,
        "etag": info.etag,
        "modified": info.modified,
        "metadata": info.metadata,
    }


def change_to_json(change: blockstore.Change) -> dict[str, Any]:
    old, new = change.old, change.new
    return {
        "change": change.kind,
        "name": change.name,
        "old": object_to_json(old) if old else None,
        "new": object_to_json(new) if new else None,
    }


def format_change(change: blockstore.Change) -> str:
    """Format a change as `+`, `~` or `-`, followed by the object's name and size."""
    old, new = change.old, change.new
    if old is None or new is None:
        info = old or new
        mark = "+" if old is None else "-"
        return f"{mark} {escape_name(change.name)}  {format_size(info.size) if info else ''}"
    sizes = (
        format_size(new.size)
        if old.size == new.size
        else f"{format_size(old.size)} → {format_size(new.size)}"
    )
    return f"~ {escape_name(change.name)}  {sizes}"
