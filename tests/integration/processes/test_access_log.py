"""The access log of `s3 serve`, as the container and the Debian unit start it."""

from __future__ import annotations

import json
import os
import re
import runpy
import shlex
import subprocess
import sys

import pytest

import blockstore
from tests.support.paths import ROOT
from tests.support.s3.harness import send
from tests.support.waiting import LIMIT_SECONDS


def container_arguments():
    return runpy.run_path(str(ROOT / "packaging/container/entry.py"))["with_access_log"](["s3", "serve"])


def unit_arguments():
    unit = (ROOT / "packaging/blockstore-s3.service").read_text()
    arguments = shlex.split(re.findall(r"ExecStart=\S+ (.*) \$S3_OPTIONS", unit)[0])
    assert arguments[-1].startswith(f"/var/log/{re.findall('LogsDirectory=(.*)', unit)[0]}/")
    assert f"\n{arguments[-1]} {{" in (ROOT / "packaging/blockstore-s3.logrotate").read_text()
    return [*arguments, "--access-log", "-"]  # as from S3_OPTIONS


@pytest.mark.parametrize(("build_arguments", "n_processes"), [(container_arguments, 2), (unit_arguments, 1)])
def test_every_line_is_written_before_the_gateway_exits(tmp_path, build_arguments, n_processes):
    command = [sys.executable, "-m", "blockstore_cli.main", *build_arguments(), "--listen=127.0.0.1:0"]
    command += [f"--store={tmp_path / 'store'}", f"--processes={n_processes}"]
    with (
        blockstore.open(tmp_path / "store"),
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as gateway,
    ):
        try:
            port = int(re.findall(r"127\.0\.0\.1:(\d+)", gateway.stderr.readline())[0])
            for number in range(50):
                send(port, "GET", f"/bucket/{number}")
        finally:
            gateway.terminate()
        output, _ = gateway.communicate(timeout=LIMIT_SECONDS)
    assert gateway.returncode == 0
    assert sorted(int(json.loads(line)["name"]) for line in output.splitlines()) == list(range(50))


def test_gateway_serves_and_stops_although_nothing_reads_its_output(tmp_path):
    command = [sys.executable, "-m", "blockstore_cli.main", "s3", "serve", "--listen=127.0.0.1:0"]
    command += [f"--store={tmp_path / 'store'}", "--access-log=-"]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with (
        blockstore.open(tmp_path / "store"),
        subprocess.Popen(command, env=os.environ | {"BLOCKSTORE_LOG": "DEBUG"}, **options) as gateway,
    ):
        try:
            port = int(
                next(re.findall(r":(\d+)", line)[0] for line in gateway.stdout if "Serving S3" in line)
            )
            statuses = {send(port, "GET", f"/bucket/{number:0900}").status for number in range(100)}
            gateway.terminate()
            assert (statuses, gateway.wait(LIMIT_SECONDS)) == ({403}, 0)
        finally:
            gateway.kill()
