"""Open objects behave like local files in every mode: results, errors and positions."""

import io
import itertools
import random

import pytest

import blockstore
from blockstore import aio
from blockstore.errors import InvalidRequest
from blockstore.objects.file_mode import parse_mode

MODES = ["rb", "wb", "xb", "ab", "r+b", "w+b", "x+b", "a+b", "r", "w", "x", "a", "r+", "w+", "x+", "a+"]


def outcome(work):
    """Return the result of `work`, or the type of the error that it raises."""
    try:
        return work()
    except (OSError, ValueError) as error:
        return next(
            kind
            for kind in (io.UnsupportedOperation, FileNotFoundError, FileExistsError, OSError, ValueError)
            if isinstance(error, kind)
        )


@pytest.fixture(scope="module")
def bucket(tmp_path_factory):
    with blockstore.open(tmp_path_factory.mktemp("store")) as store:
        yield store.create_bucket("b")


def test_mode_parsing_matches_builtin_open(tmp_path):
    for length in range(5):
        for letters in itertools.product("rwxabt+U", repeat=length):
            mode = "".join(letters)
            path = tmp_path / "file"
            path.unlink(missing_ok=True)
            if "x" not in mode:
                path.touch()
            try:
                with open(path, mode) as file:
                    expected = file.readable(), file.writable(), isinstance(file, io.TextIOBase)
            except ValueError:
                with pytest.raises(InvalidRequest, match="Invalid mode"):
                    parse_mode(mode)
            else:
                parsed = parse_mode(mode)
                assert (parsed.reads, parsed.writes, parsed.is_text) == expected, mode


@pytest.mark.parametrize("is_there", [True, False])
@pytest.mark.parametrize("mode", MODES)
def test_file_operations_match_local_file(bucket, tmp_path, mode, is_there):
    path, content = tmp_path / "file", b"first line\nsecond\n\nlast"
    if is_there:
        path.write_bytes(content)
        bucket.put("x", content)
    else:
        bucket.delete_many(["x"])
    expected = outcome(lambda: path.open(mode))
    actual = outcome(lambda: bucket.open("x", mode))
    if isinstance(expected, type):
        assert actual is expected
        return
    line = "some\n" if "b" not in mode else b"some\n"
    steps = [
        lambda file: (file.readable(), file.writable(), file.seekable(), file.closed),
        lambda file: file.tell(),
        lambda file: file.readline(),
        lambda file: file.seek(0),
        lambda file: file.read(3),
        lambda file: file.seek(0, io.SEEK_END),
        lambda file: file.write(line),
        lambda file: file.writelines([line, line]),
        lambda file: file.flush(),
        lambda file: file.seek(2),
        lambda file: file.write(line),
        lambda file: (file.flush(), file.tell()),
        lambda file: file.seek(2),
        lambda file: file.read(),
        lambda file: file.read(),
        lambda file: file.seek(0),
        lambda file: file.readlines(),
        lambda file: file.seek(1),
        lambda file: list(file),
        lambda file: file.truncate(7),
        lambda file: file.close(),
        lambda file: file.closed,
        lambda file: file.close(),
        lambda file: file.read(1),
        lambda file: file.write(line),
    ]
    for number, step in enumerate(steps):
        assert outcome(lambda step=step: step(actual)) == outcome(lambda step=step: step(expected)), number
    assert bucket.get("x") == path.read_bytes()


@pytest.mark.parametrize("size", [0, 1_000, 400_000])
def test_random_reads_and_seeks_match_local_file(bucket, tmp_path, size):
    rng = random.Random(size)
    data = bytes(rng.choice(b"ab\n") if rng.random() < 0.1 else 65 for _ in range(size))
    (tmp_path / "file").write_bytes(data)
    bucket.put("x", data)
    with (tmp_path / "file").open("rb") as expected, bucket.open("x") as actual:
        for _ in range(300):
            length = rng.choice([0, 1, 10, 70_000, 200_000])
            offset = rng.randrange(-20, 20)
            operation = rng.choice(
                [
                    lambda file, n=length: file.read(n),
                    lambda file, n=length: file.readline(n),
                    lambda file: file.readline(),
                    lambda file, n=length: file.readinto(bytearray(n)),
                    lambda file, n=length: file.seek(min(n, size)),
                    lambda file, n=offset: file.seek(max(n, -file.tell()), io.SEEK_CUR),
                    lambda file, n=offset: file.seek(max(-abs(n), -size), io.SEEK_END),
                    lambda file: file.tell(),
                ]
            )
            assert operation(actual) == operation(expected)
        assert actual.read(None) == expected.read(None)
        assert actual.read() == expected.read() == b""


def test_only_modification_creates_new_version(bucket):
    """Truncating modifies an object; reading it or opening it for appending does not."""
    original = bucket.put("x", b"0123456789", metadata={"k": "v"})
    for mode in ("rb", "r+b", "ab", "a+b", "r+"):
        with bucket.open("x", mode) as file:
            if mode not in ("ab",):
                file.read()
        assert bucket.stat("x") == original
    with bucket.open("x", "r+b") as file:
        file.truncate(4)
    truncated = bucket.stat("x")
    assert (bucket.get("x"), truncated.metadata, truncated.size) == (b"0123", {"k": "v"}, 4)
    assert file.info == truncated
    with bucket.open("empty", "ab"):
        pass
    assert bucket.get("empty") == b""
    with bucket.open("x", "wb"):
        pass
    assert (bucket.get("x"), bucket.stat("x").metadata) == (b"", {})


async def test_async_files_support_same_methods(tmp_path):
    async with aio.open(tmp_path) as store:
        bucket = await store.create_bucket("b")
        async with await bucket.open("x", "w+") as file:
            await file.writelines(["one\n", "two\n", "three"])
            await file.flush()
            assert await file.seek(4) == 4
            assert await file.readlines() == ["two\n", "three"]
            assert await file.tell() == 13
            await file.seek(0, io.SEEK_END)
            await file.write("!")
            assert await file.truncate(10) == 10
            assert not file.closed
        assert file.closed
        assert await bucket.get("x") == b"one\ntwo\nth"
        async with await bucket.open("x", "r") as file:
            assert [line async for line in file] == ["one\n", "two\n", "th"]
            await file.seek(0)
            assert (await file.read(2), await file.readline()) == ("on", "e\n")
        async with await bucket.open("x") as file:
            assert file.seek(4) == file.tell() == 4
            assert file.seek(2, io.SEEK_CUR) == 6
            assert (await file.read(3), await file.read(), await file.read()) == (b"o\nt", b"h", b"")
            assert file.seek(50) == 50
            assert await file.read() == b""
            with pytest.raises(InvalidRequest):
                file.seek(0, 7)


@pytest.mark.parametrize("errors", ["strict", "replace", "ignore", "surrogateescape", "backslashreplace"])
async def test_encoding_errors_follow_errors_argument(tmp_path, errors):
    """Reads and writes behave as on a local file, in both buckets and snapshots."""
    path, content, text = tmp_path / "file", b"a\xffb", "aäb"
    path.write_bytes(content)

    def expected_of(work):
        try:
            return work()
        except UnicodeError as error:
            return type(error)

    read = expected_of(lambda: path.read_text("utf-8", errors))
    written = expected_of(lambda: text.encode("ascii", errors))
    async with aio.open(tmp_path / "store") as store:
        bucket = await store.create_bucket("b")
        await bucket.put("x", content)
        for reading in (bucket, await bucket.snapshot("s")):
            async with await reading.open("x", "r", errors=errors) as file:
                if isinstance(read, str):
                    assert await file.read() == read
                else:
                    with pytest.raises(read):
                        await file.read()
        file = await bucket.open("y", "w", encoding="ascii", errors=errors)
        if isinstance(written, bytes):
            await file.write(text)
            await file.aclose()
            assert await bucket.get("y") == written
        else:
            with pytest.raises(written):
                await file.write(text)
            await file.aclose()
    if isinstance(read, str):
        with blockstore.open(tmp_path / "store") as store:
            bucket = store.bucket("b")
            for reading in (bucket, bucket.at("s")):
                with reading.open("x", "r", errors=errors) as file:
                    assert file.read() == read
