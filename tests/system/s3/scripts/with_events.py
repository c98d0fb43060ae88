"""Listens with minio-py, or parses events from standard input with Amazon's model. Prints their keys."""

import sys

from aws_lambda_powertools.utilities.parser.models import S3Model
from minio import Minio

if sys.argv[1] == "parse":
    for line in sys.stdin:
        (record,) = S3Model.model_validate_json(line).Records
        print(record.eventName, record.s3.object.key, record.s3.object.size)
else:
    host, key, secret, bucket = sys.argv[2:]
    client = Minio(endpoint=host, access_key=key, secret_key=secret, secure=False)
    with client.listen_bucket_notification(bucket_name=bucket, prefix="in/") as events:
        for _ in range(2):
            (record,) = next(events)["Records"]
            print(record["eventName"], record["s3"]["object"]["key"])
