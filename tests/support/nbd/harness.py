"""An NBD gateway in the test's event loop, and an independent client for it."""

from __future__ import annotations

import itertools
import struct
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from blockstore.gateway.nbd.server import NbdListener, serve_nbd, unix_socket
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore
from blockstore.runtime.net.sockets import connect_unix

READ, WRITE, DISCONNECT, FLUSH, TRIM, CACHE, ZERO, STATUS = range(8)
EPERM, EIO, EINVAL, ENOSPC = 1, 5, 22, 28
ACK, UNSUPPORTED, POLICY, INVALID, UNKNOWN = 1, 2**31 + 1, 2**31 + 2, 2**31 + 3, 2**31 + 6


class NbdRejected(Exception):
    """The server rejected an option or request. The first argument is the error code."""


def length_prefixed(text):
    return len(text.encode()).to_bytes(4) + text.encode()


class RawNbdClient:
    def __init__(self, stream):
        self.stream, self._cookies = stream, itertools.count(1)
        self.size = self.flags = 0
        self.holes = []  # The offset and length of every hole chunk received.

    async def take(self, n_bytes):
        data = b""
        while len(data) < n_bytes:
            more = await self.stream.receive_some(n_bytes - len(data))
            if not more:
                raise EOFError
            data += more
        return data

    async def option(self, number, data=b""):
        """Send an option and return the payloads of the replies before the acknowledgment."""
        await self.stream.send_all(b"IHAVEOPT" + struct.pack(">II", number, len(data)) + data)
        replies = []
        while True:
            _, option, kind, length = struct.unpack(">QIII", await self.take(20))
            assert option == number
            payload = await self.take(length)
            if kind >= 2**31:
                raise NbdRejected(kind, payload.decode())
            if kind == ACK:
                return replies
            replies.append(payload)

    async def contexts(self, option, name, *queries):
        replies = await self.option(
            option, length_prefixed(name) + len(queries).to_bytes(4) + b"".join(map(length_prefixed, queries))
        )
        return [reply[4:].decode() for reply in replies]

    async def go(self, name, *contexts, is_structured=True):
        if is_structured:
            await self.option(8)
        if contexts:
            assert await self.contexts(10, name, *contexts) == list(contexts)
        _, self.size, self.flags = struct.unpack(
            ">HQH", (await self.option(7, length_prefixed(name) + b"\0\0"))[0]
        )
        return self

    def request(self, command, offset=0, length=0, data=b"", flags=0):
        return (
            struct.pack(
                ">IHHQQI", 0x25609513, flags, command, next(self._cookies), offset, length or len(data)
            )
            + data
        )

    async def respond(self, n_bytes=0):
        """Receive the next reply and return the payload of each chunk."""
        chunks = []
        while True:
            if await self.take(4) == b"\x67\x44\x66\x98":
                error, _ = struct.unpack(">IQ", await self.take(12))
                if error:
                    raise NbdRejected(error)
                return [bytes(8) + await self.take(n_bytes)]
            is_last, kind, _, length = struct.unpack(">HHQI", await self.take(16))
            chunks.append(await self.take(length))
            if kind >= 2**15:
                raise NbdRejected(int.from_bytes(chunks[-1][:4]))
            if kind == 2:  # A hole is returned in the form of a data chunk.
                offset, n_zeros = struct.unpack(">QI", chunks[-1])
                self.holes.append((offset, n_zeros))
                chunks[-1] = offset.to_bytes(8) + bytes(n_zeros)
            if is_last:
                return chunks

    async def ask(self, command, offset=0, length=0, data=b"", flags=0):
        await self.stream.send_all(self.request(command, offset, length, data, flags))
        return await self.respond(length if command == READ else 0)

    async def read(self, offset, length):
        first, *others = await self.ask(READ, offset, length)
        data = first[8:]
        for chunk in others:
            assert int.from_bytes(chunk[:8]) == offset + len(data)
            data += chunk[8:]
        return data

    async def write(self, offset, data):
        await self.ask(WRITE, offset, data=data)

    async def disconnect(self):
        """Send NBD_CMD_DISC and wait until the server closes the connection."""
        await self.stream.send_all(self.request(DISCONNECT))
        assert not await self.stream.receive_some()

    async def break_off(self):
        """End the connection without NBD_CMD_DISC and wait until the server closes it."""
        await self.stream.send_eof()
        assert not await self.stream.receive_some()

    async def write_together(self, *writes):
        await self.stream.send_all(
            b"".join(self.request(WRITE, offset, data=data) for offset, data in writes)
        )
        for _ in writes:
            await self.respond()

    async def runs(self, state, start=0, flags=0):
        """Return the ranges from `start` on that have `state` in the only negotiated context."""
        ranges = []
        while start < self.size:
            [chunk] = await self.ask(STATUS, start, self.size - start, flags=flags)
            extents = list(struct.iter_unpack(">II", chunk[4:]))
            assert len(extents) == 1 or not flags
            for length, extent_state in extents:
                assert length
                if extent_state == state:
                    ranges.append(
                        (ranges.pop()[0] if ranges and ranges[-1][1] == start else start, start + length)
                    )
                start += length
        assert start == self.size
        return ranges


@asynccontextmanager
async def nbd_gateway(store, directory, **options):
    """Run a gateway and yield a connect function. Without an export name, it stops before negotiation."""
    directory.mkdir(exist_ok=True)
    tokens, path = WriterTokenStore(directory), directory / "nbd.sock"
    with tokens.lock(), unix_socket(path, None) as listening:
        async with (
            serve_nbd(store, tokens, [NbdListener(listening, name=str(path))], **options),
            AsyncExitStack() as clients,
        ):

            async def connect(name=None, *contexts, is_structured=True):
                stream = trio.SocketStream(trio.socket.from_stdlib_socket(await connect_unix(str(path))))
                client = RawNbdClient(await clients.enter_async_context(stream))
                assert (await client.take(18)).startswith(b"NBDMAGICIHAVEOPT")
                await stream.send_all((3).to_bytes(4))
                return (
                    client if name is None else await client.go(name, *contexts, is_structured=is_structured)
                )

            yield connect
