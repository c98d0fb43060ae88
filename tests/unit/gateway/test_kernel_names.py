from __future__ import annotations

import subprocess
import threading

from blockstore.gateway.fuse.cache import kernel_names
from blockstore.gateway.fuse.cache.kernel_names import KernelNames
from blockstore.gateway.fuse.name_expiry import has_continued
from blockstore.models.tree import entry_key
from tests.support.waiting import wait_until

A, B = entry_key(1, b"a"), entry_key(1, b"b")


def with_name(thread=None, version=5) -> KernelNames:
    """Return a table at sequence 10 in which `A` is inode 7 until time 1. Sequence 12 is the mount's own."""
    names = KernelNames(lambda sequence: sequence == 12)
    names.on_report(None, 10, 0)
    assert names.grant(A, 7, version, thread, 0.25, 1) == 0.75
    return names


def test_change_is_confirmed_once_the_name_has_certainly_timed_out() -> None:
    names = with_name()
    names.on_report([(B, 11)], 11, 0.5)
    names.on_report([(A, 15)], 20, 0.5)
    assert names.grant(A, 7, 15, None, 0.5, 1.5) == 0
    assert (names.find_confirmed(1.9), names.find_confirmed(2)) == (11, 20)
    assert A in names.take_expirable(9, only_changed=True), "the reply may have been sent late"


def test_thread_in_another_pid_namespace_is_given_the_full_delay() -> None:
    names = with_name(thread=0)
    names.on_continued(0)
    names.on_report([(A, 11)], 11, 0.5)
    assert not names.take_expirable(1.2, only_changed=False)
    assert names.take_expirable(1.25, only_changed=False)


def test_old_kernel_is_not_notified_of_names_that_may_be_right() -> None:
    names = with_name()
    names.on_report(None, 20, 0.5)
    assert not names.take_expirable(0.5, only_changed=True)
    assert names.find_confirmed(0.5) == 10
    assert not names.take_expirable(2, only_changed=True)
    assert not names.has_outdated


def test_only_the_storing_of_a_pending_name_is_harmless() -> None:
    for version, confirmed in ((0, 12), (5, 10)):
        names = with_name(version=version)
        names.on_report([(A, 12)], 12, 0.5)
        assert names.find_confirmed(0.5) == confirmed


def test_reports_that_overtake_an_own_commit_are_judged_after_it() -> None:
    for last, confirmed in ((12, 13), (13, 10)):
        names = with_name()
        with names.changing(A, B) as own:
            names.on_report([(A, 12), (B, last)], 13, 0.5)
            assert (names.find_confirmed(0.5), names.find_confirmed(2)) == (10, 13)
            names.on_committed(own, 12, {A: 7, B: 0}, {A: B})
            assert names.find_confirmed(0.5) == confirmed
            assert names.grant(B, 7, 12, None, 0.5, 1.5) == 0


def test_report_of_a_known_version_is_confirmed_during_an_own_change() -> None:
    names = with_name(version=12)
    with names.changing(A, B):
        names.on_report([(A, 12)], 12, 0.5)
        assert names.find_confirmed(0.5) == 12


def test_outdated_name_stays_outdated_when_the_kernel_moves_it() -> None:
    names = with_name()
    names.on_report([(A, 11)], 11, 0.5)
    blocked = names.take_expirable(0.5, only_changed=True)
    with names.changing(A, B) as own:
        names.on_committed(own, 12, {A: 8, B: 0}, {A: B})
    names.on_expired(blocked, 0.5, 0.6)
    assert names.find_confirmed(0.6) == 10
    assert B in names.take_expirable(0.6, only_changed=True)


def test_full_table_grants_nothing_until_old_names_are_pruned(monkeypatch) -> None:
    monkeypatch.setattr(kernel_names, "NAMES_MAX", 1)
    names = with_name(thread=3)
    assert names.grant(B, 8, 5, None, 0.5, 1) == 0
    for now in range(100):
        names.on_report((), 10, now)
    assert not names.replies
    assert names.grant(B, 8, 5, None, 100, 101) == 1


def test_only_sleeping_and_ended_threads_have_continued() -> None:
    assert not has_continued(threading.get_native_id())
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        wait_until(lambda: has_continued(process.pid))
    assert has_continued(process.pid)
