"""`set-policy` when a move does not fit, stalls or affects clones."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from blockstore.codec.messages import ClassStatus, Fact, RepairFacts
from blockstore.errors import NoSpace
from blockstore_cli.volumes import set_policy

OLD, NEW = "replicated(3)", "ec(4,2,class=hdd)"


@pytest.fixture(autouse=True)
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(set_policy, "POLL_SECONDS", 0)
    monkeypatch.setattr("blockstore.placement.fit.unusable_bytes", lambda _: 0)
    monkeypatch.setattr(set_policy, "print_result", Mock())
    monkeypatch.setattr(set_policy, "ProgressLine", lambda *_: Mock(bytes=0))


def make_store(full_class: str = "", previous: str = OLD) -> Mock:
    """Return a store whose classes have 300 of 900 bytes free. Disk 1 has no class, and disk 2 is `hdd`."""
    store, disks = Mock(), [(disk, 900, 600, 0) for disk in (1, 2)]
    store.buckets.return_value = [SimpleNamespace(volume=1, name="photos", policy=previous, bases=())]
    store.change_policy.return_value = SimpleNamespace(volume=1, name="photos", policy=NEW, epoch=1)
    store.status.return_value = SimpleNamespace(
        classes=[ClassStatus(name, 6, 900, 600, 300, name == full_class) for name in ("hdd", "ssd")],
        nodes=[SimpleNamespace(node=1, disks=disks, disk_classes=((2, "hdd"),))],
        space=[],
        facts=[],
        repairs=[],
    )
    return store


def run(store: Mock, remaining: list[int], live_bytes: int = 0, *, wait: bool = True) -> None:
    """Convert a bucket that reports these numbers of unconverted bytes, and then none."""
    sizes = {"epoch": 1, "live_bytes": live_bytes, "disk_bytes": 3 * live_bytes}
    stats = iter(sizes | {"bytes_of_former_policy": n_bytes} for n_bytes in [*remaining, 0, 0])
    set_policy.convert(store, lambda: next(stats), "bucket", "photos", NEW, None, wait=wait)


def convert(full_class: str, remaining: list[int], previous: str = OLD) -> None:
    run(make_store(full_class, previous), remaining)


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


def test_volume_that_cannot_fit_is_refused_before_the_change() -> None:
    store = make_store()
    with pytest.raises(NoSpace, match="class hdd"):
        run(store, [], live_bytes=201)
    store.change_policy.assert_not_called()
    run(store, [], live_bytes=200)


def test_data_of_an_unfinished_move_may_already_be_in_the_class() -> None:
    run(make_store(), [1], live_bytes=600)
    with pytest.raises(NoSpace):
        run(make_store(), [1], live_bytes=601)


def test_stall_names_the_missing_disk_of_the_target_class(capsys: pytest.CaptureFixture[str]) -> None:
    store = make_store()
    store.status().facts = [
        Fact("disk-missing", "warning", f"Disk {disk}.", 0.0, "", "", "", subject=disk) for disk in "12"
    ]
    run(store, [5] * 300)
    [line] = capsys.readouterr().err.splitlines()
    assert "Disk 2." in line


def test_stall_without_a_target_disk_says_how_to_add_one(capsys: pytest.CaptureFixture[str]) -> None:
    store = make_store()
    store.status().repairs = [RepairFacts(1, 1, 5, 1, 0)]
    run(store, [5] * 30)
    assert "add-disk --class hdd" in capsys.readouterr().err


@pytest.mark.parametrize("wait", [True, False])
def test_move_names_the_clones_that_it_affects(wait: bool) -> None:
    store = make_store()
    store.buckets.return_value += [
        SimpleNamespace(name="hot", bases=(1,)),
        SimpleNamespace(name="unrelated", bases=(7,)),
    ]
    run(store, [], wait=wait)
    text = set_policy.print_result.call_args.args[1]
    assert "(hot)" in text
    assert "bucket flatten" in text
