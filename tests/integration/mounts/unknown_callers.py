"""Runs the CLI so that it cannot see the system calls of its callers, as on Kubernetes."""

from __future__ import annotations

from blockstore.gateway.fuse import lookup_intents
from blockstore_cli import main

if __name__ == "__main__":
    lookup_intents._read_registers = lambda thread: []
    main.main()
