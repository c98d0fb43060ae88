"""The fuzz target for S3 lifecycle configurations."""

from __future__ import annotations

from blockstore.gateway.s3.buckets.lifecycle_rules import (
    ROOT,
    lifecycle_rule_element,
    parse_lifecycle_document,
)
from blockstore.gateway.s3.xml_documents import tag

DOCUMENT = (
    b"<LifecycleConfiguration><Rule><ID>a</ID><Filter><And><Prefix>tmp/</Prefix><Tag><Key>k</Key><Value>v"
    b"</Value></Tag><ObjectSizeLessThan>9</ObjectSizeLessThan></And></Filter><Status>Enabled</Status>"
    b"<Expiration><Date>2030-01-01T00:00:00Z</Date></Expiration></Rule><Rule><Prefix/><Status>Disabled"
    b"</Status><Expiration><Days>1</Days></Expiration><AbortIncompleteMultipartUpload><DaysAfterInitiation>2"
    b"</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule></LifecycleConfiguration>"
)


def read_document(data: bytes) -> object:
    rules = parse_lifecycle_document(data)
    assert parse_lifecycle_document(tag(ROOT, *map(lifecycle_rule_element, rules)).encode()) == rules
    return rules
