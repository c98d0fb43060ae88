"""Every release decodes an error that carries a next step, and this one decodes theirs."""

import subprocess
import sys

import pytest

from blockstore.codec.frame import FrameWire
from blockstore.errors import PreconditionFailed, etag_mismatch
from blockstore.runtime.interfaces import CLOSING
from tests.support.paths import ROOT
from tests.support.processes.release import released

RELEASES = sorted(path.parent.name for path in ROOT.glob("tests/regression/released/*/cluster.tar.xz"))
ECHO = """
import sys
from blockstore.codec.frame import FrameWire
wire, frame = FrameWire(), sys.stdin.buffer.read()
prefix = wire.parse_prefix(frame)
error = wire.error_of(wire.decode(prefix, frame[wire.prefix_bytes:]))
sys.stdout.buffer.write(wire.encode(prefix.kind, 0, wire.failed(error), 0, 0))
"""


@pytest.mark.parametrize("commit", RELEASES)
def test_error_passes_through_a_release(commit):
    wire, sent = FrameWire(), etag_mismatch("It has changed.")
    frame = wire.encode(CLOSING, 0, wire.failed(sent), 0, 0)
    assert sent.next_step.encode() in frame
    echo = subprocess.check_output([*released(commit), sys.executable, "-c", ECHO], input=frame)
    error = wire.error_of(wire.decode(wire.parse_prefix(echo), echo[wire.prefix_bytes :]))
    assert (type(error), error.fields) == (PreconditionFailed, sent.fields)
