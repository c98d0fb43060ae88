"""The fragment store of an encrypted disk."""

import sys
from contextlib import suppress
from random import Random

import pytest

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import (
    DATA_START,
    HEADER_BYTES,
    LOG_START,
    FragmentHeader,
    SlotState,
)
from blockstore.codec.files.superblock import Superblock
from blockstore.errors import Corrupt, FragmentSealed, KeyRefused, OffsetMismatch
from blockstore.node.disk.formatting import read_superblock, record_class, write_superblock
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.recovery import recover_state, scan_log
from blockstore.runtime.data_key import DataKey, FragmentCipher
from blockstore.runtime.disk.buffer_address import address_of, allocate_aligned
from tests.support.disk_keys import MARKER, marked_value
from tests.support.simulator.disk import PowerLost
from tests.unit.node.disks import CLUSTER, DISK, SPEC, DiskHarness, chunk, file_of

A, B = chunk(1), chunk(2)
DATA = marked_value(1, 50_001)
KEY = DataKey.create([bytes(32)])


@pytest.fixture
def harness():
    harness = DiskHarness(key=KEY)
    harness.appended(A, 0, DATA[:33])
    harness.appended(A, 33, DATA[33:])
    return harness


@pytest.mark.parametrize("is_sealed", [False, True])
def test_every_read_decrypts(harness, is_sealed):
    assert not harness.disk.find(MARKER.encode())
    if is_sealed:
        harness.sealed(A, len(DATA))
    harness.crash(Random(0))
    reads = harness.store.reads
    for start, end in ((0, len(DATA)), (1, 2), (17, 40_000), (16_384, 16_400)):
        expected, results = DATA[start:end], []
        assert harness.read(A, start, end - start) == expected
        assert reads.read_matching_now(A, start, end - start, crc32c(expected)) == expected
        reads.submit_read(A, start, end - start, results.append)
        harness.disk.settle()
        assert results == [expected]


def test_damage_is_detected(harness):
    harness.disk.flip(file_of(harness, A), DATA_START + 5)
    assert isinstance(harness.read(A, 0, 10), Corrupt)


def test_retry_must_have_the_same_bytes(harness):
    assert harness.appended(A, 0, DATA[:33]) == len(DATA)
    assert isinstance(harness.appended(A, 0, bytes(33)), OffsetMismatch)


def test_fragments_share_no_keystream(harness):
    harness.appended(B, 0, DATA)
    first, second = (harness.disk.peek(file_of(harness, each), DATA_START, 64) for each in (A, B))
    assert first != second


def test_recovered_fragment_accepts_no_writer(harness):
    harness.disk.cut_after(2)
    with suppress(PowerLost):
        harness.appended(A, len(DATA), b"first attempt")
    harness.crash(Random(2))
    assert isinstance(harness.appended(A, harness.state(A).length, b"other content"), FragmentSealed)


def test_rebuild_of_a_recovered_fragment_takes_a_new_salt(harness):
    harness.crash(Random(0))
    rebuilt = []
    harness.store.begin_rebuild(A, 1, SPEC, len(DATA) + 1, rebuilt.append)
    harness.disk.settle()
    assert rebuilt[0].header.salt != harness.store.inventory.by_chunk[A].header.salt


def test_pieces_under_a_lost_salt_are_not_recovered():
    """One power failure keeps only a first append's data, and a second one only the header of its retry."""
    free = FragmentHeader(SlotState.FREE, 1, DISK, 1, 0, SPEC.capacity)
    first, retry = (Fragment.create(A, SPEC, free, key=KEY) for _ in range(2))
    stored = {
        write.offset: write.buffers[0] for write in first.append(0, memoryview(DATA), crc32c(DATA)).writes
    }
    scan = scan_log(retry.header, bytes(stored[LOG_START]).ljust(4096, b"\0"))
    assert scan.tail == (0, 0)
    # The retry's records may survive too, beside the first attempt's data.
    records = retry.append(0, memoryview(DATA), crc32c(DATA)).writes[-1].buffers[0]
    scan = scan_log(retry.header, bytes(records).ljust(4096, b"\0"))
    assert recover_state(retry.header, scan, stored[DATA_START]).length == 0


def test_piece_checksums_depend_on_the_salt():
    free = FragmentHeader(SlotState.FREE, 1, DISK, 1, 0, SPEC.capacity)
    first, other = (Fragment.create(A, SPEC, free, key=KEY) for _ in range(2))
    pending = first.append(0, memoryview(DATA), crc32c(DATA))
    first.on_durable(pending)
    first.verify(span := first.find(0, len(DATA)), stored := pending.writes[1].buffers[0])
    with pytest.raises(Corrupt):
        other.verify(span, stored)


@pytest.mark.parametrize("offset", [0, 4_101])
def test_large_ciphertext_is_aligned_like_its_offset(offset):
    cipher, data = FragmentCipher(bytes(32)), memoryview(Random(1).randbytes(70_001))
    stored = cipher.apply_into(offset, data, allocate_aligned(len(data), offset))
    assert (stored, address_of(stored) % 4_096) == (cipher.apply(offset, data), offset % 4_096)


def test_cipher_can_be_interrupted_by_another_use():
    """`peek` runs in another thread or in a signal handler, between any two steps of an append."""
    cipher = KEY.derive_cipher(KEY.new_salt())
    expected = cipher.apply(7, DATA)

    def interrupt(*_):
        cipher.apply(4096, b"peek")
        return interrupt

    previous = sys.gettrace()
    sys.settrace(interrupt)
    try:
        result = cipher.apply(7, DATA)
    finally:
        sys.settrace(previous)
    assert result == expected


@pytest.mark.parametrize("key", [None, DataKey.create([bytes(32)])])
@pytest.mark.parametrize("has_own_superblock", [False, True])
def test_foreign_key_is_not_damage(harness, key, has_own_superblock):
    name = file_of(harness, A)
    harness.store.close()
    harness.disk.key, before = key, harness.disk.peek(name, 0, HEADER_BYTES)
    if has_own_superblock:
        write_superblock(harness.disk, read_superblock(harness.disk))
    with pytest.raises(KeyRefused):
        harness.open()
    assert harness.disk.peek(name, 0, HEADER_BYTES) == before
    assert not harness.store.inventory.unreadable


def test_changing_the_class_keeps_the_key(harness):
    record_class(harness.disk, Superblock(DISK, CLUSTER, "ssd", 5))
    block = read_superblock(harness.disk)
    assert (block.disk_class, block.key_slots) == ("ssd", KEY.slots)


def test_simulated_disk_notices_a_reused_keystream(harness):
    fragment = harness.store.inventory.by_chunk[A]
    fragment.length = fragment.durable = 33
    with pytest.raises(AssertionError, match="different bytes"):
        harness.appended(A, 33, b"other content")
