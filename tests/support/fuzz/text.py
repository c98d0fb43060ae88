"""Fuzz targets for user input and small text files."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast
from unittest.mock import patch

from blockstore.admin.node_plan import parse_digest
from blockstore.client import location
from blockstore.client.history import choose_snapshot
from blockstore.codec.checksum import crc32c
from blockstore.codec.files import copy_record
from blockstore.codec.scope import parse_scope
from blockstore.config import HTTP_HEADER_BYTES_MAX
from blockstore.daemon import local_cluster
from blockstore.daemon.setup.master_key import parse_master_key
from blockstore.daemon.setup.node_directory import NodeDirectory, parse_listen
from blockstore.daemon.setup.readdressing import parse_node_address, read_moved
from blockstore.errors import BlockStoreError
from blockstore.expiry import rules as expiry_rules
from blockstore.expiry import undo_log
from blockstore.formatting import parse_size
from blockstore.gateway.s3.objects.conditions import _parse_date
from blockstore.gateway.web.security import parse_basic_auth
from blockstore.models import bucket, tree
from blockstore.models.tree_acls import effective_xattrs
from blockstore.models.tree_blocks import decode_bits, encode_bits
from blockstore.placement.policy import Policy
from blockstore.placement.target import parse_target
from blockstore.runtime.data_key import format_slots, parse_slots
from blockstore.runtime.http.parsing import HttpParser
from blockstore.s3_client.responses import S3Failure, parse_document, parse_error_response
from blockstore.schedules.slots import parse_schedule, parse_time
from blockstore.sync.file_comparison import MTIME, parse_mtime
from blockstore.sync.filter_rules import parse_rule
from blockstore.sync.name_list import decode_lines, parse_name_list
from blockstore.version import parse_release
from blockstore_cli.address import is_object_address, parse_object_address, parse_writable_address
from blockstore_cli.quantities import parse_duration
from blockstore_cli.timestamps import parse_snapshot_or_time
from blockstore_cli.trees.paths import parse_tree_path
from blockstore_cli.volumes.kinds import parse_source
from tests.support.acls import ACCESS, PROJECT
from tests.support.fuzz.decoder import FuzzTarget
from tests.support.fuzz.mutator import TEXT

if TYPE_CHECKING:
    import blockstore


class _FakeFile:
    """A stand-in for a path with fixed content."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    def __truediv__(self, _: str) -> _FakeFile:
        return self

    def resolve(self) -> _FakeFile:
        return self

    def __str__(self) -> str:
        return "here"

    def exists(self) -> bool:
        return True

    def read_text(self) -> str:
        return self._content.decode()

    def read_bytes(self) -> bytes:
        return self._content


def _node_file() -> FuzzTarget:
    facts = {
        "version": 1,
        "cluster": "c1",
        "name": "n1",
        "node": 3,
        "security": "tls",
        "host": "10.0.0.1",
        "port": 7440,
        "bus_port": 7441,
        "zone": ["a", "r1"],
        "disks": [{"disk": 4, "directory": "disk-1"}],
    }
    elsewhere = facts | {"listens": {"host": "0.0.0.0", "port": 7440, "bus_port": 7441}}
    directory = NodeDirectory("here")

    def decode(data: bytes) -> object:
        directory.path = _FakeFile(data)  # type: ignore[assignment]  # what `read` asks of a path
        return directory.read()

    corpus = [json.dumps(facts, indent=2).encode(), json.dumps(elsewhere).encode()]
    return FuzzTarget(decode, corpus, tokens=TEXT)


def _moved_file() -> FuzzTarget:
    node = {"incarnation": 3, "host": "10.1.0.1", "port": 7440, "bus_port": 7441}
    directory = NodeDirectory("here")

    def decode(data: bytes) -> object:
        directory.path = _FakeFile(data)  # type: ignore[assignment]  # what `read_moved` asks of a path
        return read_moved(directory)

    content = json.dumps({"version": 1, "nodes": {"1": node, "2": node}})
    return FuzzTarget(decode, [content.encode()], tokens=TEXT)


def _cluster_file() -> FuzzTarget:
    facts = {
        "security": "tls",
        "nodes": [{"id": n, "dir": f"node-{n}", "address": f"127.0.0.1:744{n}"} for n in (1, 2)],
    }

    def decode(data: bytes) -> object:
        return local_cluster.LocalCluster.open(_FakeFile(data))  # type: ignore[arg-type]  # what it asks of a path

    return FuzzTarget(decode, [json.dumps(facts, indent=2).encode(), json.dumps(facts).encode()], tokens=TEXT)


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _bucket_meta() -> FuzzTarget:
    corpus = [
        bucket.encode_meta(metadata, 1_700_000_000.5)
        for metadata in ({}, {"a": "b"}, {"content-type": "image/jpeg", "größe": "1" * 300})
    ]
    return FuzzTarget(lambda data: bucket.info_of(b"name", 5, data, 9, 7), corpus)


def _copy_record() -> FuzzTarget:
    def reseal(data: bytearray) -> None:
        data[:4] = crc32c(bytes(data[4:])).to_bytes(4, "little")

    entries = {b"name": copy_record.EqualVersions(bytes(16), (b"a" * 16, b"b" * 16))}
    corpus = [copy_record.encode_record(copy_record.CopyRecord(b"/srv/app", entries))]
    return FuzzTarget(copy_record.decode_record, corpus, reseal)


def _expiry_rules() -> FuzzTarget:
    rules = [
        expiry_rules.StoredRule(expiry_rules.Expiry("tmp/", 30, abort_uploads_days=7, id="a"), "form"),
        expiry_rules.StoredRule(expiry_rules.Expiry(days=1, larger_than=5, tags={"k": "v"}, enabled=False)),
    ]
    return FuzzTarget(expiry_rules.decode_rules, [expiry_rules.encode_rules(rules)])


def _expiry_undo() -> FuzzTarget:
    record = undo_log.UndoRecord(1_700_000_000.5, ((b"id" * 4, b"ef" * 4),), (b"a", b"tmp/b"))
    return FuzzTarget(undo_log.decode_undo_record, [undo_log.encode_undo_record(record)])


def _names() -> FuzzTarget:
    """Return the target for etags and for object, bucket and snapshot names."""

    def decode(data: bytes) -> object:
        text = _text(data)
        for take in (
            bucket.check_bucket_name,
            bucket.check_snapshot_name,
            bucket.sequence_of_etag,
            bucket.prefix_key,
        ):
            _call_allowing_errors(take, text)
        _call_allowing_errors(bucket.name_of, data)
        return bucket.key_of(text)

    return FuzzTarget(
        decode, [b"photos/2026/a.jpg", "größe".encode(), b"1f-0badcafe", b"x" * 128], tokens=TEXT
    )


def _tree() -> FuzzTarget:
    inode = tree.Inode(5, 0o100644, size=7, xattrs={"user.a": b"1", ACCESS: PROJECT})
    return FuzzTarget(
        lambda data: effective_xattrs(tree.decode_inode(data, "here")), [tree.encode_inode(inode)]
    )


def _tree_bits() -> FuzzTarget:
    return FuzzTarget(lambda data: decode_bits(data, "here"), [encode_bits(5), b""])


def _schedule() -> FuzzTarget:
    def decode(data: bytes) -> object:
        keep, _, zone = _text(data).partition(" in ")
        _call_allowing_errors(parse_time, zone)
        schedule = parse_schedule(keep, zone)
        return schedule.slot(1.7e9), schedule.next_slot(1.7e9)

    return FuzzTarget(
        decode, [b"hourly=24 daily=14 in Europe/Berlin", b"weekly=3, last=2 in UTC"], tokens=TEXT
    )


def _call_allowing_errors(take: Callable[[Any], object], argument: Any) -> None:
    try:
        take(argument)
    except BlockStoreError as error:
        str(error)


def _location() -> FuzzTarget:
    environment: Mapping[str, str] = {"HOME": "/home/nobody"}

    def decode(data: bytes) -> object:
        text = _text(data)
        _call_allowing_errors(parse_listen, text)
        _call_allowing_errors(parse_node_address, text)
        return location.resolve(text, "credential.pem", environment)

    corpus = [
        b"tcp://10.0.0.1:7440",
        b"tcp://a,b:7440,[::1]:1",
        b"/var/lib/store",
        b"~/store",
        b"127.0.0.1:7440",
        b"[::1]:80",
    ]
    return FuzzTarget(decode, corpus, tokens=TEXT)


def _config() -> FuzzTarget:
    def decode(data: bytes) -> object:
        def path(_: Mapping[str, str]) -> _FakeFile:
            return _FakeFile(data)

        with patch.object(location, "config_path", path):
            return location.read_config({})

    return FuzzTarget(
        decode, [b'store = "tcp://a:1"\ncredentials = "~/c.pem"\n', b'store = "/x"\n'], tokens=TEXT
    )


def _object_address() -> FuzzTarget:
    def decode(data: bytes) -> object:
        text = _text(data)
        _call_allowing_errors(parse_writable_address, text)
        _call_allowing_errors(lambda _: parse_source("BUCKET", text), "")
        is_object_address(text)
        return parse_object_address(text, name_needed=text.endswith("g"))

    corpus = [b"photos:2026/a.jpg", b"photos@before:2026/a.jpg", b"photos", b"photos@before"]
    return FuzzTarget(decode, corpus, tokens=TEXT)


class _NoSnapshots:
    name = "photos"

    def snapshots(self) -> list[object]:
        return []


def _moment() -> FuzzTarget:
    bucket = cast("blockstore.Bucket", _NoSnapshots())

    def decode(data: bytes) -> object:
        moment = parse_snapshot_or_time(bucket, _text(data))
        _call_allowing_errors(lambda _: choose_snapshot("photos", [], moment), "")
        return moment

    corpus = [b"2026-11-23 18:30", b"2026-11-23T18:30:00.5+01:00", b"0001-01-01", b"9999-12-31T23:59-12:00"]
    return FuzzTarget(decode, corpus, tokens=TEXT)


def _policy() -> FuzzTarget:
    """Return the target for storage policies and durability targets in nines."""

    def decode(data: bytes) -> object:
        text = _text(data)
        return parse_target(text) if "nine" in text else Policy.parse(text)

    corpus = [b"replicated(3)", b"ec(4,2)", b"ec(4,2,domain=zone)", b" EC( 2 , 1 )", b"9 nines"]
    return FuzzTarget(decode, corpus, tokens=TEXT)


def _plan() -> FuzzTarget:
    corpus = [b"drain-3-0-1f2e3d4c", b"replace-3-7-0badcafe"]
    return FuzzTarget(lambda data: parse_digest(_text(data)), corpus, tokens=TEXT)


def _http_request() -> FuzzTarget:
    corpus = [b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1:7442\r\n\r\n", b"GET /healthz?x=1 HTTP/1.0\n\n"]

    def decode(data: bytes) -> object:
        parser = HttpParser(HTTP_HEADER_BYTES_MAX, allows_bare_lf=True)
        parser.feed(memoryview(data))
        return len(parser.events)

    return FuzzTarget(decode, corpus, tokens=TEXT)


def _rule() -> FuzzTarget:
    """Return the target for sync filter rules. It also matches a name, which must be fast for any rule."""

    def decode(data: bytes) -> object:
        rule = parse_rule(_text(data))
        return rule, rule.matches("2026/a/" + 40 * "a" + ".jpg", is_folder=False)

    return FuzzTarget(decode, [b"- *.tmp", b"+ /a/**/[!b-d]?[*]", b"- **/cache/", b"- a***"], tokens=TEXT)


def _mtime() -> FuzzTarget:
    corpus = [b"1445438282.123456789", b"-7", b"0.5"]
    return FuzzTarget(lambda data: parse_mtime({MTIME: _text(data)}), corpus, tokens=TEXT)


def _name_list() -> FuzzTarget:
    def decode(data: bytes) -> object:
        with suppress(ValueError):
            decode_lines(data)
        try:
            return parse_name_list(data)
        except ValueError:  # the documented refusal
            return None

    corpus = [
        b"a.txt\ndocs/b.txt\n",
        b"./a.txt\0./docs/b.txt\0",
        b"\xef\xbb\xbfa.txt\r\n\x1a",
        "a.txt\r\n".encode("utf-16"),
    ]
    return FuzzTarget(decode, corpus, tokens=TEXT)


def _http_date() -> FuzzTarget:
    corpus = [
        b"Sun, 06 Nov 1994 08:49:37 GMT",
        b"Sunday, 06-Nov-94 08:49:37 GMT",
        b"Sun Nov  6 08:49:37 1994",
    ]
    return FuzzTarget(lambda data: _parse_date(data.decode("latin-1")), corpus, tokens=TEXT)


def _basic_auth() -> FuzzTarget:
    corpus = [b"Basic dXNlcjpzZWNyZXQ=", b"basic  YTo="]
    return FuzzTarget(
        lambda data: parse_basic_auth({"authorization": data.decode("latin-1")}), corpus, tokens=TEXT
    )


def _s3_error() -> FuzzTarget:
    corpus = [
        b"<Error><Code>AccessDenied</Code><Message>a &amp; b</Message></Error>",
        b"<html><h1>Bad Gateway</h1></html>",
        b'<?xml version="1.0" encoding="UTF-8"?><Retention xmlns="s3"><Mode>GOVERNANCE</Mode></Retention>',
    ]

    def parse(data: bytes) -> object:
        with suppress(S3Failure):
            parse_document(data)
        return parse_error_response(403, data)

    return FuzzTarget(parse, corpus, tokens=TEXT)


TEXTS = {
    "basic-auth": _basic_auth(),
    "s3-error": _s3_error(),
    "release": FuzzTarget(lambda data: parse_release(_text(data)), [b"0.3.1", b"1.10rc2"], tokens=TEXT),
    "name-list": _name_list(),
    "http-date": _http_date(),
    "rule": _rule(),
    "size": FuzzTarget(lambda data: parse_size(_text(data)), [b"4096", b"1.5T", b"20 GiB"], tokens=TEXT),
    "scope": FuzzTarget(
        lambda data: parse_scope(_text(data).split(","), "write"), [b"a-*,shared:read", b"*"], tokens=TEXT
    ),
    "duration": FuzzTarget(
        lambda data: parse_duration(_text(data)), [b"30min", b"1h30m", b"1w"], tokens=TEXT
    ),
    "master-key": FuzzTarget(lambda data: parse_master_key(data, "the key"), [b"0f" * 32 + b"\n"]),
    "key-slots": FuzzTarget(lambda data: parse_slots(_text(data)), [format_slots(bytes(56)).encode()]),
    "mtime": _mtime(),
    "plan": _plan(),
    "node-file": _node_file(),
    "cluster-file": _cluster_file(),
    "moved-file": _moved_file(),
    "bucket-meta": _bucket_meta(),
    "bucket-origin": FuzzTarget(
        bucket.decode_origin, [bucket.with_origin(bucket.encode_meta({"a": "b"}, 1.5), bytes(16))]
    ),
    "bucket-record": FuzzTarget(
        bucket.decode_object_record, [bucket.encode_object_record(bucket.ObjectRecord(1, 2.5, {}, b"", 1.5))]
    ),
    "copy-record": _copy_record(),
    "expiry-rules": _expiry_rules(),
    "expiry-undo": _expiry_undo(),
    "names": _names(),
    "location": _location(),
    "config": _config(),
    "place": _object_address(),
    "moment": _moment(),
    "schedule": _schedule(),
    "tree": _tree(),
    "tree-bits": _tree_bits(),
    "tree-place": FuzzTarget(lambda data: parse_tree_path(_text(data)), [b"home@monday:/a/b"], tokens=TEXT),
    "policy": _policy(),
    "http-request": _http_request(),
}
