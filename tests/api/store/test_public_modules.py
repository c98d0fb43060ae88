"""Public classes and functions name their public module, however they were first imported."""

import dataclasses
import inspect
import pickle
import typing

import msgspec
import pytest

import blockstore
import blockstore.asyncio
from blockstore import aio

PUBLIC_MODULES = {"blockstore", "blockstore.aio", "blockstore.asyncio", "blockstore.errors"}


@pytest.mark.parametrize("module", [blockstore, aio, blockstore.asyncio], ids=lambda module: module.__name__)
def test_public_definitions_pickle_by_their_public_name_and_keep_their_type_hints(module) -> None:
    for name in module.__all__:
        definition = getattr(module, name)
        if not inspect.ismodule(definition):
            assert definition.__module__ in PUBLIC_MODULES, name
            assert pickle.loads(pickle.dumps(definition)) is definition
            typing.get_type_hints(definition)


@pytest.mark.parametrize("module", [blockstore, aio, blockstore.asyncio], ids=lambda module: module.__name__)
def test_fields_of_public_records_need_no_namespace(module) -> None:
    """Libraries and Python versions disagree about the module in which to evaluate a string annotation."""
    definitions = [getattr(module, name) for name in module.__all__]
    records = [
        definition
        for definition in definitions
        if isinstance(definition, type)
        and (issubclass(definition, msgspec.Struct) or dataclasses.is_dataclass(definition))
    ]
    assert records
    for record in records:
        for name, annotation in inspect.get_annotations(record).items():
            assert not isinstance(annotation, str | typing.ForwardRef), (record, name)
        msgspec.inspect.type_info(record)
