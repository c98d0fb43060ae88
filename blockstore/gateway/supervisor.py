"""Running a gateway as a service: listening sockets, shutdown and pre-forked worker processes.

The parent process only supervises. It forks the workers after opening the sockets, so any free worker accepts
a pending connection, and none is lost when a worker dies. Dead workers are replaced. The workers watch a pipe
to the parent, and exit however the parent terminates.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import socket
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Final

import trio

from blockstore.daemon.setup.node_directory import parse_listen
from blockstore.errors import BlockStoreError, InvalidRequest, Unavailable
from blockstore.runtime.gateway_sockets import format_host_port, is_on_loopback, listen_at
from blockstore.runtime.loop.shutdown_signals import shutdown_signals
from blockstore.runtime.machine.queued_log import queue_log_messages
from blockstore.runtime.machine.service import configure_logging, notify_systemd, raise_descriptor_limit

REPLACE_SECONDS: Final = 1.0
"""The delay before a worker that exited is replaced."""

ServerFactory = Callable[[], AbstractAsyncContextManager[object]]
"""Returns a context manager that opens the store and serves requests until it is exited."""

log = logging.getLogger("blockstore.gateway")


def listen(address: str, refusal: str = "") -> socket.socket:
    """Listen on `host:port`, where port 0 selects a free port.

    If `refusal` is set, an address other than loopback raises InvalidRequest with that explanation.
    """
    is_any = address.endswith(":0")
    host, port = parse_listen(f"{address[:-1]}1" if is_any else address)
    listening = listen_at(host, 0 if is_any else port)
    if refusal and not is_on_loopback(listening):
        listening.close()
        raise InvalidRequest(f"{address} is reachable from other machines. {refusal}")
    return listening


def address_of(listening: socket.socket) -> str:
    """Return the socket's local address as `host:port`."""
    return format_host_port(*listening.getsockname()[:2])


def run_gateway(
    serving: ServerFactory, on_ready: Callable[[], None], n_processes: int = 1, *, is_supervised: bool = False
) -> None:
    """Serve until a termination signal arrives. Errors from opening the store propagate.

    With `is_supervised`, even a single worker is supervised and replaced when it dies.
    """
    configure_logging("WARNING")
    raise_descriptor_limit()

    def notify_ready() -> None:
        on_ready()
        notify_systemd("READY=1")

    if n_processes == 1 and not is_supervised:
        trio.run(_serve, serving, notify_ready, None)
    else:
        _Supervisor(serving).run(n_processes, notify_ready)


async def _serve(serving: ServerFactory, on_ready: Callable[[], None], parent_fd: int | None) -> None:
    """Run a server until a shutdown signal arrives or the parent process exits."""
    with queue_log_messages(), trio.open_signal_receiver(*shutdown_signals()) as signals:
        async with serving():
            on_ready()
            async with trio.open_nursery() as nursery:

                async def until_parent_ends(fd: int) -> None:
                    await trio.lowlevel.wait_readable(fd)
                    nursery.cancel_scope.cancel()

                if parent_fd is not None:
                    nursery.start_soon(until_parent_ends, parent_fd)
                await anext(signals)
                nursery.cancel_scope.cancel()


class _Supervisor:
    def __init__(self, serving: ServerFactory) -> None:
        self._serving = serving
        self._parent_fd, self._alive = os.pipe()
        self._children: dict[int, int] = {}  # PIDs by readiness pipe, which closes when the worker exits

    def run(self, n_processes: int, on_ready: Callable[[], None]) -> None:
        """Fork the workers, supervise them until a shutdown signal, and await their exit."""
        try:
            for signum in shutdown_signals():
                signal.signal(signum, signal.default_int_handler)
            for ready_fd in [self._fork() for _ in range(n_processes)]:
                if not os.read(ready_fd, 1):
                    raise Unavailable("A gateway worker process failed to start.").with_remedy(
                        "See the log above for the cause."
                    )
            on_ready()
            self._supervise()
        except KeyboardInterrupt:
            pass
        finally:
            for signum in shutdown_signals():
                signal.signal(signum, signal.SIG_IGN)
            os.close(self._alive)
            for pid in self._children.values():
                os.waitpid(pid, 0)

    def _supervise(self) -> None:
        """Replace every worker process that exits, indefinitely."""
        while True:
            for ready_fd in select.select(list(self._children), [], [])[0]:
                if not os.read(ready_fd, 1):
                    pid = self._children.pop(ready_fd)
                    os.close(ready_fd)
                    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                    log.warning("worker_restarted pid=%d code=%d", pid, code)
                    time.sleep(REPLACE_SECONDS)
                    self._fork()

    def _fork(self) -> int:
        """Fork a worker and return the pipe that reports its readiness and exit."""
        read_fd, write_fd = os.pipe()
        if pid := os.fork():
            os.close(write_fd)
            self._children[read_fd] = pid
            return read_fd
        code = BlockStoreError.exit_code
        try:
            for fd in (read_fd, self._alive, *self._children):
                os.close(fd)
            trio.run(_serve, self._serving, lambda: _signal_ready(write_fd), self._parent_fd)
            code = 0
        except KeyboardInterrupt:
            code = 0
        except BlockStoreError as error:
            log.error("worker_failed why=%r", str(error))
        except Exception:
            log.exception("process_failed")
        finally:
            os._exit(code)


def _signal_ready(write_fd: int) -> None:
    """Tell the parent process that this worker is ready."""
    with suppress(BrokenPipeError):  # the parent has already exited
        os.write(write_fd, b"!")
