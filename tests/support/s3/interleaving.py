"""Running a second client's request at an exact point of a gateway's handler."""

from __future__ import annotations

import importlib

import trio


def run_after(monkeypatch, module, name, action):
    """Run the blocking `action` after the next call of the async function `name` in `module`."""
    module = importlib.import_module(module) if isinstance(module, str) else module
    original = getattr(module, name)

    async def interleaved(*args, **options):
        monkeypatch.setattr(module, name, original)
        result = await original(*args, **options)
        await trio.to_thread.run_sync(action)
        return result

    monkeypatch.setattr(module, name, interleaved)
