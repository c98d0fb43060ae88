"""Messages that show the right form after a missing or superfluous `await` or `async`.

Each error has the type that Python itself raises for the mistake. Type checkers see none of the special
methods, so they still report these mistakes before the program runs.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from functools import update_wrapper
from types import CoroutineType, FunctionType, MethodType
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, cast

from blockstore.arguments.boundary import check_arguments


class NeedsAsyncWith:
    """A base class for async context managers that explains a plain `with`."""

    _usage: ClassVar[str]

    if not TYPE_CHECKING:

        def __enter__(self):
            raise TypeError(f"{type(self).__name__} needs `async with`, not `with`. Write `{self._usage}`.")

        def __exit__(self, *raised):
            """Do nothing. Python looks this method up before it calls `__enter__`."""


class NeedsNoAwait:
    """A base class for the results of plain functions that explains a superfluous `await`."""

    _usage: ClassVar[str]

    if not TYPE_CHECKING:

        def __await__(self):
            raise TypeError(f"{type(self).__name__} cannot be awaited. Write `{self._usage}`.")


def explain_missing_await[F: Callable[..., Any]](usage: str) -> Callable[[F], F]:
    """Return a decorator for an async method whose result is a handle, such as a bucket or a file.

    If the caller uses the coroutine in place of the handle, the error shows `usage`. The decorator adds a
    few calls, so it is not meant for methods that transfer data. It also checks the arguments, because
    `check_methods` wraps only plain functions.
    """

    def decorate(method: F) -> F:
        return cast("F", _HintedMethod(check_arguments(method), usage))

    return decorate


class _HintedMethod:
    """A method that returns a `_HintedCoroutine`, and that `inspect` still takes for a coroutine function."""

    def __init__(self, method: Callable[..., Coroutine[Any, Any, Any]], usage: str) -> None:
        update_wrapper(self, method)
        self._method = method
        self._message = f"The call of {method.__name__}() needs an `await`. Write `{usage}`."

    @property  # type: ignore[misc]  # read-only, unlike the attribute of `object`
    def __class__(self) -> type:
        return FunctionType  # `mock.create_autospec` omits `self` only for functions.

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        return self._method if instance is None else MethodType(self, instance)

    def __call__(self, /, *args: object, **kwargs: object) -> _HintedCoroutine:
        return _HintedCoroutine(self._method(*args, **kwargs), self._message)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._method, name)  # `inspect` reads `__code__` and `__defaults__`.


class _HintedCoroutine(Coroutine[Any, Any, Any]):
    """A proxy for a coroutine that raises `message` when it is used as the coroutine's result."""

    __slots__ = ("__weakref__", "_coroutine", "_message")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], message: str) -> None:
        self._coroutine, self._message = coroutine, message

    @property  # type: ignore[misc]  # read-only, unlike the attribute of `object`
    def __class__(self) -> type:
        return CoroutineType  # `inspect.iscoroutine` must stay true.

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __repr__(self) -> str:
        return repr(self._coroutine)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("_", "cr_")):
            return getattr(self._coroutine, name)
        raise AttributeError(f"A coroutine has no attribute {name!r}. {self._message}")

    def _refuse(self, *_: object) -> NoReturn:
        self.close()  # Otherwise Python would also warn that the coroutine was never awaited.
        raise TypeError(self._message)

    __aenter__ = __aexit__ = __enter__ = __exit__ = __aiter__ = _refuse
