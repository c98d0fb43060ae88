"""`blockstore csi`: the processes of the Kubernetes CSI driver."""

from __future__ import annotations

import signal
from collections.abc import Generator
from contextlib import contextmanager
from importlib.util import find_spec

import click

from blockstore.errors import InvalidRequest
from blockstore_cli.settings import CommandGroup


@click.group(cls=CommandGroup)
def csi() -> None:
    """Provide file trees as Kubernetes volumes."""


def require_grpcio() -> None:
    """Raise InvalidRequest if grpcio is missing. Call this before importing the gRPC server."""
    if find_spec("grpc") is None:
        error = InvalidRequest("The CSI driver requires the grpcio package.")
        error.next_step = "Run: pip install grpcio"
        raise error


@contextmanager
def serve_until_terminated() -> Generator[None]:
    """Treat SIGTERM and Ctrl-C within the block as a normal exit. Call `signal.pause` in a loop inside."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    except KeyboardInterrupt:
        pass
    finally:
        signal.signal(signal.SIGTERM, previous)
