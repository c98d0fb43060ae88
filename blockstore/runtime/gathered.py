"""Large results that come in pieces, in memory once: `b"".join` holds them twice while it runs."""

from __future__ import annotations

import io

from blockstore.runtime.interfaces import Buffer


class Gathered:
    """Room for so many bytes, filled from the front."""

    def __init__(self, n_bytes: int) -> None:
        # Nobody else has these zeros, so BytesIO writes in their place, and gives them away without a copy.
        # Their pages take no memory before they are written to.
        self._file = io.BytesIO(bytes(n_bytes))

    def add(self, piece: Buffer) -> None:
        self._file.write(piece)

    def skip(self, n_bytes: int) -> None:
        """They are zeros, and take no memory."""
        self._file.seek(n_bytes, io.SEEK_CUR)

    def take(self) -> bytes:
        """All of it, when the last piece was added."""
        return self._file.getvalue()
