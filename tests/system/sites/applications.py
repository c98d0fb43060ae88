"""An S3 application, a user of a mount and an NBD client, run as `applications.py OWN [EARLIER]`.

Each verifies what it wrote at the site EARLIER, and then writes the name of the site OWN.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import boto3
import pytest
from botocore.config import Config

from tests.support.waiting import wait_until

ENDPOINT = "http://127.0.0.1:9000"
CORS = [{"AllowedMethods": ["GET"], "AllowedOrigins": ["https://example.org"]}]


def is_listening() -> bool:
    """Return True once the gateway responds. It must ignore the bucket's public ACL."""
    with pytest.raises(OSError) as caught:  # noqa: PT011 - either a refused connection or a status.
        build_opener(ProxyHandler({})).open(f"{ENDPOINT}/photos/a-replaced")
    return isinstance(caught.value, HTTPError) and caught.value.code == 403


def use_device(verb: str, site: str) -> None:
    command = f"{verb} -P {ord(site[0])} 7M 64k"
    subprocess.run(["qemu-io", "-f", "raw", "-c", command, "nbd+unix:///vm1?socket=nbd.sock"], check=True)


def main(own: str, earlier: str = "") -> None:
    wait_until(lambda: is_listening() and Path("nbd.sock").exists())
    s3 = boto3.client(
        "s3", "us-east-1", endpoint_url=ENDPOINT, aws_access_key_id="photos-app",
        aws_secret_access_key=Path("photos-app.secret").read_text(), config=Config(proxies={}),
    )  # fmt: skip
    assert s3.get_bucket_cors(Bucket="photos")["CORSRules"] == CORS
    if earlier:
        assert s3.get_object(Bucket="photos", Key="site")["Body"].read() == earlier.encode()
        assert Path("mnt/site").read_text() == earlier
        use_device("read", earlier)
    s3.put_object(Bucket="photos", Key="site", Body=own.encode())
    Path("mnt/site").write_text(own)
    use_device("write", own)


if __name__ == "__main__":
    main(*sys.argv[1:])
