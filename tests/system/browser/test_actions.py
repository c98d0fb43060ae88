"""Deleting, restoring, sharing and browsing file trees in a real browser, without JavaScript."""

from __future__ import annotations

import pytest

from blockstore.gateway.web.urls import WebPath
from tests.support.web.chromium import find_missing_dependency, launched, window

pytestmark = pytest.mark.skipif(bool(find_missing_dependency()), reason=find_missing_dependency())

NAMES = ["..", "up/../down", "a//b", 'two\r\nlines/"Cafe\u0301" +%41']


@pytest.fixture(scope="module")
def browser():
    with launched() as running:
        yield running


@pytest.fixture
def page(browser, editor):
    with window(browser, editor, java_script_enabled=False) as context:
        yield context.new_page()


def select(page, *labels: str) -> None:
    """Follow the links or press the buttons with these labels, in order."""
    for label in labels:
        with page.expect_navigation():
            page.locator("main a, main button").get_by_text(label, exact=True).first.click()


def test_file_is_deleted_and_found_again_in_a_snapshot(served, page, name):
    page.goto("/")
    select(page, "Create a bucket…")
    page.fill("[name=name]", name)
    select(page, "Create bucket")
    bucket = served.do(served.store.bucket, name)
    served.do(bucket.put, "notes.txt", b"kept")
    select(page, "Take a snapshot…")
    page.fill("[name=name]", "monday")
    select(page, "Take snapshot", "Current", "notes.txt", "Delete…", "Cancel", "Delete…")
    assert served.contents(bucket) == {"notes.txt": b"kept"}
    select(page, "Delete", "Open the folder")
    assert served.contents(bucket) == {}
    select(page, "monday", "notes.txt", "Restore…", "Restore", "Open the file")
    assert page.inner_text("pre") == "kept"


def test_unusual_names_are_shared_deleted_and_restored(served, page, name):
    objects = {odd: odd.encode() for odd in NAMES}
    bucket = served.bucket(name)
    for odd, data in objects.items():
        served.do(bucket.put, odd, data, metadata={":content-type": "text/plain; charset=utf-8"})
    served.do(bucket.snapshot, "then")
    for odd, data in objects.items():
        address = WebPath(name, name=odd, is_file=True).address()
        page.goto(address)
        select(page, "Share…", "Create URL")
        assert page.goto(page.inner_text(".url")).body() == data
        page.goto(address)
        select(page, "Delete…", "Delete")
        assert objects.keys() - served.contents(bucket).keys() == {odd}
        select(page, "Undo")
    assert served.contents(bucket) == objects


def test_file_tree_is_browsed_and_downloaded(served, browser, name):
    tree = served.do(served.store.create_file_tree, name)
    served.do(tree.mkdir, "/anna")
    served.do(tree.write, "/anna/todo.txt", b"old")
    served.do(tree.snapshot, "monday")
    served.do(tree.write, "/anna/todo.txt", b"new")
    with window(browser, served.login(name, "read", trees=[name]), java_script_enabled=False) as context:
        page = context.new_page()
        page.goto("/")
        select(page, name, "anna", "monday", "todo.txt")
        assert page.inner_text("pre") == "old"
        select(page, "View the current version")
        with page.expect_download() as download:
            page.get_by_role("link", name="Download").click()
        assert download.value.path().read_bytes() == b"new"
