"""Reed-Solomon erasure coding: any k of the k + m shards reconstruct the others.

The code's matrices are multiplied with bulk data by the fastest available kernel: ISA-L from the pyeclib
wheel, the system's ISA-L, or pure Python. All kernels produce the same bytes, and each is checked against the
portable one before use.

ISA-L is called through ctypes on the caller's buffers, without the GIL. Encoding 4 MiB with ec(4,2) takes 0.2
ms, compared with 15 ms for the portable kernel and 1.2 ms for pyeclib's own functions, which copy every shard
and hold the GIL.

The code is systematic Reed-Solomon as reedsolo defines it (`RSCodec(m, nsize=k + m)`, field 0x11d, first root
2^0): byte i of the k data shards and m parity shards forms one codeword. The code is linear, so the codewords
of the k unit vectors give the columns of the parity matrix. Any k of the k + m rows of [identity; parity] are
invertible, because Reed-Solomon codes are maximum distance separable.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Protocol, cast

import reedsolo

from blockstore.codec import gf256
from blockstore.runtime.disk.buffer_address import PyBuffer

Buffer = bytes | bytearray | memoryview

SHARDS_MAX = 255
_DECODE_TABLES_MAX = 256
"""Cached decode tables per code.

This covers every erasure pattern of ec(4,2) and the common ones of wide codes.
"""


Matrix = tuple[bytes, ...]
"""Rows, one byte for each coefficient."""

_REEDSOLO_CODE = cast(Any, reedsolo.__spec__).loader.get_code(reedsolo.__name__)
"""Read at import, so that computing a matrix opens no file."""


def _create_isolated_codec(k: int, m: int) -> Any:
    """Return reedsolo's codec for ec(k, m), in an instance of that module that nothing else uses.

    reedsolo keeps the field's tables in module globals, which every codec replaces. A lock would not exclude
    a host program that also uses reedsolo, and would not preserve that program's tables.
    """
    namespace: dict[str, Any] = {"__name__": reedsolo.__name__}
    exec(_REEDSOLO_CODE, namespace)
    return namespace["RSCodec"](m, nsize=k + m, prim=gf256.PRIMITIVE_POLYNOMIAL, fcr=0)


@lru_cache(maxsize=64)
def parity_matrix(k: int, m: int) -> Matrix:
    """Return m rows of k coefficients. Parity shard r is the sum of row[r][i] times data shard i."""
    assert k >= 1
    assert m >= 1
    assert k + m <= 255, "a codeword of GF(256) has no more symbols"
    codec = _create_isolated_codec(k, m)
    columns: list[bytes] = []
    for position in range(k):
        unit = bytearray(k)
        unit[position] = 1
        columns.append(bytes(codec.encode(bytes(unit)))[k:])
    return tuple(bytes(column[row] for column in columns) for row in range(m))


def generator_row(k: int, m: int, shard_index: int) -> bytes:
    """Return the coefficients that compute one shard from the data shards."""
    if shard_index < k:
        return bytes(int(position == shard_index) for position in range(k))
    return parity_matrix(k, m)[shard_index - k]


def decode_rows(k: int, m: int, survivors: Sequence[int], targets: Sequence[int]) -> Matrix:
    """Return, for each target shard, the coefficients that compute it from exactly k survivors."""
    assert len(survivors) == k
    inverse = _inverse([generator_row(k, m, survivor) for survivor in survivors])
    return tuple(_row_times(generator_row(k, m, shard), inverse) for shard in targets)


def _row_times(row: bytes, matrix: Sequence[bytes]) -> bytes:
    """Return the product of a row vector and a matrix in GF(2^8)."""
    product = bytearray(len(matrix[0]))
    for factor, line in zip(row, matrix, strict=True):
        if factor:
            for column, value in enumerate(line.translate(gf256.multiplication_table(factor))):
                product[column] ^= value
    return bytes(product)


def _inverse(rows: Sequence[bytes]) -> list[bytes]:
    """Invert a matrix by Gauss-Jordan elimination."""
    size = len(rows)
    work = [bytearray(row + bytes(int(i == line) for i in range(size))) for line, row in enumerate(rows)]
    for column in range(size):
        pivot = next(line for line in range(column, size) if work[line][column])
        work[column], work[pivot] = work[pivot], work[column]
        scaled = work[column].translate(gf256.multiplication_table(gf256.invert(work[column][column])))
        work[column] = scaled
        for line in range(size):
            factor = work[line][column]
            if factor and line != column:
                step = scaled.translate(gf256.multiplication_table(factor))
                work[line] = bytearray(a ^ b for a, b in zip(work[line], step, strict=True))
    return [bytes(line[size:]) for line in work]


class Kernel(Protocol):
    """An implementation of matrix multiplication over GF(256) on byte strings."""

    @property
    def name(self) -> str: ...

    def prepare(self, rows: Matrix) -> Any:
        """Convert the matrix to this kernel's own representation."""
        ...

    def multiply(self, prepared: Any, sources: Sequence[Buffer], outputs: Sequence[bytearray]) -> None:
        """Fill one output per matrix row. All sources and outputs have the same length."""
        ...


class ErasureCode:
    """The erasure code ec(k, m). Instances are thread-safe."""

    def __init__(self, k: int, m: int, kernel: Kernel | None = None) -> None:
        assert k >= 1
        assert m >= 1
        assert k + m <= SHARDS_MAX
        self.k, self.m = k, m
        self.kernel = kernel if kernel is not None else fastest_kernel()
        self._encode_table = self.kernel.prepare(parity_matrix(k, m))
        self._decode_table: Callable[[tuple[int, ...], tuple[int, ...]], Any] = lru_cache(_DECODE_TABLES_MAX)(
            self._prepare_decode
        )

    def encode(self, data: Sequence[Buffer], into: Sequence[bytearray] | None = None) -> list[bytearray]:
        """Return the m parity shards for k data shards of equal length.

        The inputs are neither copied nor modified. `into` supplies m output buffers of that length, because
        allocating them costs three times as much as the arithmetic.
        """
        assert len(data) == self.k
        length = _common_length(data)
        outputs = [bytearray(length) for _ in range(self.m)] if into is None else list(into)
        assert len(outputs) == self.m
        self.kernel.multiply(self._encode_table, data, outputs)
        return outputs

    def reconstruct(self, shards: Mapping[int, Buffer], targets: Sequence[int]) -> list[Buffer]:
        """Reconstruct the requested shards from any k or more shards, or from the same range of each.

        A requested shard that is already in `shards` is returned unchanged.
        """
        assert all(0 <= index < self.k + self.m for index in (*shards, *targets))
        missing = tuple(sorted({index for index in targets if index not in shards}))
        rebuilt: dict[int, Buffer] = {}
        if missing:
            survivors = tuple(sorted(shards)[: self.k])
            assert len(survivors) == self.k, "the caller sees to it that k shards are there"
            sources = [shards[index] for index in survivors]
            length = _common_length(sources)
            outputs = [bytearray(length) for _ in missing]
            self.kernel.multiply(self._decode_table(survivors, missing), sources, outputs)
            rebuilt.update(zip(missing, outputs, strict=True))
        return [rebuilt[index] if index in rebuilt else shards[index] for index in targets]

    def _prepare_decode(self, survivors: tuple[int, ...], missing: tuple[int, ...]) -> Any:
        """Prepare the kernel's matrix that rebuilds the missing shards from the survivors."""
        return self.kernel.prepare(decode_rows(self.k, self.m, survivors, missing))


@lru_cache(maxsize=64)
def erasure_code(k: int, m: int) -> ErasureCode:
    """Return the shared instance of ec(k, m), so that its tables are prepared only once."""
    return ErasureCode(k, m)


@lru_cache(maxsize=1)
def fastest_kernel() -> Kernel:
    """Return the first ISA-L kernel that passes a self-test, or else the portable kernel."""
    for path in isal_candidates():
        with suppress(OSError, AttributeError):  # The library is missing or lacks these functions.
            kernel = IsalKernel(path)
            if _agrees_with_portable(kernel):
                return kernel
    return PortableKernel()


def isal_candidates() -> Iterator[str]:
    """Yield possible paths of ISA-L: the copy in pyeclib's wheel, then the system library."""
    from importlib import metadata  # Imported lazily, because it adds 5 % to startup time.

    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("pyeclib") or ():
            if file.name.startswith("libisal") and ".so" in file.name:
                yield str(file.locate())
    yield "libisal.so.2"


def _agrees_with_portable(kernel: Kernel) -> bool:
    """Return True if the kernel computes the same parity as the portable one on test data."""
    sources = [bytes((position * 7 + shard) & 0xFF for position in range(333)) for shard in range(5)]
    rows = parity_matrix(5, 3)
    results: list[list[bytearray]] = []
    for candidate in (kernel, PortableKernel()):
        outputs = [bytearray(333) for _ in rows]
        candidate.multiply(candidate.prepare(rows), sources, outputs)
        results.append(outputs)
    return results[0] == results[1]


def _common_length(buffers: Sequence[Buffer]) -> int:
    """Return the length in bytes that all buffers must share."""
    lengths = {memoryview(buffer).nbytes for buffer in buffers}
    assert len(lengths) == 1, "the shards of a stripe have one length"
    return lengths.pop()


# --- kernels


class PortableKernel:
    """A pure Python kernel (about 290 MB/s), using `bytes.translate` to multiply and integer XOR to add."""

    name = "portable"

    def prepare(self, rows: Matrix) -> Matrix:
        """Return the matrix unchanged, since this kernel needs no tables."""
        return rows

    def multiply(self, prepared: Matrix, sources: Sequence[Buffer], outputs: Sequence[bytearray]) -> None:
        """Fill `outputs` with the product of the matrix and `sources` in GF(2^8)."""
        columns = [source if isinstance(source, bytes) else bytes(source) for source in sources]
        for row, output in zip(prepared, outputs, strict=True):
            assert len(output) == len(columns[0])
            total = 0
            for factor, column in zip(row, columns, strict=True):
                if factor:
                    product = column if factor == 1 else column.translate(gf256.multiplication_table(factor))
                    total ^= int.from_bytes(product, "little")
            output[:] = total.to_bytes(len(output), "little")


_TABLE_BYTES = 32  # Per coefficient in an ISA-L table.


class IsalKernel:
    """A kernel that calls ISA-L's `ec_encode_data`. Tables are not portable between library builds."""

    def __init__(self, path: str) -> None:
        library = ctypes.CDLL(path)
        self.name = f"isa-l ({path.rpartition('/')[2]})"
        self._init_tables = library.ec_init_tables
        self._init_tables.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)
        self._init_tables.restype = None
        self._encode = library.ec_encode_data
        self._encode.argtypes = (
            ctypes.c_int,
            ctypes.c_int,
            ctypes.c_int,
            ctypes.c_void_p,
            ctypes.c_void_p,
            ctypes.c_void_p,
        )
        self._encode.restype = None
        prototype = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.c_void_p, ctypes.c_int)
        # Propagates Python exceptions.
        self._get_buffer = prototype(("PyObject_GetBuffer", ctypes.pythonapi))
        self._release_buffer = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(
            ("PyBuffer_Release", ctypes.pythonapi)
        )

    def prepare(self, rows: Matrix) -> tuple[int, int, ctypes.Array[ctypes.c_char]]:
        """Return the column count, row count and ISA-L lookup tables of the matrix."""
        k = len(rows[0])
        table = ctypes.create_string_buffer(_TABLE_BYTES * k * len(rows))
        self._init_tables(k, len(rows), b"".join(rows), table)
        return k, len(rows), table

    def multiply(
        self,
        prepared: tuple[int, int, ctypes.Array[ctypes.c_char]],
        sources: Sequence[Buffer],
        outputs: Sequence[bytearray],
    ) -> None:
        """Fill `outputs` with the product of the matrix and `sources`, using ISA-L."""
        k, n_rows, table = prepared
        assert len(sources) == k
        assert len(outputs) == n_rows
        length = len(outputs[0])
        if not length:
            return
        n_held = 0
        held = (PyBuffer * (k + n_rows))()
        start = ctypes.addressof(held)
        step = ctypes.sizeof(PyBuffer)
        try:
            for buffer in (*sources, *outputs):
                # PyBUF_SIMPLE: contiguous bytes or BufferError.
                self._get_buffer(buffer, start + n_held * step, 0)
                n_held += 1
            assert all(view.len == length for view in held)  # ISA-L does no bounds checks.
            addresses = (ctypes.c_void_p * (k + n_rows))(*[view.buf for view in held])
            first = ctypes.addressof(addresses)
            self._encode(length, k, n_rows, table, first, first + k * ctypes.sizeof(ctypes.c_void_p))
        finally:
            for position in range(n_held):
                self._release_buffer(start + position * step)
