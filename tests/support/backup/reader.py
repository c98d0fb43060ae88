"""An independent backup reader that follows docs/formats/backup.md and uses no blockstore code.

    python reader.py REPOSITORY SECRET NAME TARGET [CLUSTER]

A bucket or file tree is restored to the directory TARGET, a block device to the file TARGET.
"""

import hashlib
import hmac
import json
import os
import re
import stat
import struct
import sys
import unicodedata
from compression import zstd
from functools import partial
from pathlib import Path

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM


def data_key_of(repository, secret):
    text = unicodedata.normalize("NFC", secret.strip())
    if re.fullmatch("[A-Z2-7]{32}", text.replace("-", "").upper()):
        text = text.replace("-", "").upper()
    for path in (repository / "keys").iterdir():
        key_slot = json.loads(path.read_text())
        derived = hashlib.scrypt(
            text.encode(), salt=bytes.fromhex(key_slot["salt"]), n=key_slot["cost"], r=8, p=1, dklen=32,
            maxmem=2**20 + 2048 * key_slot["cost"],
        )  # fmt: skip
        try:
            return AESGCM(derived).decrypt(
                bytes(12), bytes.fromhex(key_slot["wrapped"]), key_slot["repository"].encode()
            )
        except InvalidTag:
            continue
    sys.exit("No file of keys/ takes this secret.")


class EncryptedFile:
    def __init__(self, path, data_key):
        self.content = path.read_bytes()
        assert self.content[:10] == b"BSBACKUP\1\0", path
        self.cipher = AESGCM(hmac.digest(data_key, self.content[:44], "sha256"))

    def frame(self, offset):
        length = int.from_bytes(self.content[offset : offset + 4], "little")
        sealed = self.content[offset + 4 : offset + 4 + length]
        body = self.cipher.decrypt(offset.to_bytes(12, "little"), sealed, None)
        return zstd.decompress(body[1:]) if body[0] else body[1:]


class IndependentReader:
    def __init__(self, path, secret):
        self.path, self.data_key = Path(path), data_key_of(Path(path), secret)

    def open(self, kind, digest):
        return EncryptedFile(self.path / kind / digest.hex()[:2] / digest.hex(), self.data_key)

    def newest(self, bucket, cluster=None):
        folder = hmac.digest(self.data_key, b"volume\0" + bucket.encode(), "sha256")[:16].hex()
        versions = {
            path.name: {"number": 0, "ahead": [], "follows": []}
            | msgpack.unpackb(EncryptedFile(path, self.data_key).frame(44))
            for path in (self.path / "versions" / folder).iterdir()
        }
        versions = {name: version for name, version in versions.items() if version["until"] is None}
        clusters = {version["cluster"] for version in versions.values()}
        for predecessor_id, number, taken in [
            predecessor for version in versions.values() for predecessor in version["follows"]
        ]:
            predecessor_versions = [
                version for version in versions.values() if version["cluster"] == predecessor_id
            ]
            if all(
                version["number"] <= number and (version["number"] or version["taken"] <= taken)
                for version in predecessor_versions
            ):
                clusters.discard(predecessor_id)  # superseded by a successor cluster
        if cluster is None and len(clusters) > 1:
            sys.exit(f"Several stores have it; name one of these clusters: {clusters}")
        own = {cluster if cluster is not None else clusters.pop()}
        for version in versions.values():
            own |= {
                predecessor_id
                for predecessor_id, _, taken in version["follows"]
                if version["cluster"] in own and taken == float("inf")
            }
        versions = {name: version for name, version in versions.items() if version["cluster"] in own}
        top = max(versions.values(), key=lambda version: (version["number"], version["taken"]))
        later = [
            version
            for name, version in versions.items()
            if not version["number"] and version["taken"] >= top["taken"] and name not in top["ahead"]
        ]
        return max(later, key=lambda version: version["taken"], default=top)

    def snapshot(self, volume, name):
        [path] = [entry[4] for entry in self.newest(volume)["snapshots"] if entry[0] == name]
        return msgpack.unpackb(EncryptedFile(self.path / path, self.data_key).frame(44))

    def items(self, version):
        """Yield each key with its metadata and a function that reads its value."""
        seen = set()
        for digest, _, _ in version["listings"]:
            listing = self.open("listings", digest)
            end = int.from_bytes(listing.content[-8:], "little")
            packs, frames, _ = msgpack.unpackb(listing.frame(end))
            for _, offset, _ in frames:
                for key, meta, size, _, ranges in msgpack.unpackb(listing.frame(offset)):
                    if key not in seen and size >= 0:
                        yield key, meta, partial(self.value, ranges, packs)
                    seen.add(key)

    def value(self, ranges, packs):
        parts = []
        for pack, offset, _, start, length in ranges:
            parts.append(self.open("packs", packs[pack][0]).frame(offset)[start : start + length])
        return b"".join(parts)


def restore_bucket(items, target):
    for key, _, value in items:
        path = target / key.decode()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(value())


def restore_device(items, target):
    values = {key: value for key, _, value in items}
    _, size, block_bytes, span_bytes = msgpack.unpackb(values[b"h"]())
    with target.open("wb") as file:
        for key in sorted(key for key in values if key[:1] == b"b"):  # a span's base comes before its blocks
            file.seek(int.from_bytes(key[1:5], "big") * span_bytes + sum(key[5:]) * block_bytes)
            file.write(values[key]() or bytes(block_bytes))
        file.truncate(size)


def restore_tree(items, target):
    entries = {key: (meta, value) for key, meta, value in items}
    restored_paths = {}  # by inode, for hard links

    def restore(key, path):
        numbers = struct.unpack_from("<12q", entries[key][0])
        if not numbers[5]:
            key = b"i" + numbers[0].to_bytes(8, "big")
            numbers = struct.unpack_from("<12q", entries[key][0])
        ino, mode, _, _, size, _, changed, *_, data, _ = numbers
        if ino in restored_paths:
            os.link(restored_paths[ino], path)
        elif stat.S_ISDIR(mode):
            path.mkdir()
            prefix = b"e" + ino.to_bytes(8, "big")
            for name in [item_key[9:] for item_key in entries if item_key.startswith(prefix)]:
                restore(prefix + name, path / os.fsdecode(name))
        elif stat.S_ISLNK(mode):
            path.symlink_to(os.fsdecode(entries[key][1]()))
        elif stat.S_ISREG(mode):
            restored_paths[ino] = path
            with path.open("wb") as file:
                file.write(entries[key][1]())
                prefix = b"d" + data.to_bytes(8, "big")
                for span in [item_key for item_key in entries if item_key.startswith(prefix)]:
                    file.seek(int.from_bytes(span[9:], "big") << 20)
                    file.write(entries[span][1]())
                file.truncate(size)
        if stat.S_ISDIR(mode) or stat.S_ISREG(mode):
            path.chmod(stat.S_IMODE(mode))
            os.utime(path, ns=(changed, changed))

    restore(b"i" + (1).to_bytes(8, "big"), target)


if __name__ == "__main__":
    _, repository, secret, name, target, *cluster = sys.argv
    opened = IndependentReader(repository, secret)
    version = opened.newest(name, *cluster)
    restore = {"bucket": restore_bucket, "block": restore_device, "tree": restore_tree}[version["kind"]]
    restore(opened.items(version), Path(target))
