"""Build the container image `blockstore:RELEASE` without a container engine or registry.

Usage: build_image.py DEB ARCHIVE

ARCHIVE is a tar file with one layer. It is an OCI image layout that also contains the `manifest.json` of
`docker save`. `make image` runs this script.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

USER = 10001
VOLUMES = ("data", "join")
"""Mount points that belong to `USER`. A new volume inherits the owner of its mount point."""
SECOND = 10**9
SETTINGS = {
    "User": f"{USER}:{USER}",
    "Env": ["PATH=/usr/bin", "LANG=C.UTF-8"],
    "Entrypoint": ["/usr/bin/tini", "--"],
    "Cmd": ["blockstore-container", "start"],
    "Volumes": {"/data": {}},
    "ExposedPorts": {"7440/tcp": {}, "7441/tcp": {}, "7442/tcp": {}, "9000/tcp": {}, "9001/tcp": {}},
    "Healthcheck": {
        "Test": ["CMD", "blockstore-container", "health"],
        "Interval": 10 * SECOND,
        "Timeout": 10 * SECOND,
        "StartPeriod": 60 * SECOND,
    },
}
"""The image configuration. `make containers` checks that the Dockerfile matches it."""
PLACEHOLDER_REGISTRY = "registry.invalid"
"""The registry in the Kubernetes manifests. It cannot exist, so a node never pulls someone else's image."""
OCI = "application/vnd.oci.image"


def main(deb: Path, archive: Path) -> None:
    version, architecture = (read_deb_field(deb, name) for name in ("Version", "Architecture"))
    with tempfile.TemporaryDirectory() as work:
        root = Path(work, "root")
        if code := subprocess.call([Path(__file__).resolve().with_name("build-root"), deb, root]):
            sys.exit(code)
        layer = pack(root)
    release = version.rpartition("-")[0]
    archive.parent.mkdir(parents=True, exist_ok=True)
    part = archive.with_suffix(".part")
    with tarfile.open(part, "w") as tar:
        for name, content in image_files(layer, release, architecture).items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    part.replace(archive)
    print(f"{archive}: blockstore:{release}, {archive.stat().st_size / 1e6:.0f} MB")


def read_deb_field(deb: Path, name: str) -> str:
    return subprocess.check_output(["dpkg-deb", "--field", deb, name], text=True).strip()


def pack(root: Path) -> bytes:
    def set_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = USER if member.name in VOLUMES else 0
        member.uname = member.gname = ""
        return member

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for path in sorted(root.iterdir()):
            tar.add(path, path.name, filter=set_owner)
    return layer.getvalue()


def image_files(layer: bytes, release: str, architecture: str) -> dict[str, bytes]:
    """Return the archive's files by name. Debian and OCI use the same names for amd64 and arm64."""
    packed = gzip.compress(layer, compresslevel=4, mtime=0)
    rootfs = {"type": "layers", "diff_ids": [digest(layer)]}
    config = to_json({"architecture": architecture, "os": "linux", "config": SETTINGS, "rootfs": rootfs})
    manifest = to_json(
        {
            "schemaVersion": 2,
            "mediaType": f"{OCI}.manifest.v1+json",
            "config": describe(config, "config.v1+json"),
            "layers": [describe(packed, "layer.v1.tar+gzip")],
        }
    )
    tag = f"blockstore:{release}"
    # containerd needs fully qualified names. Compose uses the first, and the Kubernetes manifests the second.
    names = [
        {"org.opencontainers.image.ref.name": tag, "io.containerd.image.name": f"docker.io/library/{tag}"},
        {"io.containerd.image.name": f"{PLACEHOLDER_REGISTRY}/{tag}"},
    ]
    index = [describe(manifest, "manifest.v1+json") | {"annotations": annotations} for annotations in names]
    return {
        "oci-layout": to_json({"imageLayoutVersion": "1.0.0"}),
        "index.json": to_json({"schemaVersion": 2, "manifests": index}),
        "manifest.json": to_json(
            [{"Config": blob_path(config), "RepoTags": [tag], "Layers": [blob_path(packed)]}]
        ),
        **{blob_path(blob): blob for blob in (manifest, config, packed)},
    }


def describe(blob: bytes, kind: str) -> dict[str, object]:
    return {"mediaType": f"{OCI}.{kind}", "digest": digest(blob), "size": len(blob)}


def blob_path(blob: bytes) -> str:
    return "blobs/" + digest(blob).replace(":", "/")


def digest(blob: bytes) -> str:
    return "sha256:" + hashlib.sha256(blob).hexdigest()


def to_json(value: object) -> bytes:
    return json.dumps(value).encode()


if __name__ == "__main__":
    if len(sys.argv) != 3 or not Path(sys.argv[1]).is_file():
        sys.exit("Usage: build_image.py DEB ARCHIVE. Build DEB with `make deb`.")
    main(Path(sys.argv[1]), Path(sys.argv[2]))
