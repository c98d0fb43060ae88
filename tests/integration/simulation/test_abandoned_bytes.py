"""A busy session releases the bytes that it will never commit, and keeps those that it may."""

import pytest
import trio

from blockstore.client.session import VolumeSession
from blockstore.codec.messages import ANY
from blockstore.ids import KiB
from tests.support.simulation.scenario import run

PIECE = bytes(range(256)) * KiB
SETTINGS = {"TRANSFER_PIECE_BYTES": len(PIECE)}


class PausedSource:
    """A stream that pauses after its first piece, and cannot be repeated."""

    known_size = 0

    def __init__(self):
        self.paused, self.resumed, self.has_begun = trio.Event(), trio.Event(), False

    async def read(self, n_bytes):
        if not self.has_begun:
            self.has_begun = True
            return PIECE
        self.paused.set()
        await self.resumed.wait()
        return b""

    async def rewind(self):
        return False

    async def confirm(self, size, crc):
        return True


def session_of(case):
    return VolumeSession(case.bucket._session.cluster, "x")


async def stay_busy(session):
    for _ in range(8):
        await session.send_keepalive(20.0)
        await trio.sleep(1)


def data_chunks(case):
    return {chunk for chunk, entry in case.service("x").state.chunks.entries() if entry.purpose == "data"}


@pytest.mark.parametrize("has_failover", [False, True])
def test_canceled_puts_are_released(has_failover):
    async def script(case):
        session, before = session_of(case), data_chunks(case)
        async with trio.open_nursery() as nursery:
            for source in [PausedSource() for _ in range(4)]:
                nursery.start_soon(session.put, b"big", b"", source, ANY, 20.0)
                await source.paused.wait()
            nursery.cancel_scope.cancel()
        assert len(data_chunks(case) - before) > 8
        if has_failover:
            case.cluster.kill(case.cluster.nodes[0], power=False)
            case.cluster.start(case.cluster.nodes[0])
        await stay_busy(session)
        assert data_chunks(case) == before
        assert await case.has_all_values()

    run("replicated(1)", 1, script, SETTINGS)


def test_unfinished_put_outlasts_later_ones():
    async def script(case):
        session, slow, quick = session_of(case), PausedSource(), PausedSource()
        quick.resumed.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.put, b"slow", b"", slow, ANY, 20.0)
            await slow.paused.wait()
            await session.put(b"quick", b"", quick, ANY, 20.0)
            with trio.move_on_after(1):
                await session.put(b"canceled", b"", PausedSource(), ANY, 20.0)
            await stay_busy(session)
            slow.resumed.set()
        assert (await session.fetch(b"slow", 0, 0, -1, 20.0))[1] == PIECE

    run("replicated(1)", 1, script, SETTINGS)
