"""Resolution of store locations, and the errors for invalid ones."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore import aio
from blockstore.client.location import ClusterLocation, EmbeddedLocation, parse_seeds, resolve
from blockstore.daemon.setup.embedded_directories import find_directories
from blockstore.errors import InvalidRequest, NotAStore
from blockstore.runtime.interfaces import Address


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    return {"HOME": str(tmp_path)}


def write_config(tmp_path: Path, text: str) -> None:
    folder = tmp_path / ".config" / "blockstore"
    folder.mkdir(parents=True)
    (folder / "config.toml").write_text(text)


@pytest.mark.parametrize(
    ("text", "seeds"),
    [
        ("tcp://10.0.0.1:7441", [("10.0.0.1", 7441)]),
        ("tcp://a:1,b:2, c:3", [("a", 1), ("b", 2), ("c", 3)]),
        ("tcp://host", [("host", 7440)]),
        ("tcp://host/", [("host", 7440)]),
        ("tcp://[::1]:7440,[fe80::1]", [("::1", 7440), ("fe80::1", 7440)]),
    ],
)
def test_addresses(text: str, seeds: list[tuple[str, int]]) -> None:
    assert parse_seeds(text) == tuple(Address(host, port) for host, port in seeds)


@pytest.mark.parametrize(
    "text",
    [
        "tcp://", "tcp://:7440", "tcp://a:", "tcp://a:0", "tcp://a:65536", "tcp://a:x", "tcp://a:-1", "tcp://a:٣",
        "tcp://a,", "tcp://::1:7440", "tcp://[::1:7440", "tcp://a b:1", "tcp://u@a:1", "tcp://a/path", "tcp://[]:1",
    ],
)  # fmt: skip
def test_malformed_address_error_shows_example(text: str) -> None:
    with pytest.raises(InvalidRequest, match=r"address.* tcp://10\.0\.0\.1:7440"):
        parse_seeds(text)


@pytest.mark.parametrize("text", ["http://a:1", "://a", "unix:///run/x"])
def test_other_schemes(text: str) -> None:
    with pytest.raises(InvalidRequest, match=r"scheme.* tcp://"):
        resolve(text)


def test_argument_overrides_environment_and_file(tmp_path: Path, environment: dict[str, str]) -> None:
    write_config(tmp_path, 'store = "tcp://file:1"\ncredentials = "file.pem"\n')
    assert resolve(None, None, environment) == ClusterLocation((Address("file", 1),), "file.pem")
    environment |= {"BLOCKSTORE": "tcp://env:2", "BLOCKSTORE_CREDENTIALS": "env.pem"}
    assert resolve(None, None, environment) == ClusterLocation((Address("env", 2),), "env.pem")
    assert resolve("tcp://said:3", Path("said.pem"), environment) == ClusterLocation(
        (Address("said", 3),), "said.pem"
    )
    assert resolve("./data", None, environment) == EmbeddedLocation((Path("data"),))


def test_several_directories_are_several_disks() -> None:
    assert resolve(["/a", Path("/b")]) == EmbeddedLocation((Path("/a"), Path("/b")))
    for wrong, pattern in (
        ([], "at least one"),
        (["/a", "/a"], "/a .*twice"),
        (["tcp://a:1", "/b"], "tcp://a:1"),
    ):
        with pytest.raises(InvalidRequest, match=pattern):
            resolve(wrong)


def test_missing_location_error_lists_options(environment: dict[str, str]) -> None:
    with pytest.raises(InvalidRequest, match=r"directory.*tcp://.*BLOCKSTORE.*config\.toml"):
        resolve(None, None, environment)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("store = ", "line 1 .*TOML"),
        ("stroe = 'x'", "line 1: .*stroe"),
        ("store = 7", 'line 1: .*store = "7"'),
    ],
)
def test_a_wrong_configuration_is_named(
    tmp_path: Path, environment: dict[str, str], text: str, says: str
) -> None:
    write_config(tmp_path, text)
    with pytest.raises(InvalidRequest, match=says):
        resolve(None, None, environment)


def test_a_misspelled_variable_is_named(environment: dict[str, str]) -> None:
    environment |= {"BLOCKSTORE": "tcp://a:1", "BLOCKSTORE_PORT": "tcp://10.0.0.1:7440", "BLOCKSTORES": "x"}
    environment["BLOCKSTORE_SERVICE_HOST"] = "10.0.0.1"
    assert resolve(None, None, environment) == ClusterLocation((Address("a", 1),), None)
    environment["BLOCKSTORE_CREDENTIAL"] = "key.pem"
    with pytest.raises(InvalidRequest, match="BLOCKSTORE_CREDENTIAL "):
        resolve(None, None, environment)


def test_store_is_created_only_in_empty_directory(tmp_path: Path) -> None:
    paths = [tmp_path / "new"]
    find_directories(paths, create=True)
    with pytest.raises(NotAStore, match="not exist"):
        find_directories(paths, create=False)
    (tmp_path / "new" / "lost+found").mkdir(parents=True)  # the root of a new file system
    find_directories(paths, create=True)
    with pytest.raises(NotAStore, match="no store files"):
        find_directories(paths, create=False)
    (tmp_path / "new" / "thesis.tex").touch()
    with pytest.raises(NotAStore, match=r"thesis\.tex"):
        find_directories(paths, create=True)
    with pytest.raises(NotAStore, match="not a directory"):
        find_directories([tmp_path / "new" / "thesis.tex"], create=True)


def test_address_without_scheme_opens_directory_and_warns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    for text in ("node-1:7440", "10.0.0.1:7440,10.0.0.2:7440", "[::1]:7440"):
        caplog.clear()
        with blockstore.open(text) as store:
            store.create_bucket("b")
        assert [f"tcp://{text}." in entry.getMessage() for entry in caplog.records] == [True]
        assert (tmp_path / text).is_dir()
        caplog.clear()
        with blockstore.open(text) as store:  # existing applications may rely on this
            assert [entry.name for entry in store.buckets()] == ["b"]
        blockstore.open(tmp_path / "folder" / text).close()
        assert not caplog.records


def test_a_home_directory_may_be_written_as_a_tilde(
    tmp_path: Path, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert resolve("~/data", None, environment) == EmbeddedLocation((tmp_path / "data",))
    assert resolve("tcp://a:1", "~/key.pem", environment) == ClusterLocation(
        (Address("a", 1),), str(tmp_path / "key.pem")
    )
    with pytest.raises(InvalidRequest, match="~no-such-user-here"):
        resolve("~no-such-user-here/data", None, environment)


def test_credentials_resolve_independently_of_location(tmp_path: Path, environment: dict[str, str]) -> None:
    write_config(tmp_path, 'store = "tcp://file:1"\ncredentials = "file.pem"\n')
    assert resolve("tcp://said:3", None, environment) == ClusterLocation((Address("said", 3),), "file.pem")
    environment["BLOCKSTORE_CREDENTIALS"] = "env.pem"
    assert resolve("tcp://said:3", None, environment) == ClusterLocation((Address("said", 3),), "env.pem")
    assert resolve(None, None, environment) == ClusterLocation((Address("file", 1),), "env.pem")
    environment["BLOCKSTORE"] = str(tmp_path / "data")
    assert resolve(None, None, environment) == EmbeddedLocation((tmp_path / "data",))


def test_the_configuration_may_be_elsewhere(tmp_path: Path, environment: dict[str, str]) -> None:
    folder = tmp_path / "elsewhere" / "blockstore"
    folder.mkdir(parents=True)
    (folder / "config.toml").write_text('store = "tcp://elsewhere:1"')
    write_config(tmp_path, 'store = "tcp://file:1"')
    assert resolve(None, None, environment) == ClusterLocation((Address("file", 1),), None)
    environment["XDG_CONFIG_HOME"] = str(tmp_path / "elsewhere")
    assert resolve(None, None, environment) == ClusterLocation((Address("elsewhere", 1),), None)


@pytest.mark.parametrize("text", ["", "a\0b"])
def test_invalid_directory_name_is_rejected(text: str, environment: dict[str, str]) -> None:
    with pytest.raises(InvalidRequest):
        resolve(text, None, environment)


def test_every_disk_of_a_new_store_must_be_an_empty_directory(tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    second.mkdir()
    (second / "photo.jpg").touch()
    both = [first, second]
    with pytest.raises(NotAStore, match=r"second.*photo\.jpg"):
        find_directories(both, create=True)
    first.mkdir()
    (first / "setup.part").touch()
    find_directories(both, create=True)  # creation was interrupted
    with pytest.raises(NotAStore):
        find_directories(both, create=False)
    (first / "node.json").touch()
    find_directories(both, create=False)
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev" / "cluster.json").touch()
    with pytest.raises(NotAStore, match="blockstore dev"):
        find_directories([tmp_path / "dev"], create=False)


def test_str_describes_store_bucket_and_samples(tmp_path: Path) -> None:
    with blockstore.open([tmp_path / "1", tmp_path / "2"]) as store:
        bucket = store.create_bucket("photos")
        bucket.put("a", b"1")
        samples = bucket.snapshot("v1").samples(epoch=2, batch=1)
        next(samples)
        shown = [str(store), str(bucket), str(samples)]
    assert shown == [
        f"<Store {tmp_path}/1, {tmp_path}/2>",
        "<Bucket photos>",
        "<Samples of epoch 2, rank 0 of 1: 1 of 1 batches taken>",
    ]
    assert str(aio.open(tmp_path / "1")) == f"<Store {tmp_path}/1>"
    assert str(aio.connect("tcp://a,[::1]:7", credentials="")) == "<Store tcp://a:7440,[::1]:7>"
