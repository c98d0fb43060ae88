"""A client's receive buffers, which can become the result of a read without a copy.

A large payload is received into a new `bytes` object, and `Payload.take_bytes` returns that object. The C API
permits filling a `bytes` object that nobody else has seen. A payload that is only read in place is cheaper in
a pooled buffer, so each large payload is expected to be used like the previous one.

By default glibc unmaps large blocks that are freed together, and the page faults cost more than the copy.
Without `keep_freed_memory`, only one payload at a time is therefore received into its result.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Callable
from typing import Final

from blockstore.config import BUFFER_POOL_BYTES_MAX, FRAME_PAYLOAD_BYTES_MAX
from blockstore.ids import KiB
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.interfaces import Payload
from blockstore.runtime.machine.malloc_tuning import is_freed_memory_kept

RESULT_BYTES_MIN: Final = 256 * KiB
"""Copying less than this costs about as much as the calls through `ctypes`."""

_allocate_bytes = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)(
    ("PyBytes_FromStringAndSize", ctypes.pythonapi)
)
_address_of = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(("PyBytes_AsString", ctypes.pythonapi))


class _Window(ctypes.Structure):
    """Writable access to the memory of `owner`, which it keeps alive. One type serves every length."""

    _fields_ = (("memory", ctypes.c_char * FRAME_PAYLOAD_BYTES_MAX),)
    owner: bytes


class ResultPool(BufferPool):
    """A buffer pool for responses. Its large payloads are not always page-aligned."""

    __slots__ = ("_last_window", "expects_result")

    def __init__(self, idle_bytes_max: int = BUFFER_POOL_BYTES_MAX) -> None:
        super().__init__(idle_bytes_max)
        self.expects_result = False
        """Whether the last large payload ended with `take_bytes`."""
        self._last_window: Callable[[], _Window | None] = lambda: None

    def take(self, length: int) -> Payload:
        """Return a writable, uninitialized payload of exactly `length` bytes (at least one)."""
        if not RESULT_BYTES_MIN <= length <= FRAME_PAYLOAD_BYTES_MAX:
            return super().take(length)
        if not self.expects_result or (self._last_window() is not None and not is_freed_memory_kept()):
            pooled = super().take(length)
            return _LargePayload(self, pooled.view, pooled.release, None)
        result: bytes = _allocate_bytes(None, length)
        window = _Window.from_address(_address_of(result))
        window.owner = result
        self._last_window = weakref.ref(window)
        return _LargePayload(self, memoryview(window).cast("B")[:length], lambda: None, result)


class _LargePayload(Payload):
    """A payload that tells its pool how it was used."""

    __slots__ = ("_pool", "_result")

    def __init__(
        self, pool: ResultPool, view: memoryview, on_release: Callable[[], None], result: bytes | None
    ) -> None:
        super().__init__(view, on_release)
        self._pool, self._result = pool, result

    def take_bytes(self) -> bytes:
        data = self._result or bytes(self.view)
        self.release()
        self._pool.expects_result = True
        return data

    def release(self) -> None:
        if self.is_borrowed:
            self._pool.expects_result = False
            self._result = None
            super().release()
