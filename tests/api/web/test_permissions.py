"""Authentication and authorization in the web UI."""

from __future__ import annotations

from dataclasses import replace

import pytest

from blockstore.errors import Unavailable
from tests.support.web.harness import BROWSER_ACCEPT, FORM, WebUiClient, form


def test_nothing_is_shown_without_the_right_secret(served, editor, name):
    served.bucket(name, {"file": b"content"})
    strangers = [replace(editor, secret="wrong"), replace(editor, secret="ü"), replace(editor, name="nobody")]
    logins = [
        None,
        "Basic",
        "Basic !",
        "Basic /w==",
        "Basic \xfc",
        *(stranger.authorization for stranger in strangers),
    ]
    for login in logins:
        for address in ("/", f"/b/{name}/file?download"):
            page = editor.get(address, {"Authorization": login})
            assert page.status == 401
            assert page.headers["WWW-Authenticate"].startswith("Basic ")
            assert "credential create" in page.text
    assert editor.upload(f"/b/{name}/", {"new": b""}, {"Authorization": None}).status == 401
    assert editor.get("/style.css", {"Authorization": None}).status == 200


def test_bucket_scoped_key_sees_nothing_else(served, name):
    secret = served.bucket("secret", {"file": b"content"})
    served.do(secret.snapshot, "then")
    served.do(secret.clone, "then", name)
    served.do(served.store.create_file_tree, "secret-tree")
    guest = served.login("guest", "admin", [name, "not-made-yet"])
    first = guest.get("/")
    assert first.links("bucket") == [f"/b/{name}/"]
    for page in (first, guest.get(f"/b/{name}/"), guest.get(f"/b/{name}/file")):
        assert page.status == 200
        assert not [word for word in ("secret", "node", "data is", "backup") if word in page.text.lower()]
    refused = guest.get("/b/no-such-bucket/")
    assert refused.status == 403
    for address in (
        "secret/",
        "secret/file?download",
        "secret@then/",
        "secret/?states",
        "%73ecret/",
        "secret-tree",
    ):
        assert guest.get(f"/b/{address}").body == refused.body
    assert guest.get(f"/b/{name}/../secret/file?download").status == 404
    assert guest.upload("/b/secret/", {"new": b""}).status == 403
    assert guest.upload(f"/b/{name}/", {"new": b""}).status == 200
    assert served.contents(secret) == {"file": b"content"}


def test_errors_name_nodes_only_for_unscoped_keys(served, editor, name, monkeypatch):
    async def fail(*_):
        raise Unavailable("Node 3 does not answer.")

    served.bucket(name)
    monkeypatch.setattr("blockstore.gateway.objects.buckets.fetch_snapshots", fail)
    unscoped, scoped = (
        client.get(f"/b/{name}/") for client in (editor, served.login("visitor", "read", [name]))
    )
    assert unscoped.status == scoped.status == 503
    assert "Node 3" in unscoped.text
    assert "Node 3" not in scoped.text
    assert "Try again" in scoped.text


def test_read_role_has_no_form_and_cannot_upload(served, editor, name):
    bucket, reader = served.bucket(name), served.login("reader", "read")
    assert editor.get(f"/b/{name}/").all("input", type="file")
    assert not reader.get(f"/b/{name}/").all("input", type="file")
    assert reader.upload(f"/b/{name}/", {"new": b""}).status == 403
    assert served.contents(bucket) == {}


@pytest.mark.parametrize(
    ("site", "origin", "status"),
    [
        ("cross-site", "http://other.invalid", 403),
        ("same-site", "http://127.0.0.1:1", 403),
        ("none", "own", 403),
        (None, "http://127.0.0.1:1", 403),
        (None, "null", 403),
        (None, None, 403),
        (None, "own", 200),  # plain HTTP to another machine
        ("same-origin", "https://proxy.invalid", 200),
    ],
)
def test_cross_origin_uploads_are_rejected(served, editor, name, site, origin, status):
    bucket = served.bucket(name)
    headers = {"Sec-Fetch-Site": site, "Origin": served.origin if origin == "own" else origin}
    assert editor.upload(f"/b/{name}/", {"new": b""}, headers).status == status
    assert bool(served.contents(bucket)) == (status == 200)


def test_security_headers_prevent_script_execution(served, editor, name):
    bucket = served.bucket(name, {"a.svg": b"<svg/>"})
    served.do(bucket.put, "a.png", b"<p>", metadata={":content-type": "text/html"})
    assert editor.get(f"/b/{name}/a.png?open").headers.get_content_type() == "text/plain"
    for address in ("a.svg?open", "a.png?open", "a.svg?download"):
        headers = editor.get(f"/b/{name}/{address}").headers
        assert headers["Content-Security-Policy"].startswith("sandbox; default-src 'none'")
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert headers["Cache-Control"] == "no-store"
    assert "frame-ancestors 'none'" in editor.get(f"/b/{name}/").headers["Content-Security-Policy"]


def test_logout_refuses_every_login_but_the_placeholder(served, editor):
    location = editor.get("/logout").headers["Location"]
    assert location == f"//-:-@127.0.0.1:{served.port}/logout?forget"
    assert editor.get("/logout?forget").status == 401
    nobody = WebUiClient(served, "-", "-")
    assert nobody.get("/logout?forget").headers["Location"] == f"//127.0.0.1:{served.port}/logout?done"
    assert nobody.get("/").status == 401
    assert editor.get("/logout", {"Host": "a/b@c"}).status == 401


def test_results_and_undo_belong_to_their_key_and_path(served, editor, name):
    bucket = served.bucket(name, {"a": b"1", "b": b"2"})
    token = editor.get(f"/b/{name}/a?delete").all("input", name="confirmed")[0]["value"]
    headers = {"Content-Type": FORM, "Origin": served.origin, "Accept": BROWSER_ACCEPT}
    result = editor.ask("POST", f"/b/{name}/a?delete", headers, form({}, confirmed=token)).headers["Location"]
    other, page = served.login(name, "admin"), editor.get(result)
    assert other.get(result).status == other.undo(page).status == 403
    assert [editor.get(url).status for url in (result[:-5], "/result", "/result?page=%FF")] == [403] * 3
    url = page.all("form", id="undo")[0]["action"]
    assert editor.submit(url.replace("/a?", "/b?")).status == 403
    assert editor.get(url).status == 404
    assert served.contents(bucket) == {"b": b"2"}
    served.do(served.store.delete_bucket, name)
    served.bucket(name)
    assert editor.undo(page).status == 403
