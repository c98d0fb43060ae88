"""The memory address of a buffer, for C calls and alignment checks."""

from __future__ import annotations

import ctypes
import mmap

from blockstore.runtime.interfaces import Buffer


class PyBuffer(ctypes.Structure):
    """`Py_buffer` (stable ABI), the only way to get the address of a read-only buffer."""

    _fields_ = (
        ("buf", ctypes.c_void_p),
        ("obj", ctypes.c_void_p),
        ("len", ctypes.c_ssize_t),
        ("itemsize", ctypes.c_ssize_t),
        ("readonly", ctypes.c_int),
        ("ndim", ctypes.c_int),
        ("format", ctypes.c_char_p),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("suboffsets", ctypes.c_void_p),
        ("internal", ctypes.c_void_p),
    )


def address_of(buffer: Buffer) -> int:
    """Return the buffer's address, which is valid until the buffer is freed or resized. Takes 2 us."""
    view = PyBuffer()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(buffer), ctypes.byref(view), 0)
    try:
        return view.buf or 0
    finally:
        ctypes.pythonapi.PyBuffer_Release(ctypes.byref(view))


def allocate_aligned(n_bytes: int, offset: int) -> memoryview:
    """Return more than `n_bytes`, at the position in a page that `offset` has, as direct I/O needs."""
    memory = bytearray(n_bytes + 2 * mmap.PAGESIZE)
    return memoryview(memory)[(offset - address_of(memory)) % mmap.PAGESIZE :]
