"""What holds for trees holds for mounts: the same tests, through the kernel."""

from __future__ import annotations

from tests.api.trees.test_posix import *  # noqa: F403
