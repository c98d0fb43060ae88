"""A decoder for `aws-chunked` bodies: signed or unsigned chunks, followed by trailing headers.

    SIZE[;chunk-signature=HEX] CRLF  BYTES CRLF   …   0[;chunk-signature=HEX] CRLF  [NAME:VALUE CRLF]…  CRLF

The decoder does no I/O. It returns data before verifying the chunk's signature, so the caller must not commit
anything before `end` succeeds.

Source: Amazon S3 API Reference, "Transferring Payload in Multiple Chunks", "Including Trailing Headers".
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from blockstore.gateway.s3.auth.signature import SignatureChain
from blockstore.gateway.s3.errors import S3Error

LINE_BYTES_MAX: Final = 1_024
TRAILERS_MAX: Final = 8
TRAILER_SIGNATURE: Final = "x-amz-trailer-signature"

_SIZE_LINE = re.compile(r"([0-9a-fA-F]{1,12})(?:;chunk-signature=([0-9a-f]{64}))?")


class AwsChunkedDecoder:
    def __init__(self, chain: SignatureChain | None) -> None:
        """Create a decoder. `chain` is None for unsigned chunks."""
        self.trailers: dict[str, str] = {}
        self._chain = chain
        self._line = b""
        self._take_line = self._take_size
        self._n_left = 0
        self._sha256, self._claimed = hashlib.sha256(), ""

    def feed(self, data: bytes) -> bytes:
        """Decode the next bytes, and return the payload in them, which may be empty."""
        content, at = list[bytes](), 0
        while at < len(data):
            if self._n_left:
                piece = data[at : at + self._n_left]
                content.append(piece)
                at, self._n_left = at + len(piece), self._n_left - len(piece)
                if self._chain is not None:
                    self._sha256.update(piece)
                continue
            end = data.find(b"\n", at) + 1 or len(data)
            self._line, at = self._line + data[at:end], end
            if len(self._line) > LINE_BYTES_MAX:
                raise _malformed("a line is too long")
            if self._line.endswith(b"\n"):
                line, self._line = self._line.rstrip(b"\r\n").decode("latin-1"), b""
                self._take_line(line)
        return b"".join(content)

    def end(self) -> None:
        """Finish decoding. Raise S3Error if the body is incomplete or its signature does not match."""
        if self._take_line != self._take_trailer or self._line:
            raise S3Error("IncompleteBody", "The body ends before its last chunk.")
        if self._chain is not None and self.trailers:
            claimed = self.trailers.pop(TRAILER_SIGNATURE, "")
            text = "".join(f"{name}:{value}\n" for name, value in self.trailers.items())
            self._chain.check_trailer(hashlib.sha256(text.encode("latin-1")).hexdigest(), claimed)

    def _take_size(self, line: str) -> None:
        """Parse a chunk's size line and start that chunk, or the trailer if the size is 0."""
        match = _SIZE_LINE.fullmatch(line)
        if match is None:
            raise _malformed("a chunk does not begin with its size")
        self._n_left, self._claimed, self._sha256 = int(match[1], 16), match[2] or "", hashlib.sha256()
        if self._n_left:
            self._take_line = self._take_chunk_end
        else:
            self._take_chunk_end("")
            self._take_line = self._take_trailer

    def _take_chunk_end(self, line: str) -> None:
        """Check the empty line after a chunk and verify the chunk's signature, if signed."""
        if line:
            raise _malformed("a chunk is longer than its declared size")
        if self._chain is not None:
            self._chain.check_chunk(self._sha256.hexdigest(), self._claimed)
        self._take_line = self._take_size

    def _take_trailer(self, line: str) -> None:
        """Parse and record one trailing header line."""
        if line:
            name, colon, value = line.partition(":")
            if not colon or len(self.trailers) == TRAILERS_MAX:
                raise S3Error("MalformedTrailerError", "The trailer is malformed or has too many headers.")
            self.trailers[name.strip().lower()] = value.strip()


def _malformed(reason: str) -> S3Error:
    """Build the error for an invalid `aws-chunked` body."""
    return S3Error("InvalidRequest", f"Invalid `aws-chunked` body: {reason}.")
