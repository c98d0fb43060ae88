"""The fuzz targets for S3 notification configurations and the URLs of webhooks."""

from __future__ import annotations

from blockstore.codec.messages import WebhookTarget
from blockstore.codec.webhook import parse_receiver
from blockstore.gateway.s3.buckets.notification_rules import configuration_document, parse_configuration

DOCUMENT = (
    b"<NotificationConfiguration><QueueConfiguration><Id>a</Id><Queue>arn:minio:sqs::a:webhook</Queue>"
    b"<Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:Delete</Event><Filter><S3Key><FilterRule>"
    b"<Name>prefix</Name><Value>in/</Value></FilterRule></S3Key></Filter></QueueConfiguration>"
    b"</NotificationConfiguration>"
)
URLS = [b"https://me:p%40ss@[::1]:8443/in?a=b", b"http://receiver.test"]


def read_document(data: bytes) -> object:
    specs = parse_configuration(data)
    assert parse_configuration(configuration_document(specs).body) == specs
    return specs


def read_url(data: bytes) -> object:
    address = parse_receiver(WebhookTarget(data.decode("latin-1"), "", "*"))
    assert (address.path + address.authority + address.authorization).isprintable()
    return address
