"""Two jobs share a Hugging Face cache through two mounts. `make programs` installs `datasets`."""

import importlib.util
import os
import subprocess
import sys

import pytest

from tests.support.mounts.fixtures import home_mount, mount, namespace, store_path  # noqa: F401
from tests.support.waiting import LIMIT_SECONDS

JOB = """
import sys, datasets
def pause(message):
    print(message, flush=True)
    input()
def double(row, index):
    if index == 0:
        pause("mapping")
    return {"text": row["text"] * 2}
source = datasets.load_dataset("text", data_files=sys.argv[1], split="train")
mapped = source.map(double, with_indices=True)
pause("mapped")
print(mapped.cache_files[0]["filename"].rpartition("/")[2], sum(len(text) for text in mapped["text"]))
"""


@pytest.mark.skipif(not importlib.util.find_spec("datasets"), reason="`make programs` installs it")
def test_both_jobs_finish_the_same_map(home_mount, mount, store_path, tmp_path):  # noqa: F811
    (tmp_path / "lines.txt").write_text(f"{'x' * 1_000}\n" * 5_000)
    jobs = []
    try:
        for mounted in (home_mount, mount(store_path, "home")):
            environment = os.environ | {"HF_HOME": str(mounted.directory / "hf"), "HF_HUB_OFFLINE": "1"}
            command = [sys.executable, "-c", JOB, tmp_path / "lines.txt"]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            jobs.append(subprocess.Popen(command, env=environment, text=True, **pipes))
            assert jobs[-1].stdout.readline() == "mapping\n"
        for job in jobs:  # The second one renames its result over the file that the first one has mapped.
            print(file=job.stdin, flush=True)
            assert job.stdout.readline() == "mapped\n"
        outputs = [job.communicate("\n", LIMIT_SECONDS)[0] for job in jobs]
    finally:
        for job in jobs:
            job.kill()
    assert [job.returncode for job in jobs] == [0, 0]
    assert outputs[0] == outputs[1]
    assert outputs[0].split()[1] == "10000000"
