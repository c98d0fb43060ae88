"""Fragment server requests that span disks or name an unknown disk."""

from __future__ import annotations

import pytest

from blockstore import config
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import (
    AppendFragment,
    ConfirmDisk,
    DeleteFragment,
    Fence,
    Fenced,
    FindFragments,
    FragmentData,
    FragmentList,
    FragmentLocation,
    FragmentRange,
    ListFragments,
    LocateFragment,
    Ok,
    ReadFragments,
    SealFragment,
)
from blockstore.errors import FragmentSealed, InvalidRequest, NotFound, StaleEpoch
from blockstore.ids import DiskId, VolumeId
from blockstore.node.server import RANGES_MAX, FragmentServer
from blockstore.runtime.interfaces import Message
from blockstore.runtime.loop.real_clock import RealClock
from tests.unit.node.disks import SPEC, VOLUME, chunk
from tests.unit.node.test_server import DATA, ONE, TWO, A, B, FakeFragmentCall, FragmentServerHarness

NONE = DiskId(9)


@pytest.fixture
def node() -> FragmentServerHarness:
    return FragmentServerHarness()


@pytest.mark.parametrize(
    "message",
    [
        AppendFragment(NONE, A, 1, 0, 0, SPEC), SealFragment(NONE, A, 1, 1), DeleteFragment(NONE, A, 1),
        ListFragments(NONE), LocateFragment(NONE, A), ConfirmDisk(NONE, VOLUME, 1),
    ],
    ids=lambda message: type(message).__name__,
)  # fmt: skip
def test_a_disk_that_is_not_here_is_not_found(node: FragmentServerHarness, message: Message) -> None:
    assert [type(response) for response in node.ask(message).answers] == [NotFound]


def test_fragments_are_found_on_whichever_disk_they_are(node: FragmentServerHarness) -> None:
    node.append(ONE, DATA)
    node.append(TWO, DATA[:100])
    (listing,) = node.ask(FindFragments((A, B))).answers
    assert isinstance(listing, FragmentList)
    assert listing.complete
    assert sorted((state.disk, state.length) for state in listing.states) == [(ONE, 50_000), (TWO, 100)]
    assert node.append(ONE, b"x", 50_000) != listing, "a find without an epoch does not stop appends"


def test_find_with_epoch_stops_appends(node: FragmentServerHarness) -> None:
    node.append(ONE, DATA)
    (listing,) = node.ask(FindFragments((A,), 1)).answers
    assert isinstance(listing, FragmentList)
    assert [state.length for state in listing.states] == [50_000]
    assert isinstance(node.append(ONE, b"x", 50_000), FragmentSealed)
    node.ask(Fence(VOLUME, 4))
    assert isinstance(node.ask(FindFragments((A,), 1)).answers[0], StaleEpoch)


def test_node_without_disks_returns_empty_results() -> None:
    server = FragmentServer({}, RealClock())
    for message, response in (
        (Fence(VOLUME, 4, (A,)), Fenced((), ())), (FindFragments((A,)), FragmentList((), True)),
        (FindFragments((A,), 4), FragmentList((), True)),
    ):  # fmt: skip
        call = FakeFragmentCall(message)
        assert server.handle(call)  # type: ignore[arg-type]
        assert call.answers == [response]


def test_a_disk_is_listed_by_volume_and_page(node: FragmentServerHarness) -> None:
    for number, volume in ((1, 7), (2, 7), (1, 8)):
        where = chunk(number, volume=volume)
        node.ask(AppendFragment(ONE, where, 1, 0, crc32c(b"x"), SPEC), b"x")

    def listed(message: ListFragments) -> tuple[list[object], bool]:
        (listing,) = node.ask(message).answers
        assert isinstance(listing, FragmentList)
        return [state.chunk for state in listing.states], listing.complete

    assert listed(ListFragments(ONE, None, 2)) == ([chunk(1), chunk(2)], False)
    assert listed(ListFragments(ONE, chunk(2), 2)) == ([chunk(1, volume=8)], True)
    assert listed(ListFragments(ONE, None, 9, VolumeId(8))) == ([chunk(1, volume=8)], True)


def test_oversized_requests_are_refused(node: FragmentServerHarness) -> None:
    node.append(ONE, DATA)
    small = FragmentRange(ONE, A, 0, 1)
    assert isinstance(node.ask(ReadFragments((small,) * (RANGES_MAX + 1))).answers[0], InvalidRequest)
    large = FragmentRange(ONE, A, 0, config.FRAME_PAYLOAD_BYTES_MAX)
    assert isinstance(node.ask(ReadFragments((large, small))).answers[0], InvalidRequest)
    (response,) = node.ask(ReadFragments((small,) * RANGES_MAX)).answers
    assert isinstance(response, FragmentData)
    assert len(response.crcs) == RANGES_MAX
    payload = bytes(config.APPEND_BYTES_MAX + 1)
    assert isinstance(node.append(TWO, payload), InvalidRequest)


def test_unreadable_slot_is_freed_after_all_confirm(node: FragmentServerHarness) -> None:
    node.append(ONE, DATA)
    for name in node.disks[ONE].names("fragments"):
        for at in range(0, 8192, 64):
            node.disks[ONE].flip(f"fragments/{name}", at)
    node.open()
    n_damaged = node.stores[ONE].stats().n_damaged
    assert n_damaged
    assert node.ask(ConfirmDisk(ONE, VOLUME, 1)).answers == [Ok()]
    assert node.stores[ONE].stats().n_damaged == n_damaged, "the set of volumes is unknown"
    node.server = FragmentServer(node.stores, RealClock(), needed_volumes=lambda: (VOLUME, VolumeId(8)))
    assert node.ask(ConfirmDisk(ONE, VOLUME, 1)).answers == [Ok()]
    assert node.stores[ONE].stats().n_damaged == n_damaged
    assert node.ask(ConfirmDisk(ONE, VolumeId(8), 1)).answers == [Ok()]
    assert node.stores[ONE].stats().n_damaged == 0
    node.open()
    assert node.stores[ONE].stats().n_damaged == 0
    node.ask(Fence(VOLUME, 4))
    assert isinstance(node.ask(ConfirmDisk(ONE, VOLUME, 1)).answers[0], StaleEpoch)


def test_client_can_locate_a_fragment(node: FragmentServerHarness) -> None:
    node.append(ONE, DATA)
    (location,) = node.ask(LocateFragment(ONE, A), role="read").answers
    assert isinstance(location, FragmentLocation)
