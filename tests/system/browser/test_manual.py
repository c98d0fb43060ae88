"""The site that `make docs` builds, in a real browser."""

import functools
import http.server
import inspect
import threading

import pytest

import blockstore
from tests.support.paths import ROOT
from tests.support.web.chromium import find_missing_dependency, launched

pytestmark = pytest.mark.skipif(bool(find_missing_dependency()), reason=find_missing_dependency())


@pytest.fixture(scope="module")
def site():
    folder = ROOT / "build" / "site"
    assert folder.is_dir(), "run `make docs` first"
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.fixture(scope="module")
def page():
    with launched() as browser:
        yield browser.new_page()


@pytest.mark.parametrize(
    ("term", "expected"),
    [("failover", "operating/cluster"), ("presigned", "guides/s3"), ("deduplication", "operating/backup")],
)
def test_search_finds_standard_terms(site, page, term, expected):
    page.goto(f"{site}index.html?q={term}")
    page.wait_for_selector(f".md-search-result a[href*='{expected}']", state="attached")


@pytest.mark.parametrize("name", ["Store", "Bucket", "BlockDevice", "FileTree"])
def test_reference_shows_every_blocking_method(site, page, name):
    page.goto(f"{site}reference/python.html")
    anchors = set(page.eval_on_selector_all(".doc-function > [id]", "nodes => nodes.map(node => node.id)"))
    cls = getattr(blockstore, name)
    methods = [key for key, _ in inspect.getmembers(cls, inspect.isfunction) if not key.startswith("_")]
    assert {f"blockstore.{name}.{method}" for method in methods} <= anchors
    assert "Args:" not in page.inner_text("article"), "a docstring was not parsed"
    assert page.locator(".doc-label-async").count() == 0
