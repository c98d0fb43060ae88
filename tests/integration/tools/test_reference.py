"""`make reference`: whoever looks up a public name finds a page that says what it is."""

import inspect
import pickle
import pydoc
import subprocess
import sys

import pytest

import blockstore.asyncio
from blockstore import aio
from tests.support.paths import ROOT


def test_the_reference_has_every_public_name(tmp_path):
    command = [sys.executable, ROOT / "docs" / "reference.py", tmp_path]
    subprocess.run(command, check=True, capture_output=True, timeout=100)
    for page, module in (
        ("blockstore.html", blockstore),
        ("blockstore/aio.html", aio),
        ("blockstore/asyncio.html", blockstore.asyncio),
    ):
        text = (tmp_path / page).read_text()
        missing = {name for name in module.__all__ if f'id="{name}"' not in text}
        assert missing <= {"aio", "errors"}, "these have pages of their own"
        assert ("async def" in text) == (module is not blockstore)


@pytest.mark.parametrize(
    "module", [blockstore, aio, blockstore.asyncio], ids=["blockstore", "aio", "asyncio"]
)
def test_every_public_class_and_function_says_what_it_is(module):
    public = [getattr(module, name) for name in module.__all__]
    made = [one for one in public if inspect.isclass(one) or inspect.isfunction(one)]
    assert [one.__name__ for one in made if not one.__doc__] == []


def test_blocking_methods_have_the_options_and_words_of_the_async_ones():
    delete = blockstore.Bucket.delete
    assert inspect.signature(delete) == inspect.signature(aio.Bucket.delete)
    assert inspect.getdoc(delete) == inspect.getdoc(aio.Bucket.delete)
    assert pickle.loads(pickle.dumps(delete)) is delete
    assert "(self, name: 'str', *, if_etag: 'str | None' = None" in pydoc.plain(pydoc.render_doc(delete))
