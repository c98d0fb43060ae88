"""Decoding of the text files that people write: configuration, credentials, secrets, patterns and names.

Nothing is guessed. A file is UTF-8 unless a byte order mark declares another Unicode encoding.
"""

from __future__ import annotations

import codecs
import io
from collections.abc import Mapping
from typing import Final

UTF_16_MARKS: Final = {codecs.BOM_UTF16_LE: "UTF-16", codecs.BOM_UTF16_BE: "UTF-16"}
# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
WIDE_MARKS: Final = {codecs.BOM_UTF32_LE: "UTF-32", codecs.BOM_UTF32_BE: "UTF-32", **UTF_16_MARKS}
NOT_MARKED: Final = "it contains NUL characters and may be UTF-16 without a byte order mark; save it as UTF-8"


def decode_text_file(
    content: bytes, *, is_exact: bool = False, marks: Mapping[bytes, str] = WIDE_MARKS
) -> str:
    """Return the text of a file, without its byte order mark and with newlines as line endings.

    Args:
        is_exact: Keep line endings and NUL characters.
        marks: The accepted encodings besides UTF-8, by their byte order marks.

    Raises:
        ValueError: The content is not text. The message names the cause and what to do.
    """
    encoding = next((name for mark, name in marks.items() if content.startswith(mark)), "UTF-8")
    try:
        text = content.decode("utf-8-sig" if encoding == "UTF-8" else encoding)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        raise ValueError(f"line {line} is not valid {encoding}; save the file as UTF-8") from None
    if is_exact:
        return text
    if "\0" in text:
        raise ValueError(NOT_MARKED)
    return io.StringIO(text, newline=None).read()
