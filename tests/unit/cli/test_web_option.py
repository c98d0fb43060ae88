"""`s3 serve --web` and `--s3-url`."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

import blockstore
from blockstore.gateway.s3_server import S3GatewayConfig
from blockstore_cli import main
from blockstore_cli.gateways import s3


def test_option_opens_the_web_ui_listener(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def announce_and_exit(serving: object, announce: Callable[[], None], processes: int) -> None:
        announce()

    monkeypatch.setattr(s3, "run_gateway", announce_and_exit)
    monkeypatch.setattr(blockstore, "keep_freed_memory", lambda: None)
    blockstore.open(tmp_path / "store").close()
    arguments = ["s3", "serve", "--listen", "127.0.0.1:0", "--web", "127.0.0.1:0"]
    assert main.run([*arguments, "--store", str(tmp_path / "store"), "--json"]) == 0
    addresses = json.loads(capsys.readouterr().out)
    assert addresses["pages"].startswith("http://127.0.0.1:")
    assert addresses["pages"] != addresses["endpoint"]


def test_s3_url_reaches_the_gateway_or_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    configs: list[S3GatewayConfig] = []

    def record(*arguments, **options) -> S3GatewayConfig:
        configs.append(S3GatewayConfig(*arguments, **options))
        return configs[-1]

    monkeypatch.setattr(s3, "S3GatewayConfig", record)
    monkeypatch.setattr(s3, "run_gateway", lambda *_: None)
    monkeypatch.setattr(blockstore, "keep_freed_memory", lambda: None)
    blockstore.open(tmp_path / "store").close()
    command = ["s3", "serve", "--listen", "127.0.0.1:0", "--store", str(tmp_path / "store"), "--s3-url"]
    assert main.run([*command, "https://s3.test"]) != 0
    assert main.run([*command, "https://s3.test/path", "--web", "127.0.0.1:0"]) != 0
    assert main.run([*command, "https://S3.test/", "--web", "127.0.0.1:0"]) == 0
    assert [config.s3_url for config in configs] == ["https://s3.test"]
