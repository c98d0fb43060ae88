"""The release number, which is also reported to peers."""

from __future__ import annotations

from typing import Final

RELEASE: Final = "0.7.0"
