"""An unclosed file is stored if its name is free. Otherwise it replaces nothing, and the program fails."""

from __future__ import annotations

import gc
import gzip
import io
import itertools
import pickle
import subprocess
import sys
import weakref
import zipfile
from textwrap import dedent

import pytest

import blockstore
from blockstore.api.internal import bridge_of
from blockstore.errors import InvalidRequest
from blockstore.objects import write_buffer
from blockstore.objects.unclosed_files import close_unclosed_files
from tests.support.fsspec.fixtures import folder, fs, location, store, volume
from tests.support.waiting import LIMIT_SECONDS

__all__ = ["folder", "fs", "location", "store", "volume"]

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")

NUMBERS = itertools.count()


class Report:
    """A wrapper that buffers everything, and closes its file in its finalizer."""

    def __init__(self, file):
        self.file, self.data = file, b""

    def write(self, data):
        self.data += data

    def close(self):
        if data := self.__dict__.pop("data", None):
            self.file.write(data)
            self.file.close()

    def __del__(self):
        self.close()


class Stream(io.RawIOBase):
    """A wrapper whose `close` is called by the finalizer of its base class."""

    __init__, write, close = Report.__init__, Report.write, Report.close


def unzip(data):
    return zipfile.ZipFile(io.BytesIO(data)).read("member")


WRITERS = {
    "binary": (lambda open_: open_("wb"), b"new", bytes),
    "text": (lambda open_: open_("w"), "new", bytes),
    "TextIOWrapper": (lambda open_: io.TextIOWrapper(open_("wb")), "new", bytes),
    "BufferedWriter": (lambda open_: io.BufferedWriter(open_("wb")), b"new", bytes),
    "GzipFile": (lambda open_: gzip.GzipFile(fileobj=open_("wb"), mode="wb"), b"new", gzip.decompress),
    "compression": (lambda open_: open_("w", compression="gzip"), "new", gzip.decompress),
    "wrapped compression": (
        lambda open_: io.TextIOWrapper(open_("wb", compression="gzip")),
        "new",
        gzip.decompress,
    ),
    "zipfile": (lambda open_: zipfile.ZipFile(open_("wb"), "w"), b"new", unzip),
    "Report": (lambda open_: Report(open_("wb")), b"new", bytes),
    "Stream": (lambda open_: Stream(open_("wb")), b"new", bytes),
}


def close_files(fs):
    """Do what closing the store of the file system would do to its files."""
    close_unclosed_files(bridge_of(fs._store()))


# In a cycle, a `GzipFile` fails on any file. The next test covers that.
CASES = [
    case
    for case in itertools.product(WRITERS, ["dropped", "cycle", "alive"])
    if case != ("GzipFile", "cycle")
]


@pytest.mark.parametrize(("writer", "ending"), CASES)
def test_an_unclosed_file_is_stored_only_under_a_free_name(fs, folder, writer, ending):
    wrap, data, decode = WRITERS[writer]

    def leave_open(path):
        files = [wrap(lambda mode, **options: fs.open(path, mode, **options))]
        files[0].writestr("member", data) if writer == "zipfile" else files[0].write(data)
        if ending == "cycle":
            files.append(files)
        return files if ending == "alive" else None

    fs.pipe(f"{folder}/taken", b"old")
    files = leave_open(f"{folder}/free"), leave_open(f"{folder}/taken")
    if ending == "cycle":
        gc.collect()
    assert fs.exists(f"{folder}/free") == (ending != "alive")
    with pytest.raises(InvalidRequest, match="/taken'"):
        close_files(fs)
    del files
    assert (decode(fs.cat(f"{folder}/free")), fs.cat(f"{folder}/taken")) == (b"new", b"old")
    close_files(fs)  # Nothing else was lost.


def test_a_file_is_lost_if_a_finalizer_of_its_cycle_fails(fs, folder, monkeypatch):
    errors = []
    monkeypatch.setattr(sys, "unraisablehook", hook := lambda each: errors.append(each.exc_type))
    report = Report(fs.open(f"{folder}/k", "wb"))
    report.write(b"new")
    report.close, report.cycle = None, report
    del report
    gc.collect()
    with pytest.raises(InvalidRequest, match="TypeError"):
        close_files(fs)
    assert (errors, sys.unraisablehook, fs.exists(f"{folder}/k")) == ([TypeError], hook, False)


def test_a_close_from_a_finalizer_leaves_the_decision_to_the_program(fs, folder):
    fs.pipe(f"{folder}/k", b"old")
    file = fs.open(f"{folder}/k", "wb")
    io.TextIOWrapper(file).write("new")
    weakref.finalize(set(), file.close)
    assert fs.cat(f"{folder}/k") == b"old"
    file.close()
    assert fs.cat(f"{folder}/k") == b"new"


def test_a_finalizer_can_write_a_complete_file(fs, folder):
    class Job:
        def __del__(self):
            with io.TextIOWrapper(fs.open(f"{folder}/k", "wb")) as file:
                file.write("new")

    fs.pipe(f"{folder}/k", b"old")
    Job()
    assert fs.cat(f"{folder}/k") == b"new"


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_a_transaction_stores_no_unclosed_file(fs, folder, compression):
    with pytest.raises(InvalidRequest, match="still open"), fs.transaction:
        io.TextIOWrapper(fs.open(f"{folder}/k", "wb", compression=compression)).write("new")
    fs.open(f"{folder}/k", "wb", compression=compression, autocommit=False).write(b"new")
    gc.collect()
    with pytest.raises(InvalidRequest, match="never committed"):
        close_files(fs)
    assert not fs.exists(f"{folder}/k")


@pytest.fixture
def own_store(location, store):
    """Another handle of the store, which the test closes."""
    with blockstore.open(location) as opened:
        yield opened


@pytest.fixture
def name(store):
    return store.create_bucket(f"unclosed-{next(NUMBERS)}").name


@pytest.mark.parametrize("size", [10, 5000])
def test_closing_the_store_reports_each_kind_of_loss(store, own_store, name, size, monkeypatch):
    monkeypatch.setattr(write_buffer, "MEMORY_BYTES", 1000)
    bucket, data = own_store.bucket(name), bytes(size)
    bucket.put_many({"replaced": b"old", "appended": b"old", "untouched": b"old"}.items())
    bucket.open("free", "wb").write(data)
    bucket.open("log", "ab").write(data)
    bucket.open("untouched", "ab")
    bucket.open("replaced", "wb").write(data)
    bucket.open("appended", "ab").write(data)
    with pytest.raises(TypeError):
        bucket.open("failed", "wb").write("text")
    with bucket.open("unfinished", "wb"), pytest.raises(InvalidRequest, match=r"'replaced'.* 3 more"):
        own_store.close()
    stored = {info.name: store.bucket(name).get(info.name) for info in store.bucket(name).list()}
    assert stored == {"free": data, "log": data, "replaced": b"old", "appended": b"old", "untouched": b"old"}


def test_an_exception_that_closes_the_store_keeps_its_type(store, own_store, name):
    def fail():
        with own_store:
            bucket = own_store.bucket(name)
            bucket.put("taken", b"old")
            file = bucket.open("open", "wb")
            file.write(b"part")
            pickle.dump([bytes(100_000), (n for n in ())], bucket.open("taken", "wb"))

    with pytest.raises(TypeError) as raised:
        fail()
    assert [note.split("'")[1] for note in raised.value.__notes__[-2:]] == ["open", "taken"]
    assert [(info.name, info.size) for info in store.bucket(name).list()] == [("taken", 3)]


def test_a_handler_that_closes_the_store_cannot_discard_a_file_silently(store, own_store, name):
    file = own_store.bucket(name).open("k", "wb")
    try:
        raise KeyError
    except KeyError:
        with pytest.raises(KeyError):
            own_store.close()
    assert file.closed
    assert not store.bucket(name).exists("k")


PRELUDE = """
import atexit, gzip, io, os, pickle, sys
atexit.register(print, "handler")
local = open("local", "w")
local.write("flushed")
import blockstore, fsspec
fs = fsspec.filesystem("blockstore", store=sys.argv[1])
"""


@pytest.fixture
def run(location, store, name, tmp_path):
    """Run a program in a bucket that has the object `taken`. Return its exit code and the new objects."""

    def run_program(source, own_store=False):
        path = str(tmp_path / "store") if own_store else location
        prelude = f"{PRELUDE}b = {name!r}\nfs.makedirs(b, exist_ok=True)\nfs.pipe(b + '/taken', b'old')\n"
        command = [sys.executable, "-c", prelude + dedent(source), path]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT_SECONDS)
        assert "Exception ignored" not in result.stderr
        assert "handler" in result.stdout
        assert "flushed" in (tmp_path / "local").read_text()
        with blockstore.open(path) as opened:
            bucket = opened.bucket(name)
            objects = {info.name: bucket.get(info.name) for info in bucket.list()}
        assert objects.pop("taken") == b"old"
        return result.returncode, objects

    return run_program


def test_unclosed_files_are_stored_at_exit(run):
    code, objects = run(
        """
        pickle.dump(1, fs.open(b + "/pickle", "wb"))
        text = gzip.open(fs.open(b + "/gzip", "wb"), "wt")
        text.write("new")
        atexit.register(text.write, " and last")
        import gc; gc.freeze()
        """,
        own_store=True,
    )
    assert (code, pickle.loads(objects["pickle"]), gzip.decompress(objects["gzip"])) == (
        0,
        1,
        b"new and last",
    )


@pytest.mark.parametrize(
    "source",
    [
        "pickle.dump(1, fs.open(b + '/taken', 'wb'))",
        "text = io.TextIOWrapper(fs.open(b + '/taken', 'wb')); text.write('new'); sys.exit(0)",
        """
        import trio
        async def main():
            async with blockstore.aio.open(sys.argv[1]) as store:
                await (await (await store.bucket(b)).open("free", "wb")).write(b"new")
        import blockstore.aio
        trio.run(main)
        """,
    ],
    ids=["dropped", "alive", "async"],
)
def test_a_lost_file_fails_the_exit(run, source):
    assert run(source) == (120, {})


def test_data_that_arrives_after_the_exit_handlers_fails_the_exit(run):
    source = """
        class Footer:
            def __init__(self):
                self.file = fs.open(b + "/free", "wb")
            def __del__(self):
                self.file.write(b"footer")
        local.flush()
        footer = Footer()
    """
    assert run(source)[0] == 120


def test_an_uncaught_exception_discards_open_files(run):
    source = """
        def main():
            text = io.TextIOWrapper(fs.open(b + "/free", "wb"))
            text.write("part")
            raise KeyError
        def clean_up():
            try:
                file.close()
            except KeyError:
                with io.TextIOWrapper(fs.open(b + "/report", "wb")) as report:
                    report.write("failed")
        file = fs.open(b + "/taken", "wb")
        atexit.register(clean_up)
        main()
    """
    assert run(source) == (1, {"report": b"failed"})


def test_only_the_opener_stores_an_unclosed_file(run):
    source = """
        import multiprocessing
        def fork(work):
            if not (child := os.fork()):
                work()
                sys.exit()
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        def start(work):
            worker = multiprocessing.get_context("fork").Process(target=work)
            worker.start()
            worker.join()
            return worker.exitcode
        files = [io.TextIOWrapper(fs.open(b + "/parent", "wb"))]
        files[0].write("parent")
        assert fork(lambda: None) == fork(files.clear) == 0
        assert fork(lambda: files[0].buffer.write(b"child")) == 120
        assert not fs.exists(b + "/parent")
        assert start(lambda: pickle.dump(1, fs.open(b + "/taken", "wb"))) == 120
        assert start(lambda: (files.append(fs.open(b + "/worker", "w")), files[1].write("worker"))) == 0
    """
    assert run(source) == (0, {"parent": b"parent", "worker": b"worker"})
