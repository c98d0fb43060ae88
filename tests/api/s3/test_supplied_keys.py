"""Access keys with supplied secrets and prefixes, from the command line to a signed request."""

from __future__ import annotations

import io
import json
import logging
import shlex
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import blockstore
from blockstore.codec.files.backup_file import SavedCredential, VersionSet
from blockstore.control.member_list import MEMBERS_FILES
from blockstore.errors import AlreadyExists, InvalidRequest
from blockstore.gateway.objects.access_keys import AccessKeyCache
from blockstore_cli.backup.rebuild import report_credentials
from tests.support.command_line import command  # noqa: F401
from tests.support.s3.harness import gateway, send, signed
from tests.support.waiting import LIMIT_SECONDS, wait_until

SECRET = "wJalr/XUtn+FEMI K7MDENG=ü"


@pytest.fixture
def cli(command, store, store_path, tmp_path, monkeypatch):  # noqa: F811
    """Run a command line on the module's store, in a directory that contains the file `secret`."""
    monkeypatch.setenv("BLOCKSTORE", str(store_path))
    monkeypatch.delenv("BLOCKSTORE_CREDENTIALS", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.chdir(tmp_path)
    Path("secret").write_bytes(SECRET.encode())
    return lambda line, code=0: command(*shlex.split(line), code=code)


def status(port, name, secret, target="/"):
    key = SimpleNamespace(name=name, secret=secret)
    return send(port, "GET", target, None, signed(port, key, "GET", target)).status


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r\n \r\n"])
def test_secret_file_in_any_encoding(cli, port, encoding, end):
    Path("secret").write_bytes((SECRET + end).encode(encoding))
    cli("credential create AKIAIOSFODNN7EXAMPLE --role read --s3 --secret-file secret")
    assert status(port, "AKIAIOSFODNN7EXAMPLE", SECRET) == 200


def test_secret_from_standard_input(cli, port, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"minioadmin\n")))
    cli("credential create ann+ci@example.org --role read --s3 --secret-file -")
    assert [status(port, "ann+ci@example.org", secret) for secret in ("minioadmin", SECRET)] == [200, 403]


@pytest.mark.parametrize(
    "content",
    [
        b"", b"\n", b"hunter2\n", b"hunter2 hunter2 \n", b"name\nhunter2hunter2\n", b"hunter2\xfcx",
        b"hunter2" * 1_000, "hunter2hunter2".encode("utf-16-le"),
    ],
    ids=["empty", "blank", "short", "space", "two lines", "latin-1", "large", "utf-16 without a mark"],
)  # fmt: skip
def test_unusable_secret_is_refused(cli, store, content):
    Path("secret").write_bytes(content)
    assert "hunter2" not in cli("credential create refused --role read --s3 --secret-file secret", 64).err
    assert "refused" not in [view.name for view in store.credentials()]


@pytest.mark.parametrize(
    "options",
    [
        "--s3 --secret-file hunter2hunter2", "--s3 --secret=hunter2hunter2", "--secret-file secret",
        "--s3 --bucket photos/", "--s3 --bucket /a", "--s3 --bucket photos --bucket photos/a/",
    ],
)  # fmt: skip
def test_mistaken_options_are_refused(cli, store, options):
    assert "hunter2" not in cli(f"credential create refused --role read {options}", 64).err
    assert "refused" not in [view.name for view in store.credentials()]


@pytest.mark.parametrize(
    "wrong", [{"prefixes": "ab"}, {"prefixes": ("ab", "c/")}, {"prefixes": [("a", 1)]}, {"secret": b"x" * 8}]
)
def test_arguments_of_the_wrong_type_are_refused(store, wrong):
    with pytest.raises(InvalidRequest):
        store.create_access_key("refused", "read", **wrong)


def test_supplied_secret_is_disclosed_nowhere(cli, store, store_path, port, caplog):
    caplog.set_level(logging.DEBUG)
    Path("next").write_text("next-" + SECRET, "utf-8")
    create = "credential create Quiet --role edit --s3 --secret-file secret"
    outputs = [cli(create), cli(f"{create} --json"), cli(f"{create} --bucket b", AlreadyExists.exit_code)]
    outputs.append(cli("credential rotate Quiet --overlap 1h --secret-file next"))
    assert [status(port, "Quiet", secret) for secret in (SECRET, "next-" + SECRET, "wrong")] == [
        200,
        200,
        403,
    ]
    outputs.append(cli("credential rotate Quiet --overlap 1h --secret-file secret --json"))
    assert outputs[1].json()["secret"] is outputs[-1].json()["secret"] is None
    outputs += [
        cli(f"{line} {form}") for line in ("credential list", "cluster events") for form in ("", "--json")
    ]
    assert "XUtn" not in repr(outputs) + caplog.text + repr(store.access_key("Quiet"))
    codes = [event.code for event in store.audit_trail().events if event.subject == "Quiet"]
    assert codes == ["credential-created", "credential-rotated", "credential-rotated"]
    store.create_access_key("later-key", "read")
    members = [path for name in MEMBERS_FILES for path in store_path.rglob(name)]
    wait_until(lambda: all(b"later-key" in path.read_bytes() for path in members))
    assert members
    assert not any(b"Quiet" in path.read_bytes() for path in members)


def test_prefixes_are_listed(cli):
    created = cli("credential create lister --role read --s3 --bucket p/users/7/ --bucket logs --json").json()
    (listed,) = (
        entry for entry in cli("credential list --json").json()["credentials"] if entry["name"] == "lister"
    )
    for entry in (created, listed):
        assert (entry["buckets"], entry["prefixes"]) == (
            ["logs", "p"],
            [{"bucket": "p", "prefix": "users/7/"}],
        )
    assert "logs,p/users/7/" in cli("credential list").out


async def test_secret_of_a_narrower_key_does_not_confirm_the_cached_one():
    current = blockstore.AccessKey("app", "read", ("photos",), "old secret")

    async def access_key(name, timeout):
        return current

    cache = AccessKeyCache(SimpleNamespace(access_key=access_key))
    cached = await cache.find("app")
    current = replace(current, secret=SECRET, prefixes=(("photos", "users/7/"),))
    assert not await cache.confirm_secret(cached, SECRET.__eq__)
    assert await cache.find("app") == current


def test_rebuild_prints_commands_that_recreate_keys(cli, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    monkeypatch.setenv("BLOCKSTORE", "old")
    with blockstore.open("old") as old:
        for name in ("it's $mine/a", "other"):
            old.create_bucket("photos", exist_ok=True).put(name, b"x")
        scope = {
            "buckets": ["logs"],
            "prefixes": [("photos", "it's $mine/"), ("photos", "ü,;*")],
            "trees": ["home"],
            "expires_in": 30 * 86_400,
        }
        keys = [old.create_access_key("A$K'1", "edit", secret=SECRET, **scope)]
        keys.append(old.create_access_key("generated", "read", buckets=["photos"]))
    cli("backup init repository")
    cli("backup run repository")
    monkeypatch.setenv("BLOCKSTORE", "new")
    printed = cli("backup rebuild repository").out
    commands = [line[line.index("blockstore ") :] for line in printed.splitlines() if "--s3" in line]
    reported = json.loads(cli("backup rebuild repository --store third --json").out.splitlines()[-1])
    assert [entry["command"] for entry in reported["credentials"]] == commands
    for key, line in zip(keys, commands, strict=True):
        Path(f"{key.name}.secret").write_text(key.secret + "\n", "utf-8")
        cli(line.removeprefix("blockstore "))
    with blockstore.open("new") as new:
        ends = [pytest.approx(key.ends, abs=LIMIT_SECONDS) for key in keys]
        expected = [replace(key, ends=end) for key, end in zip(keys, ends, strict=True)]
        assert [new.access_key(key.name) for key in keys] == expected
    with gateway(Path("new")) as port:
        targets = ("/photos/it%27s%20%24mine/a", "/photos/other")
        assert [status(port, key.name, key.secret, target) for key in keys for target in targets] == [
            200,
            403,
            200,
            200,
        ]


def test_rebuild_warns_if_the_backup_lacks_the_scope(capfd):
    for buckets, is_warned in (((), False), (None, True)):
        saved = VersionSet(1.0, (), (SavedCredential("app", "read", "s3:ab", buckets),))
        report_credentials(SimpleNamespace(full_backup=saved), set())
        assert ("--bucket" in capfd.readouterr().err) == is_warned
