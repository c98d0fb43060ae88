"""Detection of monkey patching, with fakes of the gevent 25 and eventlet 0.40 APIs."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import blockstore
from blockstore.errors import InvalidRequest


@pytest.mark.parametrize(
    ("module", "ask", "patched"),
    [
        ("gevent.monkey", "is_module_patched", {"select", "threading"}),
        ("eventlet.patcher", "is_monkey_patched", {"select", "thread"}),
    ],
)
def test_embedded_store_is_refused_under_monkey_patching(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str, ask: str, patched: set[str]
) -> None:
    store_path = tmp_path / "store"
    with monkeypatch.context() as imported:
        imported.setitem(sys.modules, module, SimpleNamespace(**{ask: patched.__contains__}))  # type: ignore[misc]
        library = module.partition(".")[0]
        with pytest.raises(InvalidRequest, match=rf"{library} .*blockstore\.connect"):
            blockstore.open(store_path)
        assert not store_path.exists()
        imported.setitem(sys.modules, module, SimpleNamespace(**{ask: lambda name: False}))
        blockstore.open(store_path).close()
