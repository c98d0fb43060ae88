"""Third-party S3 clients with default settings apart from the endpoint and credentials.

Each has its own home and a clean environment, so none finds real keys, a proxy or cloud metadata.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import boto3
import botocore.config
import pytest

from tests.support.paths import ROOT
from tests.system.s3.gateways import LIMIT_SECONDS, REGION, GatewayEndpoint

HERE = Path(__file__).parent
OWN_ENVIRONMENT = ROOT / ".venv-clients" / "bin"
NODE_ENVIRONMENT = ROOT / ".venv-node"
TOFU_ENVIRONMENT = ROOT / ".venv-tofu"


def environment(home: Path) -> dict[str, str]:
    return {
        "HOME": str(home),
        "TMPDIR": str(home),
        "PATH": os.environ["PATH"],
        "LC_ALL": "C.UTF-8",
        "TZ": os.environ.get("TZ", "UTC"),
        "AWS_EC2_METADATA_DISABLED": "true",
    }


def boto(door: GatewayEndpoint, **config: Any) -> Any:
    """Return a boto3 client in this process, whose environment `conftest.py` has cleaned."""
    return boto3.client(
        "s3",
        endpoint_url=door.endpoint,
        aws_access_key_id=door.key,
        aws_secret_access_key=door.secret,
        region_name=REGION,
        verify=str(door.authority) if door.authority else None,
        config=botocore.config.Config(proxies={}, read_timeout=LIMIT_SECONDS, **config),
    )


class S3ClientProgram:
    """An S3 client program. Calling it returns its output. The test is skipped if it is not installed."""

    def __init__(self, door: GatewayEndpoint, home: Path) -> None:
        self.server, self.home = door, home
        self.seconds = LIMIT_SECONDS
        home.mkdir(exist_ok=True)
        self.environment = environment(home) | {
            "AWS_ACCESS_KEY_ID": door.key,
            "AWS_SECRET_ACCESS_KEY": door.secret,
            "AWS_DEFAULT_REGION": REGION,
            "AWS_REGION": REGION,
            "AWS_ENDPOINT_URL": door.endpoint,
        }
        self.words = self.set_up()

    def set_up(self) -> list[str | Path]:
        """Configure the client and return its command prefix."""
        raise NotImplementedError

    def __call__(self, *arguments: str | Path, fails: bool = False) -> str:
        done = subprocess.run(
            [*self.words, *arguments], env=self.environment, cwd=self.home, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, timeout=self.seconds, check=False,
        )  # fmt: skip
        assert bool(done.returncode) == fails, f"{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
        return done.stderr if fails else done.stdout

    def send(self, folder: Path, remote: str) -> None:
        """Sync `folder` to `remote`, which has the form BUCKET/FOLDER."""
        raise NotImplementedError

    def fetch(self, remote: str, folder: Path) -> None:
        raise NotImplementedError

    def upload(self, file: Path, remote: str) -> None:
        """Upload a file by multipart upload, with sequential parts if the client allows."""
        raise NotImplementedError


class Aws(S3ClientProgram):
    def set_up(self) -> list[str | Path]:
        trust = ["--ca-bundle", self.server.authority] if self.server.authority else []
        return [_installed_by_make("aws"), "--endpoint-url", self.server.endpoint, *trust]

    def send(self, folder: Path, remote: str) -> None:
        self("s3", "sync", "--delete", "--only-show-errors", folder, f"s3://{remote}")

    def fetch(self, remote: str, folder: Path) -> None:
        self("s3", "sync", "--only-show-errors", f"s3://{remote}", folder)

    def upload(self, file: Path, remote: str) -> None:
        (self.home / ".aws").mkdir(exist_ok=True)
        (self.home / ".aws" / "config").write_text("[default]\ns3 =\n  max_concurrent_requests = 1\n")
        self("s3", "cp", "--only-show-errors", file, f"s3://{remote}")


class Rclone(S3ClientProgram):
    def set_up(self) -> list[str | Path]:
        (self.home / "rclone.conf").write_text(
            f"[store]\ntype = s3\nprovider = Other\nendpoint = {self.server.endpoint}\nregion = {REGION}\n"
            f"access_key_id = {self.server.key}\nsecret_access_key = {self.server.secret}\n"
        )
        trust = ["--ca-cert", self.server.authority] if self.server.authority else []
        return [_of_debian("rclone"), "--config", "rclone.conf", *trust]

    def send(self, folder: Path, remote: str) -> None:
        self("sync", folder, f"store:{remote}")

    def fetch(self, remote: str, folder: Path) -> None:
        self("sync", f"store:{remote}", folder)

    def upload(self, file: Path, remote: str) -> None:
        self("copyto", "--s3-upload-cutoff=5M", "--s3-upload-concurrency=1", file, f"store:{remote}")


class S3cmd(S3ClientProgram):
    def set_up(self) -> list[str | Path]:
        (self.home / ".s3cfg").write_text(
            f"[default]\nhost_base = {self.server.host}\nhost_bucket = {self.server.host}\n"
            f"access_key = {self.server.key}\nsecret_key = {self.server.secret}\nbucket_location = {REGION}\n"
            f"use_https = {bool(self.server.authority)}\n"
        )
        trust = [f"--ca-certs={self.server.authority}"] if self.server.authority else []
        return [_of_debian("s3cmd"), *trust]

    def send(self, folder: Path, remote: str) -> None:
        self("sync", "--delete-removed", f"{folder}/", f"s3://{remote}/")

    def fetch(self, remote: str, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self("sync", f"s3://{remote}/", f"{folder}/")

    def upload(self, file: Path, remote: str) -> None:
        self("put", "--multipart-chunk-size-mb=5", file, f"s3://{remote}")


class Restic(S3ClientProgram):
    """The restic client. `at` returns its `--repo` option."""

    def set_up(self) -> list[str | Path]:
        self.environment["RESTIC_PASSWORD"] = "of the test"
        trust = ["--cacert", self.server.authority] if self.server.authority else []
        return [_of_debian("restic"), "--no-cache", *trust]

    def at(self, remote: str) -> str:
        return f"--repo=s3:{self.server.endpoint}/{remote}"


class S3ClientScript(S3ClientProgram):
    """A library, used by a program in `scripts/`."""

    def send(self, folder: Path, remote: str) -> None:
        self("send", folder, remote)

    def fetch(self, remote: str, folder: Path) -> None:
        self("fetch", remote, folder)

    def upload(self, file: Path, remote: str) -> None:
        self("upload", file, remote)

    def trust(self, variable: str) -> None:
        if self.server.authority:
            self.environment[variable] = str(self.server.authority)


class Boto3(S3ClientScript):
    def set_up(self) -> list[str | Path]:
        self.trust("AWS_CA_BUNDLE")
        return [sys.executable, HERE / "scripts" / "with_boto3.py"]


class S3fs(S3ClientScript):
    def set_up(self) -> list[str | Path]:
        self.trust("AWS_CA_BUNDLE")
        return [_installed_by_make("python"), HERE / "scripts" / "with_s3fs.py"]


class Pyarrow(S3ClientScript):
    def set_up(self) -> list[str | Path]:
        if not importlib.util.find_spec("pyarrow"):
            pytest.skip("pyarrow is missing: `make programs` installs it")
        self.trust("SSL_CERT_FILE")
        return [sys.executable, HERE / "scripts" / "with_pyarrow.py"]


class DjangoStorages(S3ClientProgram):
    def set_up(self) -> list[str | Path]:
        return [_installed_by_make("python"), HERE / "scripts" / "with_django.py"]


class MinioPy(S3ClientProgram):
    def set_up(self) -> list[str | Path]:
        return [_installed_by_make("python"), HERE / "scripts" / "with_minio.py"]


class AwsSdkForJavaScript(S3ClientProgram):
    def set_up(self) -> list[str | Path]:
        if not (NODE_ENVIRONMENT / "installed").exists():
            pytest.skip(
                "the AWS SDK for JavaScript is missing: `make programs` installs it if npm is present"
            )
        self.environment["NODE_PATH"] = str(NODE_ENVIRONMENT / "node_modules")
        return [_of_debian("node"), HERE / "scripts" / "with_aws_sdk.cjs"]


class Git(S3ClientProgram):
    """Git with git-annex, in a repository that is also the home directory."""

    def set_up(self) -> list[str | Path]:
        _of_debian("git-annex")
        (self.home / ".gitconfig").write_text("[user]\nname = Test\nemail = test@example.test\n")
        return [_of_debian("git")]


class OpenTofu(S3ClientProgram):
    """OpenTofu, with its configuration in the home directory. It takes providers only from a local mirror."""

    def set_up(self) -> list[str | Path]:
        if not (TOFU_ENVIRONMENT / "installed").exists():
            pytest.skip("OpenTofu is missing: `make programs` installs it if micromamba is present")
        mirror = f'filesystem_mirror {{ path = "{TOFU_ENVIRONMENT / "plugins"}" }}'
        (self.home / ".tofurc").write_text(f"provider_installation {{\n  {mirror}\n}}\n")
        # The absolute path of a provider's Unix socket could exceed the length limit.
        self.environment |= {"TMPDIR": ".", "TF_CLI_ARGS": "-no-color", "TF_INPUT": "0"}
        return [TOFU_ENVIRONMENT / "bin" / "tofu"]


def _installed_by_make(name: str) -> Path:
    if not (OWN_ENVIRONMENT / "aws").exists():
        pytest.skip("the Python S3 clients are missing: `make programs` installs them")
    return OWN_ENVIRONMENT / name


def _of_debian(name: str) -> str:
    return shutil.which(name) or pytest.skip(f"{name} is missing (Debian: apt-get install {name})")
