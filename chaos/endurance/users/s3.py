"""The users of the S3 gateway, with boto3's default timeouts and retries."""

from __future__ import annotations

import io
import time
from typing import Any

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.config import Config

from blockstore.ids import KiB, MiB
from chaos.endurance.gateways import S3_ADDRESS
from chaos.endurance.users.base import EnduranceUser, SeededValue, check

MULTIPART = TransferConfig(multipart_threshold=5 * MiB, multipart_chunksize=5 * MiB)
BULK_SIZES = ((KiB, 64 * KiB), (64 * KiB, MiB), (MiB, 5 * MiB), (5 * MiB, 12 * MiB))
BULK_WEIGHTS = (8, 8, 3, 1)
QUEUE_LENGTH = 200
N_DOCUMENTS, N_VERSIONS = 20, 4
LOG_DAYS_MAX = 6
"""A log is due after two days at most. The rest allows for passes that fail during faults."""


class S3User(EnduranceUser):
    """The only writer of a bucket. `objects` is its expected content, oldest key first."""

    def prepare(self) -> None:
        self.s3 = boto3.client(
            "s3", "us-east-1", endpoint_url=f"http://{S3_ADDRESS}", config=Config(proxies={})
        )
        self.s3.meta.events.register_first("needs-retry.s3", self._check_attempt)
        self.objects: dict[str, SeededValue] = {}

    def verify(self) -> None:
        differing = set(self.fetch_keys()) ^ set(self.objects)
        check(not differing, f"The listing is wrong about {sorted(differing)}.")
        for key, value in self.objects.items():
            self.check_object(key, value)
        check(
            not self.s3.list_multipart_uploads(Bucket=self.name).get("Uploads"), "An upload was left behind."
        )

    def next_key(self) -> str:
        return f"{self.counters.n_steps:09.0f}"

    def put(self, key: str, value: SeededValue) -> None:
        if value.size < MULTIPART.multipart_threshold:
            self.s3.put_object(Bucket=self.name, Key=key, Body=value.generate())
        else:
            self.s3.upload_fileobj(io.BytesIO(value.generate()), self.name, key, Config=MULTIPART)
        self.forget(key)
        self.objects[key] = value

    def delete(self, key: str) -> None:
        self.s3.delete_object(Bucket=self.name, Key=key)
        self.forget(key)

    def forget(self, key: str) -> None:
        if key in self.objects:
            self.counters.live_bytes -= self.objects.pop(key).size

    def check_object(self, key: str, value: SeededValue, **options: str) -> None:
        data = self.s3.get_object(Bucket=self.name, Key=key, **options)["Body"].read()
        check(data == value.generate(), f"{key} has the wrong content.")

    def fetch_keys(self) -> list[str]:
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.name)
        return [entry["Key"] for page in pages for entry in page.get("Contents", ())]

    def _check_attempt(
        self, response: Any, caught_exception: Exception | None, operation: Any, **_: object
    ) -> None:
        """Keep retries from hiding errors. The guide announces only status 503 for a put."""
        if caught_exception is not None:
            self.report_error(f"{operation.name} raised {caught_exception!r}")
        elif (status := response[0].status_code) == 503 and operation.name in ("PutObject", "UploadPart"):
            print(f"{time.strftime('%T')} {self.name} retries a put: {response[1].get('Error')}", flush=True)
        elif status >= 500:
            self.report_error(f"{operation.name} returned {status}: {response[1].get('Error')}")


class BulkUser(S3User):
    """Keeps `goal_bytes` in objects of all sizes, and overwrites them at random."""

    def step(self) -> float:
        rng, counters, profile = self.rng, self.counters, self.settings.profile
        goal_bytes = counters.goal_bytes
        if not goal_bytes:
            return 1.0
        value = self.draw_value(*rng.choices(BULK_SIZES, BULK_WEIGHTS)[0])
        is_new = counters.live_bytes < goal_bytes or not self.objects
        self.put(self.next_key() if is_new else rng.choice(list(self.objects)), value)
        if counters.live_bytes < 0.9 * goal_bytes:
            return 0.0
        if rng.random() < 0.2:
            self.check_object(*rng.choice(list(self.objects.items())))
        while counters.live_bytes > goal_bytes:
            self.delete(rng.choice(list(self.objects)))
        return float(value.size / goal_bytes * profile.seconds / (profile.pace_margin * profile.turns))


class QueueUser(S3User):
    """Appends jobs and consumes the first one in the listing, which must skip ever more deleted keys."""

    def step(self) -> float:
        self.put(self.next_key(), self.draw_value(100, 4 * KiB))
        if len(self.objects) <= QUEUE_LENGTH:
            return 0.05
        [head] = self.s3.list_objects_v2(Bucket=self.name, MaxKeys=1)["Contents"]
        key, value = next(iter(self.objects.items()))
        check(head["Key"] == key, f"The queue starts at {head['Key']} instead of {key}.")
        self.check_object(key, value)
        self.delete(key)
        return 0.5


class VersionUser(S3User):
    """Overwrites documents in a versioned bucket, and deletes their oldest versions."""

    def prepare(self) -> None:
        super().prepare()
        self.s3.put_bucket_versioning(Bucket=self.name, VersioningConfiguration={"Status": "Enabled"})
        self._versions: dict[str, list[tuple[str, SeededValue]]] = {}

    def step(self) -> float:
        key, value = f"{self.rng.randrange(N_DOCUMENTS):03}", self.draw_value(0, 60 * KiB)
        response = self.s3.put_object(Bucket=self.name, Key=key, Body=value.generate())
        self.objects[key] = value
        versions = self._versions.setdefault(key, [])
        versions.insert(0, (response["VersionId"], value))
        if len(versions) > N_VERSIONS:
            version, oldest = versions.pop()
            self.check_object(key, oldest, VersionId=version)
            self.s3.delete_object(Bucket=self.name, Key=key, VersionId=version)
            self.counters.live_bytes -= oldest.size
        return 1.0

    def verify(self) -> None:
        super().verify()
        for key, versions in self._versions.items():
            listed = self.s3.list_object_versions(Bucket=self.name, Prefix=key)["Versions"]
            check(
                [entry["VersionId"] for entry in listed] == list(dict(versions)),
                f"{key} has the wrong versions.",
            )
            for version, value in versions:
                self.check_object(key, value, VersionId=version)


class LogUser(S3User):
    """Writes logs that a lifecycle rule must delete, neither early nor much too late."""

    def prepare(self) -> None:
        super().prepare()
        rule = {"Status": "Enabled", "Filter": {"Prefix": "day/"}, "Expiration": {"Days": 1}}
        self.s3.put_bucket_lifecycle_configuration(Bucket=self.name, LifecycleConfiguration={"Rules": [rule]})
        self.put("kept", self.draw_value(KiB, KiB))

    def step(self) -> float:
        self.put(f"day/{self._read_day()}/{self.next_key()}", self.draw_value(KiB, 100 * KiB))
        if self.counters.n_steps % 10 == 0:
            self._check_expiry()
        return 2.0

    def verify(self) -> None:
        self._check_expiry()
        super().verify()

    def _check_expiry(self) -> None:
        listed, today = set(self.fetch_keys()), self._read_day()
        for key in self.objects.keys() - {"kept"}:
            age = today - int(key.split("/")[1])
            if key in listed:
                check(age <= LOG_DAYS_MAX, f"{key} has not expired after {age} days.")
            else:
                check(age >= 2, f"{key} has expired after {age} days.")
                self.forget(key)

    def _read_day(self) -> int:
        return int(time.time() // 86_400) + (self.settings.directory / "calendar").read_bytes()[0]
