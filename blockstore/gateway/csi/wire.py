"""The subset of the Protocol Buffers encoding (proto3) that CSI uses.

A message is a subclass of `Message` whose fields are annotated with their numbers, as in
`name: Annotated[str, 1] = ""`. A field is an `int` (int32, int64 or enum), a `bool`, a `str`, an optional
message, a tuple of strings or messages, or a `dict[str, str]`.

The decoder skips unknown fields, so newer callers keep working. Undeclared fields, such as secrets, therefore
never reach a log. No message contains itself, which bounds the recursion.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, Literal, get_args, get_origin, get_type_hints

import msgspec

from blockstore.errors import InvalidRequest

_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_LENGTHS: Final = {1: 8, 5: 4}
"""The sizes in bytes of the fixed-width wire types, which only unknown fields can have."""
_VARINT_BYTES_MAX: Final = 10
_UINT64_MASK: Final = (1 << 64) - 1


class Message(msgspec.Struct, frozen=True):
    """Base class of all messages. An instance of the class itself is a message without fields."""


class _MapEntry(Message, frozen=True):
    key: Annotated[str, 1] = ""
    value: Annotated[str, 2] = ""


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    shape: Literal["scalar", "message", "repeated", "map"]
    item_type: type


def encode_message(message: Message) -> bytes:
    """Encode a message. Scalar fields that have their default value are omitted."""
    encoded = bytearray()
    for number, field in _fields_of(type(message)).items():
        value = getattr(message, field.name)
        if field.shape == "map":
            items = [_MapEntry(*entry) for entry in sorted(value.items())]
        elif field.shape == "repeated":
            items = value
        else:
            items = [value] if value else []
        for item in items:
            encoded += _encode_field(number, item)
    return bytes(encoded)


def decode_message[MessageT: Message](message_type: type[MessageT], data: bytes) -> MessageT:
    """Decode a message of the given type.

    Raises:
        InvalidRequest: The data is truncated, or a field has the wrong wire type or is not valid UTF-8.
    """
    fields = _fields_of(message_type)
    occurrences: dict[_Field, list[Any]] = {}
    for number, wire_type, value in _split_fields(data):
        if field := fields.get(number):
            if wire_type != (_VARINT if field.item_type in (int, bool) else _LENGTH_DELIMITED):
                raise _malformed(f"the field {field.name} has wire type {wire_type}")
            occurrences.setdefault(field, []).append(value)
    return message_type(**{field.name: _combine(field, values) for field, values in occurrences.items()})


@cache
def _fields_of(message_type: type[Message]) -> dict[int, _Field]:
    fields = {}
    hints = get_type_hints(message_type, include_extras=True)
    for name in message_type.__struct_fields__:
        hint, number = get_args(hints[name])
        origin = get_origin(hint)
        if origin is dict:
            fields[number] = _Field(name, "map", _MapEntry)
        elif origin is tuple:
            fields[number] = _Field(name, "repeated", get_args(hint)[0])
        elif origin is UnionType:
            fields[number] = _Field(name, "message", get_args(hint)[0])
        else:
            fields[number] = _Field(name, "scalar", hint)
    return fields


def _encode_field(number: int, value: int | str | Message) -> bytes:
    if isinstance(value, int):
        if not -(1 << 63) <= value < 1 << 63:
            raise OverflowError(f"{value} does not fit in an int64.")
        return _encode_varint(number << 3 | _VARINT) + _encode_varint(value & _UINT64_MASK)
    data = value.encode() if isinstance(value, str) else encode_message(value)
    return _encode_varint(number << 3 | _LENGTH_DELIMITED) + _encode_varint(len(data)) + data


def _encode_varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def _decode_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the unsigned value at `offset` and the offset that follows it."""
    value = 0
    for index, byte in enumerate(data[offset : offset + _VARINT_BYTES_MAX]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80 and value <= _UINT64_MASK:
            return value, offset + index + 1
        if byte < 0x80:
            break
    raise _malformed("an integer is truncated or exceeds 64 bits")


def _split_fields(data: bytes) -> Iterator[tuple[int, int, int | bytes]]:
    """Yield the number, wire type and raw value of each field."""
    offset = 0
    while offset < len(data):
        tag, offset = _decode_varint(data, offset)
        number, wire_type = tag >> 3, tag & 7
        if number == 0:
            raise _malformed("a field has the number 0")
        if wire_type == _VARINT:
            value, offset = _decode_varint(data, offset)
            yield number, wire_type, value
            continue
        if wire_type == _LENGTH_DELIMITED:
            length, offset = _decode_varint(data, offset)
        elif wire_type in _FIXED_LENGTHS:
            length = _FIXED_LENGTHS[wire_type]
        else:
            raise _malformed(f"field {number} has wire type {wire_type}")
        if offset + length > len(data):
            raise _malformed(f"field {number} is truncated")
        yield number, wire_type, data[offset : offset + length]
        offset += length


def _combine(field: _Field, values: list[Any]) -> object:
    """Return a field's value. Of several occurrences, messages are merged and the last scalar wins."""
    if field.shape == "message":
        return decode_message(field.item_type, b"".join(values))
    items = [_decode_item(field, value) for value in values]
    if field.shape == "map":
        return {entry.key: entry.value for entry in items}
    return tuple(items) if field.shape == "repeated" else items[-1]


def _decode_item(field: _Field, value: Any) -> Any:
    if field.item_type is bool:
        return value != 0
    if field.item_type is int:
        return value - (1 << 64) if value >> 63 else value
    if field.item_type is str:
        try:
            return value.decode()
        except UnicodeDecodeError:
            raise _malformed(f"the field {field.name} is not valid UTF-8") from None
    return decode_message(field.item_type, value)


def _malformed(reason: str) -> InvalidRequest:
    return InvalidRequest(f"The message is malformed: {reason}.")
