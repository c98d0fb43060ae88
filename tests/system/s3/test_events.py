"""Events as minio-py and Amazon's parser read them, from `blockstore s3 serve` on an embedded store."""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from types import SimpleNamespace

import blockstore
from tests.support.s3 import harness
from tests.support.waiting import LIMIT_SECONDS, wait_until
from tests.support.webhooks import EventReceiver
from tests.system.s3.gateways import S3GatewayProcess, ServedStore
from tests.system.s3.programs import HERE, _installed_by_make


def test_minio_py_listens_and_amazons_model_accepts_webhooks(tmp_path):
    script = [_installed_by_make("python"), HERE / "scripts" / "with_events.py"]
    served = ServedStore(tmp_path / "store", tmp_path)
    with (
        EventReceiver() as receiver,
        S3GatewayProcess(served) as gateway,
        blockstore.open(tmp_path / "store") as store,
        closing(
            harness.client(gateway.server.port, SimpleNamespace(name=served.key, secret=served.secret))
        ) as s3,
    ):
        arn = store.add_webhook("index", receiver.url, volumes="first").arn
        rule = {"QueueArn": arn, "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"]}
        s3.put_bucket_notification_configuration(
            Bucket="first", NotificationConfiguration={"QueueConfigurations": [rule]}
        )
        bucket, words = (
            store.bucket("first"),
            ["listen", gateway.server.host, served.key, served.secret, "first"],
        )
        with subprocess.Popen([*script, *words], stdout=subprocess.PIPE, text=True) as listener:
            try:
                wait_until(lambda: len(bucket.subscriptions()) == 2 or listener.poll() is not None)
                s3.put_object(Bucket="first", Key="in/a b", Body=b"abc")
                s3.delete_object(Bucket="first", Key="in/a b")
                heard = listener.communicate(timeout=LIMIT_SECONDS)[0].splitlines()
            finally:
                listener.kill()
        assert heard == ["s3:ObjectCreated:Put in/a b", "s3:ObjectRemoved:Delete in/a b"]
        wait_until(lambda: len(bucket.subscriptions()) == 1)
        receiver.wait_for("Delete in/a b")
    lines = "\n".join(map(json.dumps, receiver.documents))
    parsed = subprocess.check_output([*script, "parse"], input=lines, text=True).splitlines()
    assert parsed == ["ObjectCreated:Put in/a+b 3.0", "ObjectRemoved:Delete in/a+b None"]
