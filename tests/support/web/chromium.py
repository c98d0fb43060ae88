"""The system's Chromium, headless and with background networking disabled."""

from __future__ import annotations

import http.server
import importlib.util
import shutil
import threading
from contextlib import contextmanager

QUIET = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-domain-reliability",
    "--disable-sync",
    "--no-pings",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def find_missing_dependency() -> str:
    if importlib.util.find_spec("playwright") is None:
        return "The package playwright is not installed; `make programs` installs it."
    if shutil.which("chromium") is None:
        return "There is no chromium on PATH; on Debian, `apt-get install chromium` installs it."
    return ""


@contextmanager
def launched(*, keeps_pages: bool = False):
    """Start the browser. With `keeps_pages`, it has the back/forward cache, as a user's does."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=QUIET, timeout=0,
            ignore_default_args=["--disable-back-forward-cache"] * keeps_pages,
        )  # fmt: skip
        try:
            yield browser
        finally:
            browser.close()


def window(browser, client, **options):
    """Return a browser context that logs in with the credentials of `client`."""
    login = {"username": client.name, "password": client.secret, "origin": client.server.origin}
    context = browser.new_context(http_credentials=login, base_url=client.server.origin, **options)
    context.set_default_timeout(300_000)  # the machine may be busy with something else
    return context


@contextmanager
def other_site(html: str):
    """Serve one page on another port of this host, as the S3 gateway could."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(html.encode())

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
