"""Permanent failures of S3 are reported without retrying for long, and no response is misread."""

import base64
import hashlib
import socketserver
import ssl
import threading

import pytest

from blockstore.errors import InvalidRequest, NotFound, PermissionDenied, Unavailable
from blockstore.objects.s3_import import import_objects
from blockstore.s3_client import connection
from blockstore.s3_client.connection import S3Connection, S3Retry
from blockstore.s3_client.listing import S3ListEntry, list_objects
from blockstore.s3_client.store import BucketStore
from blockstore.s3_client.versions import S3Retention, fetch_lock_configuration, list_versions, put_retention
from tests.support.backup.mock_s3 import KEYS, OBJECT_HEADERS, open_files, server, set_variables, start_server
from tests.support.backup.s3_proxy import ProxyResponse, error_response, listing
from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store
from tests.support.s3.certificate import write_certificate

__all__ = ["command", "directory", "select_store", "server", "set_variables", "start_server", "store"]

WEB_PAGE = ProxyResponse(200, b"<!doctype html><html><body>Console<br></body></html>")
XHTML_PAGE = ProxyResponse(200, b"<html><body>Console</body></html>")


@pytest.fixture(autouse=True)
def pauses(monkeypatch, server, set_variables):
    """The pauses between attempts. They advance the retry policy's clock instead of taking time."""
    pauses = []
    monkeypatch.setattr(
        connection, "S3Retry", lambda report: S3Retry(report, lambda: sum(pauses), pauses.append)
    )
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    set_variables(**KEYS, AWS_ENDPOINT_URL=server.url)
    return pauses


@pytest.fixture(
    params=["backup init s3://vault/ours", "backup run s3://vault/ours", "import s3://vault photos:"]
)
def fail(request, command, store, pauses):
    """Return a function that runs a command, checks its exit code and its pauses, and returns its message."""
    store.create_bucket("photos", exist_ok=True)

    def run(code, n_pauses=0):
        message = command(*request.param.split(), code=code).err
        assert len(pauses) == n_pauses
        assert sum(pauses) < 1
        return message

    return run


@pytest.fixture
def tls_server(start_server, set_variables, tmp_path):
    key, certificate = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(key)
    server = start_server(context)
    server.certificate = str(certificate)
    set_variables(**KEYS, AWS_ENDPOINT_URL=server.url)
    return server


def test_missing_credentials(fail, server, set_variables):
    set_variables(AWS_ENDPOINT_URL=server.url)
    assert "AWS_ACCESS_KEY_ID" in fail(77)
    assert not server.requests


def test_untrusted_certificate(fail, tls_server):
    message = fail(77)
    assert "self-signed" in message or "self signed" in message
    assert "AWS_CA_BUNDLE" in message


@pytest.mark.parametrize(
    ("response", "code", "cause"),
    [
        (error_response(400, "ExpiredToken"), 77, "expired"),
        (error_response(403, "RequestTimeTooSkewed"), 77, "clock"),
        (error_response(400, "AuthorizationHeaderMalformed", "expecting eu-west-1"), 64, "eu-west-1"),
        (ProxyResponse(301, b"", (("x-amz-bucket-region", "eu-west-1"),)), 64, "eu-west-1"),
    ],
    ids=["expired", "skewed", "region", "redirect"],
)
def test_refusal(fail, server, response, code, cause):
    server.rule = lambda request: response
    assert cause in fail(code)
    assert len({request.path for request in server.requests}) == len(server.requests)


@pytest.mark.parametrize(
    "response",
    [WEB_PAGE, XHTML_PAGE, ProxyResponse(200), ProxyResponse(200, b"{}"), ProxyResponse(404, b"not found")],
    ids=["html", "xhtml", "empty", "json", "404"],
)
def test_server_of_another_kind(fail, server, response):
    server.rule = lambda request: response
    assert "AWS_ENDPOINT_URL" in fail(64, n_pauses=2)
    assert len(server.requests) == 3


@pytest.mark.parametrize(("scheme", "cause"), [("http", "HTTP"), ("https", "TLS")])
def test_server_with_another_protocol(set_variables, pauses, scheme, cause):
    class Greeter(socketserver.StreamRequestHandler):
        def handle(self):
            self.request.recv(65536)
            self.wfile.write(b"220 ready for mail\r\n")

    with socketserver.TCPServer(("127.0.0.1", 0), Greeter) as other:
        threading.Thread(target=other.serve_forever, args=(0.01,)).start()
        try:
            set_variables(**KEYS, AWS_ENDPOINT_URL=f"{scheme}://127.0.0.1:{other.server_address[1]}")
            with pytest.raises(InvalidRequest, match=f"does not use {cause}"):
                list(open_files().list(""))
        finally:
            other.shutdown()
    assert len(pauses) == 2


def test_refusal_that_ends_with_a_reset_is_reported(set_variables, pauses):
    class Refuser(socketserver.StreamRequestHandler):
        def handle(self):
            self.request.recv(1)  # Closing with the rest unread resets the connection.
            self.wfile.write(
                b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
            )
            self.request.close()

    with socketserver.TCPServer(("127.0.0.1", 0), Refuser) as other:
        threading.Thread(target=other.serve_forever, args=(0.01,)).start()
        try:
            set_variables(**KEYS, AWS_ENDPOINT_URL=f"http://127.0.0.1:{other.server_address[1]}")
            with pytest.raises(InvalidRequest, match="to an HTTPS server"):
                list(open_files().list(""))
        finally:
            other.shutdown()
    assert not pauses


def test_missing_ca_bundle_is_named(tls_server, monkeypatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", "absent.pem")
    with pytest.raises(PermissionDenied, match=r"absent\.pem"):
        list(open_files().list(""))


def test_upload_without_tls_has_a_digest_that_every_server_checks(server):
    open_files().create("x", [b"1"])
    assert base64.b64decode(server.requests[-1].headers["Content-MD5"]) == hashlib.md5(b"1").digest()


@pytest.mark.parametrize("is_flipped", [False, True])
@pytest.mark.parametrize("kind", ["multipart", "opaque"])
def test_import_without_tls_verifies_every_kind_of_etag(server, store, kind, is_flipped):
    digests = b"".join(hashlib.md5(part).digest() for part in (b"12", b"34", b"5"))
    etag = f"{hashlib.md5(digests).hexdigest()}-3" if kind == "multipart" else "opaque"
    server.objects["/vault/x"], reads = b"12345", []

    def respond(request):
        if "partNumber=1" in request.path:
            return ProxyResponse(206, b"", (("Content-Length", "2"),))
        if "list-type" in request.path:
            return server.serve(request)
        reads.append(b"12045" if is_flipped and not reads else b"12345")
        return ProxyResponse(206, reads[-1], (("ETag", etag), ("Content-Range", "bytes 0-4/5")))

    server.rule = respond
    bucket = store.create_bucket(f"{kind}-{int(is_flipped)}")
    result = import_objects("s3://vault", bucket, "", lambda *_: None)
    assert (list(result.left_out), bucket.exists("x")) == (["x"] * is_flipped, not is_flipped)
    assert len(reads) == (1 if kind == "multipart" and not is_flipped else 2)


def respond_first(server, responses, is_affected=lambda request: True):
    """Give these responses before serving normally."""
    server.rule = lambda request: (
        responses.pop(0) if responses and is_affected(request) else server.serve(request)
    )
    return responses


@pytest.mark.parametrize("first", [[], [error_response(503, "SlowDown")]], ids=["success", "error"])
def test_malformed_responses_of_a_known_server_are_retried(server, first):
    files = open_files()
    if not first:
        list(files.list(""))
    remaining = respond_first(server, [*first, *[WEB_PAGE] * 10])
    assert (list(files.list("")), remaining) == ([], [])


def test_proxy_whose_server_is_starting_is_no_wrong_endpoint(server):
    remaining = respond_first(server, [ProxyResponse(502, b"<h1>Bad Gateway</h1>")] * 10)
    assert (list(open_files().list("")), remaining) == ([], [])


@pytest.mark.parametrize("source", ["AWS_CA_BUNDLE", "SSL_CERT_FILE", "profile", "AWS_PROXY_CA_CERTIFICATE"])
def test_private_certificate_authority(tls_server, set_variables, monkeypatch, tmp_path, source):
    settings = {}
    if source == "profile":
        set_variables(AWS_ENDPOINT_URL=tls_server.url, AWS_SKIP_SIGNATURE="1", AWS_PROFILE="default")
        (tmp_path / ".aws" / "config").write_text(f"[default]\nca_bundle = {tls_server.certificate}")
    elif source == "AWS_PROXY_CA_CERTIFICATE":
        with open(tls_server.certificate) as file:
            settings[source] = file.read()
    else:
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "saved-on-another-machine.pem"))
        monkeypatch.setenv(source, tls_server.certificate)
    assert open_files(**settings).create("x", [b"1"])
    assert tls_server.objects["/vault/ours/x"] == b"1", "the body has no chunks or trailer"


@pytest.mark.filterwarnings("ignore:Unverified HTTPS")
def test_only_a_setting_turns_off_verification(tls_server, monkeypatch):
    monkeypatch.setenv("AWS_ALLOW_INVALID_CERTIFICATES", "true")
    with pytest.raises(PermissionDenied):
        open_files().create("x", [b"1"])
    assert open_files(AWS_ALLOW_INVALID_CERTIFICATES="true").create("x", [b"1"])


def test_import_stops_when_its_token_expires(server, store):
    server.objects = {f"/vault/{number}": b"1" for number in range(200)}
    expired = error_response(400, "ExpiredToken")
    server.rule = lambda request: server.serve(request) if "list-type" in request.path else expired
    with pytest.raises(PermissionDenied, match="expired"):
        import_objects("s3://vault", store.create_bucket("expiring"), "", lambda *_: None)


# --- Amazon's API reference


@pytest.mark.parametrize(
    "response",
    [
        error_response(503, "SlowDown"),
        error_response(400, "RequestTimeout"),
        error_response(400, "KMS.ThrottlingException"),
        error_response(200, "SlowDown")._replace(headers=OBJECT_HEADERS),
        ProxyResponse(200, b"  \n" + error_response(200, "InternalError").body, OBJECT_HEADERS),
        WEB_PAGE,
    ],
    ids=["slow-down", "timeout", "kms", "200", "200-after-spaces", "page"],
)
def test_failed_write_is_never_taken_for_a_success(server, pauses, response):
    files = open_files()
    files.create("before", [b""])
    respond_first(server, [response] * 4)
    assert files.create("x", [b"1"])
    assert server.objects["/vault/ours/x"] == b"1"
    assert pauses[3] > 2 * pauses[0]
    respond_first(server, [response] * 2)
    files.delete("x")
    assert "/vault/ours/x" not in server.objects


def test_upload_without_an_etag_is_not_confirmed(server):
    files = open_files()
    files.create("before", [b""])
    respond_first(server, [ProxyResponse(200)])
    assert files.create("x", [b"1"])
    assert server.objects["/vault/ours/x"] == b"1"


@pytest.mark.parametrize("response", [error_response(200, "InternalError"), XHTML_PAGE])
def test_failed_request_does_not_mean_that_a_bucket_has_no_lock(server, response):
    enabled = (
        b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"
    )
    respond_first(server, [response, ProxyResponse(200, enabled)])
    assert fetch_lock_configuration(S3Connection("s3://vault")) is not None


def test_retention_has_the_checksum_that_every_server_knows(server):
    remaining = respond_first(server, [error_response(200, "InternalError"), ProxyResponse(200)])
    put_retention(
        S3Connection("s3://vault"), S3ListEntry("x", 1, 0, "", "v1"), S3Retention("GOVERNANCE", 86400.5)
    )
    request = server.requests[-1]
    assert b"1970-01-02T00:00:00Z" in request.body
    assert base64.b64decode(request.headers["Content-MD5"]) == hashlib.md5(request.body).digest()
    assert (remaining, [name for name in request.headers if "checksum" in name.lower()]) == ([], [])


def test_empty_pages_do_not_end_a_listing(server):
    respond_first(server, [listing([], "1"), listing(["a"], "2+/="), listing([], "3"), listing(["b"])])
    assert [entry.key for entry in list_objects(S3Connection("s3://vault"), "")] == ["a", "b"]
    assert "continuation-token=2+/=" in server.requests[2].path


def test_listing_that_repeats_its_token_fails(server):
    server.rule = lambda request: listing(["a"], "same")
    with pytest.raises(Unavailable):
        list(list_objects(S3Connection("s3://vault"), ""))


@pytest.mark.parametrize(
    ("encoding", "key"), [(b"<EncodingType>url</EncodingType>", "a b+c d%"), (b"", "a+b%2Bc%20d%25")]
)
def test_keys_are_decoded_only_if_the_server_encoded_them(server, encoding, key):
    page = listing(["a+b%2Bc%20d%25"]).body.replace(b"<IsTruncated>", encoding + b"<IsTruncated>")
    respond_first(server, [ProxyResponse(200, page)])
    assert [entry.key for entry in list_objects(S3Connection("s3://vault"), "")] == [key]


@pytest.mark.parametrize("marker", ["a%2Bb", "a+b"], ids=["encoded", "verbatim"])
def test_versions_continue_after_the_exact_key(server, marker):
    entry = "<Key>a%2Bb</Key><VersionId>{}</VersionId><LastModified>2026-12-22T16:00:00.000Z</LastModified>"
    first = (
        f"<EncodingType>url</EncodingType><IsTruncated>true</IsTruncated><NextKeyMarker>{marker}</NextKeyMarker>"
        f"<NextVersionIdMarker>1</NextVersionIdMarker><Version>{entry.format(3)}</Version>"
        f"<DeleteMarker>{entry.format(2)}</DeleteMarker><Version>{entry.format(1)}</Version>"
    )
    pages = [f"<ListVersionsResult>{text}</ListVersionsResult>" for text in (first, "")]
    respond_first(server, [ProxyResponse(200, page.encode()) for page in pages])
    versions = list(list_versions(S3Connection("s3://vault"), ""))
    assert [(each.entry.version, each.is_marker) for each in versions] == [
        ("3", False),
        ("2", True),
        ("1", False),
    ]
    assert "key-marker=a+b&" in server.requests[1].path


def test_range_beyond_the_end_is_short(server):
    server.objects["/vault/ours/x"] = b"123"
    files = open_files()
    assert [files.read("x", *extent) for extent in [(1, 9), (3, 1), (9, None), (-9, None), (1, 0)]] == [
        b"23", b"", b"", b"123", b"",
    ]  # fmt: skip


def test_other_bytes_than_the_requested_range_are_never_returned(server):
    server.objects["/vault/ours/x"] = b"123"
    files = open_files()
    shifted = ProxyResponse(206, b"1", (*OBJECT_HEADERS, ("Content-Range", "bytes 0-0/3")))
    short = ProxyResponse(206, b"2", (*OBJECT_HEADERS, ("Content-Range", "bytes 1-1/3")))
    respond_first(server, [shifted, short])
    assert files.read("x", 1, 2) == b"23"
    respond_first(server, [ProxyResponse(200, b"123", OBJECT_HEADERS)])
    with pytest.raises(InvalidRequest, match="Range"):
        files.read("x", 1, 2)


def test_404_of_a_proxy_is_checked_against_a_listing(server):
    server.objects["/vault/ours/x"] = b"1"
    files, page = open_files(), ProxyResponse(404, b"404 page not found")
    assert files.read("x") == b"1"
    respond_first(server, [page] * 5)
    assert files.read("x") == b"1"
    respond_first(server, [page])
    with pytest.raises(NotFound):
        files.read("y")


@pytest.mark.parametrize(
    "headers", [[("x-amz-meta-two words", "1")], [(f"x-amz-meta-{n}", "") for n in range(120)]]
)
def test_object_whose_headers_cannot_be_read_is_reported(server, store, headers):
    server.objects = {"/vault/odd": b"1", "/vault/plain": b"2"}
    odd = ProxyResponse(206, b"1", (*OBJECT_HEADERS, ("Content-Range", "bytes 0-0/1"), *headers))
    server.rule = lambda request: odd if request.path.endswith("/odd") else server.serve(request)
    result = import_objects("s3://vault", store.create_bucket(f"headers-{len(headers)}"), "", lambda *_: None)
    assert (result.copied, list(result.left_out)) == (1, ["odd"])


def grant_one_prefix(server):
    """Respond as Amazon does to a key that may use only `ours/`, and so may not learn what is missing."""

    def respond(request):
        is_granted = request.path.startswith("/vault/ours/") or "&prefix=ours/" in request.path.replace(
            "?", "&"
        )
        response = server.serve(request) if is_granted else None
        return error_response(403, "AccessDenied") if response is None or response.status == 404 else response

    server.rule = respond


@pytest.mark.parametrize("conditions", ["etag", "disabled"])
def test_bucket_that_grants_one_prefix(server, store, command, monkeypatch, tmp_path, conditions):
    grant_one_prefix(server)
    monkeypatch.setenv("AWS_CONDITIONAL_PUT", conditions)
    store.create_bucket("granted", exist_ok=True).put("x", b"1")
    command("backup", "init", "s3://vault/ours")
    command("backup", "run", "s3://vault/ours")
    command("backup", "prune", "s3://vault/ours", "--keep", "last=1", "--now", "--yes")
    command("backup", "restore", "s3://vault/ours", "granted:", tmp_path / "restored")
    assert (tmp_path / "restored" / "x").read_bytes() == b"1"
    for start in (0, -1):
        with pytest.raises(NotFound):
            open_files().read("absent", start)
    with pytest.raises(PermissionDenied):
        BucketStore(S3Connection("s3://vault/theirs")).read("absent")


def test_forbidden_file_is_not_taken_for_a_missing_one(server):
    server.objects["/vault/ours/x"] = b"1"
    denied = error_response(403, "AccessDenied")
    server.rule = lambda request: server.serve(request) if "list-type" in request.path else denied
    with pytest.raises(PermissionDenied):
        open_files().read("x")


@pytest.mark.parametrize("time", ["never", "", "9" * 30])
def test_invalid_last_modified_fails_only_what_needs_the_time(server, time):
    def respond(request):
        response = server.serve(request)
        headers = [(name, time if name == "Last-Modified" else value) for name, value in response.headers]
        return response._replace(headers=tuple(headers))

    server.objects["/vault/ours/x"], server.rule = b"123", respond
    files = open_files()
    assert (files.read("x"), files.read("x", -2)) == (b"123", b"23")
    with pytest.raises(InvalidRequest, match="Last-Modified"):
        files.clock()


def test_invalid_number_in_a_header_is_a_malformed_response(server):
    server.objects["/vault/ours/x"] = b"1"
    respond_first(server, [ProxyResponse(200, b"2", (*OBJECT_HEADERS, ("x-amz-tagging-count", "many")))])
    assert open_files().read("x") == b"1"
