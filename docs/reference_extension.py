"""A Griffe extension that documents the derived blocking methods.

In the source, a derived method is an assignment, so static analysis finds no signature or docstring. Methods
and classes that are decorated with `documented_by` also get their docstrings only at run time.
"""

from __future__ import annotations

import copy
import dataclasses
import importlib
import inspect
import re
from typing import Any

import griffe


class PublicInterface(griffe.Extension):
    def on_module_members(self, *, mod: griffe.Module, **_: object) -> None:
        """Omit the names of `lazy_module` stand-ins from signatures."""
        lazy_names = set(re.findall(r"(\w+) = lazy_module\(", mod.source))
        for cls in mod.members.values() if lazy_names else ():
            for method in cls.members.values() if isinstance(cls, griffe.Class) else ():
                if isinstance(method, griffe.Function):
                    method.returns = _drop_prefixes(method.returns, lazy_names)
                    for parameter in method.parameters:
                        parameter.annotation = _drop_prefixes(parameter.annotation, lazy_names)

    def on_class(self, *, cls: griffe.Class, loader: griffe.GriffeLoader, **_: object) -> None:
        if not cls.path.startswith("blockstore.api.") or ".datasets." in cls.path:  # these import torch
            return
        runtime_class = getattr(importlib.import_module(cls.module.path), cls.name, None)
        if runtime_class is None:
            return
        _use_runtime_docstring(cls, runtime_class, loader)
        if cls.name == "Store" and len(cls.bases) > 1:
            _order_mixin_methods(cls)
        for name, member in list(cls.members.items()):
            method = inspect.getattr_static(runtime_class, name, None)
            if isinstance(member, griffe.Function):
                _use_runtime_docstring(member, method, loader)
            elif isinstance(member, griffe.Attribute) and inspect.isfunction(method):
                wrapped = inspect.unwrap(method)
                source = loader.modules_collection[f"{wrapped.__module__}.{wrapped.__qualname__}"]
                function = griffe.Function(
                    name, parameters=source.parameters, returns=source.returns, lineno=member.lineno
                )
                cls.set_member(name, function)
                if source.docstring:
                    function.docstring = copy.copy(source.docstring)
                    function.docstring.parent = function


def _drop_prefixes(annotation: Any, modules: set[str]) -> Any:
    """Replace each `module.Name` in an annotation with `Name`."""
    if isinstance(annotation, list):
        return [_drop_prefixes(item, modules) for item in annotation]
    if isinstance(annotation, griffe.ExprAttribute):
        return annotation.last if str(annotation.first) in modules else annotation
    if isinstance(annotation, griffe.Expr) and not isinstance(annotation, griffe.ExprName):
        for field in dataclasses.fields(annotation):
            setattr(annotation, field.name, _drop_prefixes(getattr(annotation, field.name), modules))
    return annotation


def _use_runtime_docstring(
    definition: griffe.Class | griffe.Function, runtime_object: object, loader: griffe.GriffeLoader
) -> None:
    """Replace the docstring of a definition that is decorated with `documented_by`."""
    if any(decorator.callable_path.endswith(".documented_by") for decorator in definition.decorators):
        definition.docstring = griffe.Docstring(
            runtime_object.__doc__ or "",
            parent=definition,
            parser=loader.docstring_parser,
            parser_options=loader.docstring_options,
        )


def _order_mixin_methods(cls: griffe.Class) -> None:
    """List inherited methods in the order of the base classes. By default, the last base comes first."""
    for base in cls.resolved_bases:
        for name, member in base.members.items():
            if name not in cls.members:
                position = len(cls.members)  # The reference sorts members by line number.
                cls.set_member(name, griffe.Alias(name, member, lineno=position, inherited=True))
