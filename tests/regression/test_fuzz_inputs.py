"""Inputs that once crashed or stalled a decoder."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.regression.fuzz_inputs import kept
from tests.support.fuzz.decoders import DECODERS
from tests.support.fuzz.run import examine


@pytest.mark.parametrize("path", kept(), ids=lambda path: f"{path.parent.name}-{path.name}")
def test_recorded_input_is_decoded_or_refused(path: Path) -> None:
    assert examine(DECODERS[path.parent.name], path.read_bytes()) == ""
