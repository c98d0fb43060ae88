"""Typical boto3 usage. The first argument names a function; settings come from the environment."""

import sys
from pathlib import Path

import boto3
from boto3.s3.transfer import TransferConfig

s3 = boto3.client("s3")


def send(folder, remote):
    for path in Path(folder).rglob("*"):
        if path.is_file():
            s3.upload_file(path, *f"{remote}/{path.relative_to(folder)}".split("/", 1))


def fetch(remote, folder):
    bucket, prefix = f"{remote}/".split("/", 1)
    pages = s3.get_paginator("list_objects_v2").paginate(
        Bucket=bucket, Prefix=prefix, PaginationConfig={"PageSize": 3}
    )
    for name in pages.search("Contents[].Key"):
        path = Path(folder, name.removeprefix(prefix))
        path.parent.mkdir(parents=True, exist_ok=True)
        s3.download_file(bucket, name, path)


def upload(file, remote):
    s3.upload_file(file, *remote.split("/", 1), Config=TransferConfig(max_concurrency=1))


globals()[sys.argv[1]](*sys.argv[2:])
