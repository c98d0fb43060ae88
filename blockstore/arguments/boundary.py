"""The check of arguments at the boundary of the public API.

A checked function receives the plain values that its annotations name (`conversion.py`). The conversion runs
in the caller's thread or task before any request is built, so a bad argument fails only its own call.
Annotations are evaluated at a function's first call, which keeps imports fast.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import update_wrapper
from types import FunctionType
from typing import Any, cast

from blockstore.arguments.conversion import (
    UNCHECKED,
    Converter,
    TypeMismatch,
    converter_for,
)
from blockstore.errors import InvalidArgumentType

_PLAIN_CALLS_MAX = 64


def check_arguments[F: Callable[..., Any]](function: F) -> F:
    """Wrap a function, so that it receives plain values and wrong types raise `InvalidArgumentType`."""
    signature = _Signature(function)
    plain_calls = signature.plain_calls

    def call(*args: Any, **kwargs: Any) -> Any:
        shape = (*map(type, args), *kwargs, *map(type, kwargs.values()))
        if shape not in plain_calls:
            args, kwargs = signature.convert(shape, args, kwargs)
        return function(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        shape = (*map(type, args), *kwargs, *map(type, kwargs.values()))
        if shape not in plain_calls:
            args, kwargs = signature.convert(shape, args, kwargs)
        return await function(*args, **kwargs)

    is_async = function.__code__.co_flags & inspect.CO_COROUTINE
    return checked_elsewhere(cast("F", update_wrapper(call_async if is_async else call, function)))


def checked_elsewhere[F: Callable[..., Any]](function: F) -> F:
    """Exempt a method from `check_methods`, because it passes its arguments to a checked method.

    A blocking method that is derived from a checked one inherits this mark.
    """
    vars(function)["_is_checked"] = True
    return function


def check_methods[C: type](cls: C) -> C:
    """Apply `check_arguments` to the public methods that a class itself defines."""
    for name, member in list(vars(cls).items()):
        if not name.startswith("_") and type(member) is FunctionType and not hasattr(member, "_is_checked"):
            setattr(cls, name, check_arguments(member))
    return cls


def convert_argument(converter: Converter, value: object, subject: str) -> Any:
    """Return the plain value, or raise `InvalidArgumentType` with a message that starts with `subject`."""
    try:
        return value if type(value) in converter.plain_types else converter.convert(value)
    except TypeMismatch as mismatch:
        culprit = mismatch.value
    kind = repr(culprit) if culprit is None or type(culprit) in (bool, float) else type(culprit).__name__
    message = f"{subject} must be {converter.description}"
    if culprit is not value:
        raise InvalidArgumentType(f"{message}, but it contains {kind}.")
    description = converter.description.replace("(str or", "str or")
    if type(value) in (str, int) and description.startswith(("a list of str", "a list of int")):
        raise InvalidArgumentType(f"{message}, not {kind}. Pass [{value!r}].")
    raise InvalidArgumentType(f"{message}, not {kind}.")


class _Signature:
    """The converters of one function. It takes no lock, so signal handlers and finalizers can use it."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._parameters: tuple[list[str], dict[str, Converter]] | None = None
        self.plain_calls: set[tuple[object, ...]] = set()
        """The keywords and argument types of earlier calls that had nothing to convert."""

    def _inspect(self) -> tuple[list[str], dict[str, Converter]]:
        """Return the names of the positional parameters, and the converter of each parameter."""
        function = inspect.unwrap(self._function)
        parameters = inspect.signature(self._function).parameters.values()
        return (
            [item.name for item in parameters if item.kind <= item.VAR_POSITIONAL],
            {item.name: _converter_of(item, function) for item in parameters},
        )

    def convert(
        self, shape: tuple[object, ...], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the plain arguments. Python itself reports missing and unknown ones afterward."""
        if self._parameters is None:
            self._parameters = self._inspect()
        positional, converters = self._parameters
        names = [*(positional + positional[-1:] * len(args))[: len(args)], *kwargs]
        values = [*args, *kwargs.values()]
        is_plain = True
        for index, name in enumerate(names):
            converter = converters.get(name, UNCHECKED)
            if converter is not UNCHECKED and type(values[index]) not in converter.plain_types:
                subject = f"The argument `{name}` of {self._function.__name__}()"
                values[index], is_plain = convert_argument(converter, values[index], subject), False
        if is_plain and len(self.plain_calls) < _PLAIN_CALLS_MAX:
            self.plain_calls.add(shape)
        return tuple(values[: len(args)]), dict(zip(kwargs, values[len(args) :], strict=True))


def _converter_of(parameter: inspect.Parameter, function: Callable[..., Any]) -> Converter:
    if parameter.annotation is parameter.empty:
        return UNCHECKED
    try:
        return converter_for(eval(parameter.annotation, function.__globals__))
    except NameError:  # The class is imported only for type checkers, so the function checks the value.
        return UNCHECKED
