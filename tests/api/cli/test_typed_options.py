"""Options in the spellings that people type reach the store in canonical form."""

import logging

import pytest

import blockstore
from blockstore.ids import GiB
from blockstore.runtime.machine import service
from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store

__all__ = ["command", "directory", "select_store"]


def test_schedules_are_stored_in_canonical_form(command, directory):
    command("bucket", "create", "a")
    command("schedule", "set", "a", "Daily=14", "--time-zone", "utc")
    with blockstore.open(directory) as store:
        store.create_bucket("b")
        store.set_schedule("b", "WEEKLY=2", zone="america/new york")
        stored = [(schedule.keep, schedule.zone) for schedule in store.schedules()]
        assert stored == [("daily=14", "UTC"), ("weekly=2", "America/New_York")]


def test_blank_rules_do_not_remove_a_schedule(command, directory):
    command("bucket", "create", "c")
    with blockstore.open(directory) as store:
        store.set_schedule("c", "daily=14", zone="UTC")
        before = store.schedules()
        with pytest.raises(blockstore.errors.InvalidRequest):
            store.set_schedule("c", " ", zone="UTC")
        assert store.schedules() == before


def test_device_size_with_a_fraction_and_a_space(command, directory):
    command("block", "create", "disk", "1.5 GiB")
    with blockstore.open(directory) as store:
        assert store.block_device("disk").size == 1.5 * GiB


def test_log_level_in_lower_case(monkeypatch):
    settings = {}
    monkeypatch.setenv("BLOCKSTORE_LOG", "debug")
    monkeypatch.setattr(logging, "basicConfig", settings.update)
    service.configure_logging()
    assert settings["level"] == "DEBUG"
