"""Holes, copies and attribute changes of a file that another client changes too (invariant 16)."""

from __future__ import annotations

import random
import stat

import pytest

from blockstore.errors import NoSpace
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache import open_file
from blockstore.gateway.fuse.cache.tree_access import TreeAccess
from blockstore.gateway.fuse.handlers import seek_and_copy
from blockstore.gateway.fuse.handlers.resizing import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.ids import KiB, MiB
from tests.integration.simulation.test_shared_files import delay_reports, open_name, read, write_at
from tests.support.acls import ACCESS, PROJECT_FILE, acl
from tests.support.simulation.mounts import fill, with_mount

CONTENT = random.Random(1).randbytes(3 * MiB + 10)


async def punch(kernel, handle: int, start: int, n_bytes: int, mode: int = PUNCH_HOLE | KEEP_SIZE) -> None:
    await kernel.request(FuseOp.FALLOCATE, 0, p.FALLOCATE_IN.pack(handle, start, n_bytes, mode, 0))


async def copy(kernel, source: int, target: int) -> int:
    body = p.COPY_IN.pack(source, 0, 0, target, 0, len(CONTENT), 0)
    return p.WRITE_OUT.unpack(await kernel.request(FuseOp.COPY_FILE_RANGE, 0, body))[0]


async def set_attributes(kernel, node: int, valid: int, *, mode: int = 0, uid: int = 0) -> None:
    await kernel.request(FuseOp.SETATTR, node, p.SETATTR_IN.pack(valid, *[0] * 10, mode, 0, uid, 0, 0))


async def check_content(tree, expected: bytes) -> None:
    is_equal = await tree.read("/f") == expected  # pytest would print the difference
    assert is_equal


# --- holes


@pytest.mark.parametrize("mode", [PUNCH_HOLE | KEEP_SIZE, ZERO_RANGE], ids=["punch", "zero"])
def test_hole_does_not_erase_later_writes(mode) -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/f", b"0123456789")
        handle = await open_name(kernel, "f")
        await kernel.write(handle, b"mine")
        await punch(kernel, handle, 2, 6, mode)
        assert await tree.read("/f") == b"mi" + bytes(6) + b"89"
        await write_at(tree, 2, b"theirs")
        await kernel.close(handle)
        assert await tree.read("/f") == b"mitheirs89"

    with_mount(work)


def test_hole_does_not_extend_a_file_that_shrinks_during_the_call(monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        async def truncate_first(*arguments) -> bool:
            await tree.truncate("/f", 4)
            return await punch_hole(*arguments)

        punch_hole = open_file.punch_hole
        monkeypatch.setattr(open_file, "punch_hole", truncate_first)
        await tree.write("/f", b"0123456789")
        await punch(kernel, await open_name(kernel, "f"), 2, 6)
        assert await tree.read("/f") == b"01\0\0"

    with_mount(work)


def test_hole_of_a_whole_span_clears_the_setuid_bit() -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/f", CONTENT)
        await tree.set_attributes("/f", mode=0o4755)
        await punch(kernel, await open_name(kernel, "f"), MiB, MiB)
        assert stat.S_IMODE((await tree.stat("/f")).st_mode) == 0o755

    with_mount(work)


@pytest.mark.parametrize("has_writes", [False, True])
@pytest.mark.parametrize("limit", ["store", "quota"])
def test_hole_needs_no_space(limit, has_writes) -> None:
    async def work(kernel, tree, _, cluster) -> None:
        await tree.write("/f", CONTENT[: 400 * KiB])
        handle = await open_name(kernel, "f")
        if has_writes:
            await kernel.write(handle, b"x" * MiB)
        if limit == "store":
            fill(cluster)
        else:
            await tree.set_quota(bytes=KiB)
        start = 4 * KiB if limit == "store" else 5  # a full store refuses the rest of a block
        await punch(kernel, handle, start, 8 * KiB)
        await check_content(tree, CONTENT[:start] + bytes(8 * KiB) + CONTENT[start + 8 * KiB : 400 * KiB])
        if has_writes:
            assert (await read(kernel, handle))[start - 1 :].startswith(b"x" + bytes(8 * KiB) + b"x")
            with pytest.raises(OSError, match=r"Errno 28"):
                await kernel.close(handle)

    with_mount(work)


# --- copies


@pytest.mark.parametrize("n_commits", [0, 1])
@pytest.mark.parametrize("event", ["target", "source", "quota"])
def test_interrupted_copy_changes_only_the_reported_bytes(event, n_commits, monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        async def interfere(access, change) -> int:
            changes.append(change)
            if len(changes) == n_commits + 1:
                if event == "quota":
                    raise NoSpace("any disk")
                await (write_at(tree, 2 * MiB, theirs) if theirs else tree.truncate("/source", 4 * MiB))
            return await try_change(access, change)

        await tree.write("/source", CONTENT)
        await tree.write("/f", b"")
        handles = [await open_name(kernel, name) for name in ("source", "f")]
        try_change, changes, theirs = TreeAccess.try_change, [], b"theirs" * (event == "target")
        monkeypatch.setattr(TreeAccess, "try_change", interfere)
        monkeypatch.setattr(seek_and_copy, "COMMIT_KEYS_MAX", 1)
        if n_commits:
            assert await copy(kernel, *handles) == 2 * MiB
        else:
            with pytest.raises(OSError, match="No space" if event == "quota" else "not supported"):
                await copy(kernel, *handles)
        await tree.truncate("/f", 4 * MiB)  # exposes any keys beyond the end
        copied = CONTENT[: 2 * MiB] if n_commits else bytes(2 * MiB)
        await check_content(tree, copied + theirs.ljust(2 * MiB, b"\0"))

    with_mount(work)


def test_copy_in_several_commits_includes_blocks(monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        await tree.write("/f", CONTENT)
        for start in range(5, len(CONTENT), 400 * KiB):
            await write_at(tree, start, b"block")
        await tree.write("/copy", b"")
        assert await copy(kernel, await open_name(kernel, "f"), await open_name(kernel, "copy")) == len(
            CONTENT
        )
        await check_content(tree, await tree.read("/copy"))
        assert await tree.check() == ([], 0)

    monkeypatch.setattr(seek_and_copy, "COMMIT_KEYS_MAX", 2)
    with_mount(work)


def test_source_that_has_grown_is_not_shared(monkeypatch) -> None:
    """The target would hold the new bytes beyond its end."""

    async def work(kernel, tree, *_) -> None:
        await tree.write("/f", b"old")
        await tree.write("/copy", b"")
        handles = [await open_name(kernel, name) for name in ("f", "copy")]
        await delay_reports(kernel, monkeypatch)
        await write_at(tree, 3, b"new")
        with pytest.raises(OSError, match="not supported"):
            await copy(kernel, *handles)

    with_mount(work)


# --- attributes


async def open_lagging(kernel, tree, monkeypatch) -> tuple[int, int]:
    """Return the node and a handle of a new file, whose later changes are not reported to the mount."""
    await tree.write("/f", b"old")
    await delay_reports(kernel, monkeypatch)
    return await kernel.look_up(1, "f"), await open_name(kernel, "f")


def test_attribute_change_with_buffered_writes_keeps_the_other_attributes(monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        node, handle = await open_lagging(kernel, tree, monkeypatch)
        await kernel.write(handle, b"mine")
        await tree.set_attributes("/f", mode=0o600, gid=7, ns=(8, 9))
        await set_attributes(kernel, node, p.VALID_UID | p.VALID_MTIME, uid=5)
        status = await tree.stat("/f")
        assert (stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid) == (0o600, 5, 7)
        assert (status.st_atime_ns, status.st_mtime_ns) == (8, 0)

    with_mount(work)


@pytest.mark.parametrize("had_acl", [False, True])
def test_acl_is_stored_despite_buffered_writes(had_acl, monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        node, handle = await open_lagging(kernel, tree, monkeypatch)
        await kernel.write(handle, b"mine")
        if had_acl:
            await tree.setxattrs("/f", {ACCESS: PROJECT_FILE})
        value = acl("u::6 g::6 o::6")
        await kernel.request(
            FuseOp.SETXATTR, node, p.SETXATTR_IN.pack(len(value), 0), ACCESS.encode(), b"\0", value
        )
        await tree.set_attributes("/f", mode=0o600)
        await kernel.close(handle)
        assert (stat.S_IMODE((await tree.stat("/f")).st_mode), await tree.getxattrs("/f")) == (0o600, {})

    with_mount(work)


@pytest.mark.parametrize("call", ["link", "rename"])
def test_chmod_follows_an_open_file(call, monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        node, _ = await open_lagging(kernel, tree, monkeypatch)
        await getattr(tree, call)("/f", "/g")
        await set_attributes(kernel, node, p.VALID_MODE, mode=0o600)
        assert stat.S_IMODE((await tree.stat("/g")).st_mode) == 0o600

    with_mount(work)


def test_extended_attribute_of_another_client_can_be_removed(monkeypatch) -> None:
    async def work(kernel, tree, *_) -> None:
        node, _ = await open_lagging(kernel, tree, monkeypatch)
        await tree.setxattrs("/f", {"user.a": b"theirs"})
        await kernel.request(FuseOp.REMOVEXATTR, node, b"user.a\0")
        assert not await tree.getxattrs("/f")

    with_mount(work)
