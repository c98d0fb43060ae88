"""`set-policy` when the conversion stalls."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from blockstore.codec.messages import ClassStatus
from blockstore.errors import NoSpace
from blockstore_cli.volumes import set_policy

OLD, NEW = "replicated(3)", "ec(4,2,class=hdd)"


@pytest.fixture(autouse=True)
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(set_policy, "POLL_SECONDS", 0)
    monkeypatch.setattr(set_policy, "print_result", Mock())
    monkeypatch.setattr(set_policy, "ProgressLine", lambda *_: Mock(bytes=0))


def convert(full_class: str, remaining: list[int], previous: str = OLD) -> None:
    """Convert a bucket that reports these numbers of unconverted bytes, and then none."""
    store = Mock()
    store.buckets.return_value = [SimpleNamespace(name="photos", policy=previous)]
    store.change_policy.return_value = SimpleNamespace(name="photos", policy=NEW, epoch=1)
    store.status().classes = [ClassStatus(name, 6, 9, 9, 0, name == full_class) for name in ("hdd", "ssd")]
    stats = iter({"epoch": 1, "bytes_of_former_policy": n_bytes} for n_bytes in [*remaining, 0])
    set_policy.convert(store, lambda: next(stats), "bucket", "photos", NEW, None, wait=True)


@pytest.mark.parametrize(("previous", "way_back"), [(OLD, f"'{OLD}'"), (NEW, "FORMER_POLICY")])
def test_full_target_class_fails_with_the_way_back(previous: str, way_back: str) -> None:
    with pytest.raises(NoSpace, match="class hdd") as caught:
        convert("hdd", [9] + [5] * 200, previous)
    assert f"blockstore bucket set-policy photos {way_back}" in caught.value.next_step


def test_conversion_that_advances_continues_in_a_full_class(capsys: pytest.CaptureFixture[str]) -> None:
    convert("hdd", [n_bytes for n_bytes in range(40, 0, -1) for _ in range(5)])
    assert not capsys.readouterr().err


def test_stall_with_another_cause_is_reported_once(capsys: pytest.CaptureFixture[str]) -> None:
    convert("ssd", [5] * 300)
    assert capsys.readouterr().err.count("no progress") == 1
