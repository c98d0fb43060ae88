"""Typical s3fs usage. The first argument names a function; settings come from the environment."""

import shutil
import sys

import s3fs

fs = s3fs.S3FileSystem()


def send(folder, remote):
    fs.put(f"{folder}/", f"{remote}/", recursive=True)


def fetch(remote, folder):
    fs.get(f"{remote}/", f"{folder}/", recursive=True)


def upload(file, remote):
    with open(file, "rb") as source, fs.open(remote, "wb", block_size=5 << 20) as target:
        shutil.copyfileobj(source, target)


def work(bucket):
    fs.mkdir(bucket)
    fs.pipe(f"{bucket}/a//b", b"two slashes")
    assert fs.cat_file(f"{bucket}/a//b", start=4, end=9) == b"slash"
    assert not fs.exists(f"{bucket}/a/b")
    fs.rm_file(f"{bucket}/a//b")

    log, first = f"{bucket}/logs/größe 1+1.txt", bytes(range(256)) * 24_000
    fs.pipe(log, first)
    with fs.open(log, "ab") as file:  # above 5 MiB, appending uses a server-side part copy
        file.write(b"more")
    with fs.open(log) as file:
        file.seek(-6, 2)
        assert file.read() == b"\xfe\xffmore"
    fs.setxattr(log, colour="red")
    fs.mv(log, f"{bucket}/old/100%.txt")
    assert fs.getxattr(f"{bucket}/old/100%.txt", "colour") == "red"
    fs.touch(f"{bucket}/old/empty")
    assert fs.glob(f"{bucket}/*/*.txt") == [f"{bucket}/old/100%.txt"]
    assert fs.du(bucket) == len(first) + 4
    assert fs.isdir(f"{bucket}/old")
    fs.rm(bucket, recursive=True)
    assert bucket not in fs.ls("", refresh=True)


globals()[sys.argv[1]](*sys.argv[2:])
