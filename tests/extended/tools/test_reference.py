"""The Python reference covers every public name."""

import inspect
import pickle
import pkgutil
import pydoc
import re

import pytest

import blockstore.asyncio
from blockstore import aio, errors
from tests.support.paths import ROOT


def test_reference_pages_list_every_public_name():
    pages = "".join(path.read_text() for path in (ROOT / "docs" / "reference").glob("*.md"))
    listed = [pkgutil.resolve_name(path) for path in re.findall(r"^::: (\S+)$", pages, re.MULTILINE)]
    assert errors in listed
    missing = [
        f"{module.__name__}.{name}"
        for module in (blockstore, aio, blockstore.asyncio)
        for name in module.__all__
        if getattr(module, name) not in (*listed, aio, getattr(errors, name, None))
    ]
    assert missing == []


@pytest.mark.parametrize(
    "module", [blockstore, aio, blockstore.asyncio], ids=["blockstore", "aio", "asyncio"]
)
def test_every_public_class_and_function_has_a_docstring(module):
    public = [getattr(module, name) for name in module.__all__]
    created = [member for member in public if inspect.isclass(member) or inspect.isfunction(member)]
    assert [member.__name__ for member in created if not member.__doc__] == []


def test_blocking_methods_share_async_signatures_and_docstrings():
    delete = blockstore.Bucket.delete
    assert inspect.signature(delete) == inspect.signature(aio.Bucket.delete)
    assert inspect.getdoc(delete) == inspect.getdoc(aio.Bucket.delete)
    assert pickle.loads(pickle.dumps(delete)) is delete
    shown = " ".join(pydoc.plain(pydoc.render_doc(delete)).split())
    assert "( self, name: str, *, if_etag: str | None = None" in shown
