"""The parity matrix neither depends on reedsolo's global tables nor changes them."""

from __future__ import annotations

import sys
import threading
from collections.abc import Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import FrameType

import pytest
import reedsolo

from blockstore.codec.erasure import Matrix, parity_matrix
from tests.support.waiting import LIMIT_SECONDS

K, M = 10, 4
"""A code whose coefficients depend on the field's polynomial. Those of ec(4,2) are too small for that."""

compute_matrix = parity_matrix.__wrapped__
with_other_fields = pytest.mark.parametrize(
    "field", [{"prim": 0x187}, {"prim": 0x409, "c_exp": 10}], ids=["8 bits", "10 bits"]
)


@pytest.fixture(autouse=True)
def restore_default_field() -> Generator[None]:
    yield
    reedsolo.init_tables()


@contextmanager
def paused_computation(function: str) -> Generator[Future[Matrix]]:
    """Compute the matrix in a thread that waits in a function of reedsolo until the block ends."""
    paused, resumed = threading.Event(), threading.Event()

    def pause(frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code.co_name == function:
            paused.set()
            resumed.wait(LIMIT_SECONDS)

    with ThreadPoolExecutor(1, initializer=sys.setprofile, initargs=(pause,)) as pool:
        matrix = pool.submit(compute_matrix, K, M)
        try:
            assert paused.wait(LIMIT_SECONDS)
            yield matrix
        finally:
            resumed.set()


def test_matrix_is_right_while_another_thread_builds_its_tables() -> None:
    expected = compute_matrix(K, M)
    with ExitStack() as stack, paused_computation("rs_generator_poly") as first:
        # The second thread resumes only after the first has finished.
        second = stack.enter_context(paused_computation("gf_mult_noLUT"))
    assert first.result() == second.result() == expected


@with_other_fields
@pytest.mark.parametrize("function", ["gf_mult_noLUT", "rs_generator_poly", "rs_encode_msg"])
def test_matrix_is_right_while_the_program_uses_another_field(field: dict[str, int], function: str) -> None:
    expected = compute_matrix(K, M)
    with paused_computation(function) as matrix:
        reedsolo.init_tables(**field)
    assert matrix.result() == expected


@with_other_fields
def test_program_keeps_its_field(field: dict[str, int]) -> None:
    reedsolo.init_tables(**field)
    codeword = reedsolo.rs_encode_msg(b"message", 4)
    compute_matrix(K, M)
    assert reedsolo.rs_encode_msg(b"message", 4) == codeword
