"""A bus connection that is reset with many unread messages, as after a partition."""

from __future__ import annotations

import socket
import struct
import subprocess
import sys

import trio

from blockstore.ids import NodeId
from blockstore.runtime.interfaces import BusPeer
from blockstore.runtime.loop.real_clock import RealClock
from blockstore.runtime.net.real_bus import RealBus
from tests.support.waiting import LIMIT_SECONDS, async_wait_for

A, B = NodeId(1), NodeId(2)
BLOCKED_SECONDS = 3.0

LISTENER = f"""
import sys, time, trio
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import BusPeer
from blockstore.runtime.net.real_bus import RealBus
from blockstore.runtime.loop.real_clock import RealClock
heard, ended = [], trio.Event()
def on_message(sender, message):
    if not heard:
        time.sleep({BLOCKED_SECONDS})  # a loop that is busy with something else
    heard.append(bytes(message))
    if heard[-1] == b"end":
        ended.set()
async def main():
    async with RealBus(NodeId(1), on_message, None, lambda key: None, RealClock()) as bus:
        bus.set_peers({{NodeId(2): BusPeer("127.0.0.1", 9)}})
        print(bus.port, flush=True)
        with trio.fail_after({LIMIT_SECONDS}):
            await ended.wait()
trio.run(main)
"""


async def test_reset_after_flood_does_not_abort_process() -> None:
    """Guard against libzmq issue 4364.

    On a broken connection, libzmq aborts if a ZMTP PING follows messages held back by a full queue.
    """
    with spawn() as listener:
        assert listener.stdout is not None
        port = int(await trio.to_thread.run_sync(listener.stdout.readline))
        [server] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        through = server.socket.getsockname()[1]
        async with (
            server,
            RealBus(B, lambda sender, message: None, None, lambda key: None, RealClock()) as bus,
        ):
            bus.set_peers({A: BusPeer("127.0.0.1", through)})
            async with trio.open_nursery() as nursery:
                nursery.start_soon(flood, bus)
                arriving = await server.accept()
                leaving = await trio.open_tcp_stream("127.0.0.1", port)
                with arriving.socket, leaving.socket:
                    await relay_held_up(arriving, leaving)
                nursery.cancel_scope.cancel()
            bus.set_peers({A: BusPeer("127.0.0.1", port)})

            def request_exit() -> int | None:
                bus.send(A, b"end")
                return listener.poll()

            await async_wait_for(request_exit, lambda code: code is not None)
        assert listener.poll() == 0


def spawn() -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", LISTENER], stdout=subprocess.PIPE)


async def flood(bus: RealBus) -> None:
    while True:
        bus.send(A, b"x")
        await trio.sleep(0.02)


async def relay_held_up(arriving: trio.SocketStream, leaving: trio.SocketStream) -> None:
    """Relay traffic, hold it back like a partition, then deliver it in a burst and reset."""
    held: list[bytes | bytearray] = []
    is_cut = False

    async def forward() -> None:
        async for data in arriving:
            if is_cut:
                held.append(data)
            else:
                await leaving.send_all(data)

    async def back() -> None:
        async for data in leaving:
            await arriving.send_all(data)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(forward)
        nursery.start_soon(back)
        await trio.sleep(0.3)
        is_cut = True
        await trio.sleep(1.5)
        await leaving.send_all(b"".join(held))
        await trio.sleep(0.2)
        leaving.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        nursery.cancel_scope.cancel()
