"""Conversion of a program's values to the plain values that a type annotation names.

A subclass of `str`, `bytes`, `int` or `float`, or a NumPy scalar, becomes the built-in value that it holds.
Containers are copied. The result can be encoded, and using it runs none of the program's code. Callbacks,
files and buffers are passed on unchanged, and ranges are left to the code that knows them.
"""

from __future__ import annotations

import math
import operator
import os
from collections import UserString
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import PosixPath, PurePosixPath
from types import FunctionType, MethodType, NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

from blockstore.arguments.buffers import view_data
from blockstore.config import StallSeconds


class TypeMismatch(Exception):
    """A value, or an item in it, does not have the annotated type."""

    def __init__(self, value: object) -> None:
        super().__init__()
        self.value = value


class Converter(NamedTuple):
    """The conversion for one annotation."""

    description: str
    convert: Callable[[Any], Any]
    """Returns the plain value, or raises `TypeMismatch`."""
    plain_types: frozenset[type] = frozenset()
    """The exact types whose values never need `convert`."""


@dataclass(frozen=True, repr=False)
class PlainPath:
    """The path of a program's own path object. Unlike `pathlib`, it preserves `//` and a trailing slash."""

    text: str

    def __fspath__(self) -> str:
        return self.text

    def __str__(self) -> str:
        return self.text

    def __repr__(self) -> str:
        return repr(self.text)


def _is_bool(value: Any) -> bool:
    """Recognize Python's and NumPy's booleans, without importing NumPy."""
    return type(value) is bool or (
        getattr(getattr(value, "dtype", None), "kind", None) == "b" and getattr(value, "shape", None) == ()
    )


def _to_none(value: object) -> None:
    if value is not None:
        raise TypeMismatch(value)


def _to_str(value: Any) -> str:
    if issubclass(type(value), str):
        return str.__str__(value)  # `str()` would return the name of an enum's member.
    if isinstance(value, str | UserString):  # A proxy, such as a lazy string.
        return value.encode("utf-8", "surrogatepass").decode("utf-8", "surrogatepass")
    raise TypeMismatch(value)


def _to_bytes(value: Any) -> bytes:
    try:
        return bytes(view_data(value))
    except TypeError:
        raise TypeMismatch(value) from None


def _to_int(value: Any) -> int:
    if not _is_bool(value):
        with suppress(TypeError):
            return operator.index(value)
    raise TypeMismatch(value)


def _to_float(value: Any) -> float:
    if isinstance(value, StallSeconds):
        return value
    is_number = hasattr(value, "__float__") or hasattr(value, "__index__")
    if is_number and not isinstance(value, str | bytes) and not _is_bool(value):  # NumPy's text has them too.
        with suppress(TypeError, ValueError, OverflowError):
            number = float(value)
            if not math.isnan(number):
                return operator.index(value) if isinstance(value, int) else number
    raise TypeMismatch(value)


def _to_flag(value: Any) -> object:
    """Keep the truth value, but make only a boolean a `bool`, because dangerous flags accept nothing else."""
    if _is_bool(value):
        return bool(value)
    return value if type(value) in (NoneType, int, str) else int(bool(value))


def _to_strict_flag(value: Any) -> object:
    """Convert a flag that has alternatives, such as a list, which must never be reduced to a truth value."""
    if not (value is None or isinstance(value, int) or _is_bool(value)):
        raise TypeMismatch(value)
    return _to_flag(value)


def _to_path(value: Any) -> PlainPath:
    if not isinstance(value, os.PathLike):
        raise TypeMismatch(value)
    return PlainPath(_to_str(os.fsdecode(value)))


def _to_instance(kind: Any, value: object) -> object:
    if not isinstance(value, kind):
        raise TypeMismatch(value)
    return value


def _apply(converter: Converter, value: object) -> Any:
    return value if type(value) in converter.plain_types else converter.convert(value)


def iterate(value: Any) -> Iterable[Any]:
    """Return an iterator over a collection. A string is refused, because its items would be its letters."""
    if not isinstance(value, str | bytes | bytearray | UserString):
        with suppress(TypeError):
            return iter(value)  # type: ignore[no-any-return]
    raise TypeMismatch(value)


def _to_collection(item: Converter, value: object) -> Iterable[object]:
    items = list(iterate(value))
    if not item.plain_types.issuperset(map(type, items)):
        items = [_apply(item, element) for element in items]
    # Code that needs an order can still refuse a set.
    return set(items) if isinstance(value, set | frozenset) else items


def _to_tuple(fields: Sequence[Converter], value: object) -> tuple[object, ...]:
    items = tuple(iterate(value))
    if len(items) != len(fields):
        raise TypeMismatch(value)
    return tuple(map(_apply, fields, items, strict=False))


def _to_dict(key: Converter, item: Converter, value: Any) -> dict[object, object]:
    if isinstance(value, Mapping):
        return {_apply(key, name): _apply(item, element) for name, element in value.items()}
    if type(value) in (list, tuple, str) and not value:
        return {}
    raise TypeMismatch(value)


def _to_first_match(options: Sequence[Converter], value: object) -> object:
    culprit = value
    for option in options:
        try:
            return _apply(option, value)
        except TypeMismatch as mismatch:
            if mismatch.value is not value:
                culprit = mismatch.value
    raise TypeMismatch(culprit)


UNCHECKED = Converter("any value", lambda value: value)

_SCALARS: Mapping[object, Converter] = {
    NoneType: Converter("None", _to_none, frozenset({NoneType})),
    str: Converter("str", _to_str, frozenset({str})),
    bytes: Converter("bytes", _to_bytes, frozenset({bytes})),
    int: Converter("int", _to_int, frozenset({int})),
    float: Converter("a number", _to_float, frozenset({StallSeconds})),  # A plain float can be NaN.
    bool: Converter("bool", _to_flag, frozenset({bool})),
    memoryview: UNCHECKED,  # Data is not copied, and the method explains what it accepts.
    object: UNCHECKED,
    Any: UNCHECKED,
}


def _any_of(*options: Converter) -> Converter:
    """Return the converter that uses the first option that accepts the value."""
    if UNCHECKED in options:
        return UNCHECKED
    return Converter(
        " or ".join(dict.fromkeys(option.description for option in options if option.description)),
        partial(_to_first_match, options),
        frozenset[type]().union(*(option.plain_types for option in options)),
    )


def converter_for(annotation: Any) -> Converter:
    """Return the converter for an evaluated annotation.

    `Annotated` exempts a value. A class that is not plain data can convert values in the static method
    `_from_argument`.
    """
    origin = get_origin(annotation) or annotation
    if origin in _SCALARS:
        return _SCALARS[origin]
    if origin is Literal:
        return converter_for(type(get_args(annotation)[0]))
    if origin is os.PathLike:
        return Converter("a path", _to_path, frozenset({PosixPath, PurePosixPath}))
    if origin in (Union, UnionType, Iterable, Sequence, tuple, Mapping, dict):
        return _combine(origin, [converter_for(part) for part in get_args(annotation)])
    if origin is Callable:
        return Converter("a function", partial(_to_instance, origin), frozenset({FunctionType, MethodType}))
    if origin is Annotated or not isinstance(annotation, type):
        return UNCHECKED
    if hasattr(annotation, "_from_argument"):
        return Converter(annotation.__name__, annotation._from_argument)
    description = "" if getattr(annotation, "_is_protocol", False) else annotation.__name__
    return Converter(description, partial(_to_instance, annotation), frozenset({annotation}))


def _combine(origin: object, parts: Sequence[Converter]) -> Converter:
    """Return the converter for a union or a container of these parts."""
    names = [part.description for part in parts]
    if origin in (Union, UnionType):
        flag = _SCALARS[bool]
        return _any_of(*(flag._replace(convert=_to_strict_flag) if part is flag else part for part in parts))
    if origin is tuple:
        return Converter(f"({', '.join(names)})", partial(_to_tuple, parts))
    if origin in (Mapping, dict):
        return Converter(f"a mapping of {names[0]} to {names[1]}", partial(_to_dict, *parts))
    items = f"({names[0]})" if " or " in names[0] else names[0]
    return Converter(f"a list of {items}", partial(_to_collection, *parts))
