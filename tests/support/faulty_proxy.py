"""A TCP proxy that damages one direction of its first connection. Its kernel still acknowledges bytes."""

import socket
import threading
from contextlib import contextmanager, suppress


def pass_on(data):
    return data


class FaultyProxy:
    """Assign `on_request` or `on_response` to change what the first connection passes on from then on."""

    def __init__(self, target):
        self.on_request = self.on_response = pass_on
        self.n_connections = 0
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._sockets, self._pumps = [], []

    @contextmanager
    def running(self):
        acceptor = threading.Thread(target=self._accept)
        acceptor.start()
        try:
            yield self
        finally:
            self._listener.shutdown(socket.SHUT_RDWR)
            acceptor.join()
            for sock in self._sockets:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
            for pump in self._pumps:
                pump.join()
            for sock in (self._listener, *self._sockets):
                sock.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                self._sockets.append(client := self._listener.accept()[0])
                self._sockets.append(server := socket.create_connection(self._target))
                self.n_connections += 1
                for source, sink, hook in ((client, server, "on_request"), (server, client, "on_response")):
                    arguments = source, sink, hook if self.n_connections == 1 else None
                    self._pumps.append(threading.Thread(target=self._pump, args=arguments))
                    self._pumps[-1].start()

    def _pump(self, source, sink, hook):
        """Forward bytes. A hook returns them, or an iterator of pieces."""
        with suppress(OSError):
            while data := source.recv(1 << 20):
                changed = getattr(self, hook)(data) if hook else data
                for piece in [changed] if isinstance(changed, bytes) else changed:
                    sink.sendall(piece)
        if not (hook and isinstance(getattr(self, hook), StopAfter)):
            with suppress(OSError):
                sink.shutdown(socket.SHUT_WR)


class StopAfter:
    """Passes on some bytes, and then nothing, not even the end of the stream."""

    def __init__(self, n_bytes):
        self._n_bytes = n_bytes

    def __call__(self, data):
        passed = data[: self._n_bytes]
        self._n_bytes -= len(passed)
        return passed


class LengthenRecord:
    """Flips the bit of 128 KiB in the length of the next record, which must begin the next read."""

    _is_done = False

    def __call__(self, data):
        was_done, self._is_done = self._is_done, True
        return data if was_done else bytes([data[0], data[1] ^ 2]) + data[2:]
