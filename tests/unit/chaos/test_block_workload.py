"""The checker for the numbered-block workload."""

from __future__ import annotations

from blockstore.models.block import BLOCK_BYTES, SPAN_BYTES
from chaos.block_workload import FULL_SPAN_EVERY, POLICIES, SequenceChecker, range_of, value_of

SEED = 3


def images_after(numbers: list[int]) -> list[bytes]:
    images = [bytearray(2 * SPAN_BYTES) for _ in POLICIES]
    for number in numbers:
        byte_range = range_of(number)
        images[byte_range.device][byte_range.offset : byte_range.offset + byte_range.length] = value_of(
            SEED, number
        )
    return [bytes(image) for image in images]


def test_every_real_state_is_accepted() -> None:
    numbering = SequenceChecker(SEED)
    for newest in (0, 1, FULL_SPAN_EVERY - 1, FULL_SPAN_EVERY, 2 * FULL_SPAN_EVERY + 3, 120):
        images = images_after(list(range(1, newest + 1)))
        assert numbering.check_images(images, newest, newest) == ""
        assert numbering.check_images(images, 0, 200) == ""


def test_impossible_state_is_rejected() -> None:
    numbering = SequenceChecker(SEED)
    all_of_them = list(range(1, 121))
    complete = images_after(all_of_them)
    assert "not one of 121 to 130" in numbering.check_images(complete, 121, 130)
    assert "not one of 0 to 119" in numbering.check_images(complete, 0, 119)
    for lost in (119, 100, 60, 41):
        without = images_after([number for number in all_of_them if number != lost])
        assert numbering.check_images(without, 0, 120), f"{lost} is missing"
    older = images_after(all_of_them[:-1])
    for device in range(2):  # one device is stale and the other is current
        mixed = [older[index] if index == device else complete[index] for index in range(2)]
        problem = numbering.check_images(mixed, 0, 120)
        assert (problem == "") == (mixed in (complete, older))
    torn = [bytearray(image) for image in complete]
    torn[0][SPAN_BYTES + 5 * BLOCK_BYTES] ^= 1
    assert numbering.check_images([bytes(image) for image in torn], 0, 120)
