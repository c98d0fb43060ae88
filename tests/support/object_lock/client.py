"""A program that runs the attempts of `table.py` with whichever release it finds on its path.

It reads `[credential, bucket, attempt]` from each line, and prints the error's class and message, or "ok".
"""

import contextlib
import datetime
import functools
import io
import json
import sys
import time
from pathlib import Path

import blockstore
from blockstore_cli.main import run


@functools.cache
def connect(credential):
    return blockstore.connect(sys.argv[1], credentials=credential)


def run_commands(credential, text):
    for line in text.split(";"):
        errors = io.StringIO()
        with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO())), contextlib.redirect_stderr(errors):
            code = run(["--json", "--store", sys.argv[1], "--credentials", credential, *line.split()[1:]])
        if code:
            return f"exit {code}: {errors.getvalue()}"
    return "ok"


def run_python(credential, bucket, text):
    store = connect(credential)
    rule = blockstore.Expiry(date=datetime.date(2020, 1, 1), id="all")
    names = {"blockstore": blockstore, "store": store, "rule": rule, "soon": time.time() + 3_600}
    try:
        exec(text, names | {"key": Path("key"), "bucket": store.bucket(bucket)})
    except blockstore.BlockStoreError as error:
        return f"{type(error).__name__}: {error}"
    return "ok"


if __name__ == "__main__":
    for credential, bucket, text in map(json.loads, sys.stdin):
        is_command = text.startswith("blockstore ")
        print(
            json.dumps(
                run_commands(credential, text) if is_command else run_python(credential, bucket, text)
            ),
            flush=True,
        )
