"""Sizes, durations, times and addresses are accepted in the forms that people type, or refused."""

from datetime import UTC, datetime, timedelta

import click
import pytest

from blockstore.client.location import parse_seeds
from blockstore.errors import InvalidRequest
from blockstore.formatting import format_size
from blockstore.ids import GiB, KiB
from blockstore.placement.policy import Policy
from blockstore_cli.quantities import BYTES, DEVICE_SIZE, DURATION
from blockstore_cli.timestamps import parse_times


def test_sizes():
    sizes = {
        "4096": 4096, "512 B": 512, "20G": 20 * GiB, "20 GiB": 20 * GiB, "20gb": 20 * GiB, "20Gi": 20 * GiB,
        "20\N{NO-BREAK SPACE}GiB": 20 * GiB, "1.5T": 1536 * GiB, "0.5k": 512,
    }  # fmt: skip
    assert {text: BYTES(text) for text in sizes} == sizes


@pytest.mark.parametrize("n_bytes", [1, 1_536, 3_000_000, 1_500_000_000, 20 * GiB, 7 * 10**12])
def test_printed_sizes_are_accepted(n_bytes):
    assert DEVICE_SIZE(format_size(n_bytes)) == pytest.approx(n_bytes, rel=0.05)


def test_only_device_sizes_are_rounded():
    assert DEVICE_SIZE("4.1K") == 8 * KiB
    with pytest.raises(click.BadParameter):
        BYTES("4.1K")


@pytest.mark.parametrize("text", ["", "G", "1.5", "1,5G", "1,024", "-1G", "1e3", "20 GG", "1 000", "20i"])
def test_unclear_sizes_are_refused(text):
    with pytest.raises(click.BadParameter):
        DEVICE_SIZE(text)


def test_durations():
    durations = {
        "90s": 90, "30min": 1_800, "1h30m": 5_400, "1h 30m": 5_400, "1.5 Hours": 5_400, "2d": 172_800,
        "1w": 604_800,
    }  # fmt: skip
    assert {text: DURATION(text) for text in durations} == durations


@pytest.mark.parametrize("text", ["", "30", "1h30", "1M", "1 month", "1h1h", "-1h", "1,5h", "5ms"])
def test_unclear_durations_are_refused(text):
    with pytest.raises(click.BadParameter):
        DURATION(text)


@pytest.mark.parametrize("text", ["2h ago", "1h60m ago", "120 minutes ago", " 2 Hours  Ago"])
def test_relative_times(text):
    before = datetime.now(UTC)
    [moment] = parse_times(text)
    assert before <= moment + timedelta(hours=2) <= datetime.now(UTC)


def test_absolute_times():
    times = {
        "2026-12-20 18:30 UTC": datetime(2026, 12, 20, 18, 30, tzinfo=UTC),
        "2026/12/20 18:30utc": datetime(2026, 12, 20, 18, 30, tzinfo=UTC),
        "2026-12-20 UTC": datetime(2026, 12, 20, tzinfo=UTC),
        "2026/12/20": datetime(2026, 12, 20),
        "2026/1/5 8:05": datetime(2026, 1, 5, 8, 5),
    }
    assert {text: parse_times(text)[0] for text in times} == times


@pytest.mark.parametrize("text", ["12/11/2026", "2026/20/12", "2026-12-20 18:30 CST", "2M ago", "ago"])
def test_unclear_times_are_refused(text):
    assert parse_times(text) == ()


def test_each_address_may_repeat_the_scheme():
    assert parse_seeds("tcp://a:7440, tcp://b:7441/") == parse_seeds("tcp://a:7440,b:7441")
    with pytest.raises(InvalidRequest):
        parse_seeds("tcp://a:7440,http://b:7440")


def test_erasure_code_with_a_plus_sign():
    assert Policy.parse("EC(4 + 2)").text == "ec(4,2)"
