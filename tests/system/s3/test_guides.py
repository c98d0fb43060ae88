"""The examples in the S3 and web UI guides work."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import find_free_ports
from tests.support.gateway_guides import read_examples, run_examples
from tests.support.paths import ROOT
from tests.support.s3.certificate import write_certificate
from tests.system.s3.programs import OWN_ENVIRONMENT

pytestmark = pytest.mark.skipif(not shutil.which("curl"), reason="curl is missing")

SECRET = """$(python -c 'import json; print(json.load(open("key.json"))["secret"])')"""


def adapt(script: str) -> str:
    """Substitute free ports, and pass the secret that the reader would copy."""
    first_port = find_free_ports(3)
    ports = {"9000": first_port, "9001": first_port + 1, "9443": first_port + 2}
    script = re.sub(r"(?<=:)9\d{3}\b", lambda match: str(ports[match[0]]), script)
    return script.replace(" --s3", " --s3 --json > key.json").replace("=SECRET", f"={SECRET}")


def test_s3_guide(tmp_path: Path) -> None:
    if not (OWN_ENVIRONMENT / "aws").exists():
        pytest.skip("aws-cli is missing: `make programs` installs it")
    photo = os.urandom(1000)
    (tmp_path / "holiday").mkdir()
    (tmp_path / "holiday/beach.jpg").write_bytes(photo)
    pem, _ = write_certificate(tmp_path)
    shutil.copy(pem, tmp_path / "fullchain.pem")
    (tmp_path / "privkey.pem").touch()  # fullchain.pem already contains the key.
    with blockstore.open(tmp_path / "data") as store:
        store.create_bucket("datasets").put("birds/owl.jpg", b"owl")

    environment = {"PATH": f"{OWN_ENVIRONMENT}:{os.environ['PATH']}", "AWS_EC2_METADATA_DISABLED": "true"}
    run_examples(adapt("".join(read_examples("s3.md").values())), tmp_path, environment)

    assert (tmp_path / "beach.jpg").read_bytes() == photo
    with blockstore.open(tmp_path / "data") as store:
        assert store.bucket("photos").get("2026/beach.jpg") == photo
        assert store.bucket("photos").get("birds/owl.jpg") == b"owl"


def test_web_ui_guide(tmp_path: Path) -> None:
    with blockstore.open(tmp_path / "data") as store:
        photos = store.create_bucket("photos")
        photos.set_versioning(True)
        photos.put("2026/beach.jpg", b"beach")
        version = photos.version_info("2026/beach.jpg").id
        photos.snapshot("monday")
        home = store.create_file_tree("home")
        home.mkdir("/anna")
        home.snapshot("monday")
    cells = re.findall(r"^\| (`/.*?) \|", (ROOT / "docs/guides/web-ui.md").read_text(), re.MULTILINE)
    paths = [path.replace("=ID", f"={version}") for path in re.findall("`(.*?)`", " ".join(cells))]
    assert paths
    paths.append("/b/photos/2026/beach.jpg?open")
    requests = [f"curl -fsS -u anna:{SECRET} -o response 'http://127.0.0.1:9001{path}'\n" for path in paths]
    requests.sort(key=lambda request: "?open" in request)  # The last response is checked below.

    script = "".join([*read_examples("web-ui.md").values(), *requests])
    run_examples(adapt(script), tmp_path, {"BLOCKSTORE": "./data"})

    assert (tmp_path / "response").read_bytes() == b"beach"


def test_minio_guide(tmp_path: Path) -> None:
    """A second gateway stands in for MinIO."""
    if not (OWN_ENVIRONMENT / "aws").exists():
        pytest.skip("aws-cli is missing: `make programs` installs it")
    with blockstore.open(tmp_path / "old") as old:
        old.create_bucket("uploads").put("public/owl.jpg", b"owl")
        old.create_access_key("minioadmin", "admin", secret="choose-a-secret")
    statement = {"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": ["s3:GetObject"]}
    policy = {"Version": "2012-10-17", "Statement": [statement | {"Resource": ["arn:aws:s3:::uploads/*"]}]}
    (tmp_path / "old.json").write_text(json.dumps(policy))
    script = f"""
blockstore s3 serve --store old --listen 127.0.0.1:9100 --allow-public-policies
AWS_ACCESS_KEY_ID=minioadmin AWS_SECRET_ACCESS_KEY=choose-a-secret AWS_DEFAULT_REGION=us-east-1 \\
  aws --endpoint-url http://127.0.0.1:9100 s3api put-bucket-policy --bucket uploads --policy file://old.json
{"".join(read_examples("minio.md").values())}
curl -fsS -o owl.jpg http://127.0.0.1:9000/uploads/public/owl.jpg
"""
    port = find_free_ports(2)
    script = re.sub(r":9([01])00\b", lambda match: f":{port + int(match[1])}", script)
    environment = {"PATH": f"{OWN_ENVIRONMENT}:{os.environ['PATH']}", "AWS_EC2_METADATA_DISABLED": "true"}
    run_examples(script, tmp_path, environment)

    assert (tmp_path / "owl.jpg").read_bytes() == b"owl"
    with blockstore.open(tmp_path / "data") as store:
        assert store.access_key("WEBAPP").secret == "secret-of-the-app"
