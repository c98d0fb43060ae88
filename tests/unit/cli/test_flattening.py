"""Output while a clone is flattened, and before a volume with clones is deleted."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

import pytest

import blockstore
from blockstore.client.cloning import Sharing
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.ids import MiB
from blockstore_cli.volumes import clones
from blockstore_cli.volumes.clones import describe_clones, fetch_clone_status, flatten


@dataclass
class View:
    name: str
    clone_of: str = ""
    is_flattening: bool = False


class Clone:
    """A fake device that becomes independent after returning all scripted stats."""

    name = "copy"

    def __init__(self, *facts: tuple[int, str], clone_of: str = "vm@s") -> None:
        self.left = list(facts)
        self.clone_of = clone_of
        self.n_asked_for = 0

    def flatten(self) -> None:
        self.n_asked_for += 1

    def facts(self) -> dict[str, int | str]:
        n_values, waits_for = self.left.pop(0)
        return {"keys": 9, "flattened_values": n_values, "flatten_waits_for": waits_for}

    def views(self) -> Sequence[View]:
        own = View("copy", self.clone_of if self.left else "", bool(self.left))
        return [View("another", "else@s"), own, View("vm")]


def run(clone: Clone, *, wait: bool = True) -> None:
    flatten(cast("blockstore.BlockDevice", clone), clone.views, "Block device", wait=wait)


@pytest.fixture
def said(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Output lines and notes, in the order printed."""
    lines: list[str] = []

    def answer(facts: dict[str, object], text: str) -> None:
        lines.append(f"{facts['name']} of {facts['clone_of']!r}: {text}")

    monkeypatch.setattr(clones, "print_result", answer)
    monkeypatch.setattr(clones, "print_notice", lines.append)
    monkeypatch.setattr(clones, "POLL_SECONDS", 0)
    return lines


def test_flatten_reports_each_wait_reason_once(said: list[str]) -> None:
    looks = [(0, "turn"), (0, "turn"), (3, ""), (3, "room"), (3, "room"), (9, "")]
    clone = Clone((0, ""), *looks)
    run(clone)
    assert clone.n_asked_for == 1
    assert clone.left == []
    turn, space_note, done = said
    assert re.match(r"Block device copy .*another clone", turn)
    assert re.match(r"Block device copy .*space", space_note)
    assert re.match(r"copy of '': Block device copy .*now independent", done)


def test_no_wait_returns_immediately(said: list[str]) -> None:
    clone = Clone((0, ""))
    run(clone, wait=False)
    assert (clone.n_asked_for, len(clone.left)) == (1, 1)
    [line] = said
    assert re.match(r"copy of 'vm@s': Block device copy .*background.* vm@s", line)


@pytest.mark.parametrize("wait", [True, False])
def test_non_clone_is_reported_as_independent(said: list[str], wait: bool) -> None:
    run(Clone((0, ""), clone_of=""), wait=wait)
    [line] = said
    assert re.match(r"copy of '': Block device copy .*already", line)


def test_ctrl_c_reports_that_flattening_continues(said: list[str]) -> None:
    class Interrupted(Clone):
        def facts(self) -> dict[str, int | str]:
            if len(self.left) == 1:
                raise KeyboardInterrupt
            return super().facts()

    with pytest.raises(KeyboardInterrupt):
        run(Interrupted((0, ""), (0, "")))
    [line] = said
    assert re.match(r"Block device copy .*background", line)


def test_clone_info_comes_from_matching_view() -> None:
    clone = Clone((0, ""))
    device = cast("blockstore.BlockDevice", clone)
    assert fetch_clone_status(device, clone.views) == {"clone_of": "vm@s", "is_flattening": True}
    clone.left = []
    assert fetch_clone_status(device, clone.views) == {"clone_of": "", "is_flattening": False}
    assert fetch_clone_status(device, list) == {"clone_of": "", "is_flattening": False}


def finding(outcome: Sharing | Exception) -> blockstore.BlockDevice:
    class Found:
        def sharing(self) -> Sharing:
            if isinstance(outcome, Exception):
                raise outcome
            return outcome

    return cast("blockstore.BlockDevice", Found())


def test_delete_prompt_describes_shared_data() -> None:
    assert describe_clones(finding(Sharing((), 0, 0))) == ""
    two = describe_clones(finding(Sharing(("a", "b"), 3 * MiB, 6 * MiB)))
    assert re.fullmatch(r".*: a, b\. .*3\.0 MiB.*[Ff]latten.* 6\.0 MiB\. ", two)
    five = describe_clones(finding(Sharing(tuple("abcde"), 1, 1)))
    assert ": a, b, c, d, e. " in five
    seven = describe_clones(finding(Sharing(tuple("abcdefg"), 1, 1)))
    assert ": a, b, c, d, e and 2 more. " in seven


def test_failed_clone_lookup_does_not_block_deletion() -> None:
    assert describe_clones(finding(InvalidRequest("Making it was not finished."))) == ""
    message = describe_clones(finding(Unavailable("nobody answers")))
    assert "clones" in message
    assert "nobody answers" in message
    assert message.endswith(" ")
