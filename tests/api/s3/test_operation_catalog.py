"""Every operation of botocore's service model is either implemented or refused with 501."""

from __future__ import annotations

import botocore.session
import pytest

from blockstore.gateway.s3.request import parse_s3_request
from blockstore.gateway.s3.routing import operation_of
from blockstore.runtime.http.messages import HttpRequest
from docs.generate_s3_operations import ALIASES, implemented_roles
from tests.support.s3.harness import raises_s3_error, send

MODEL = botocore.session.get_session().get_service_model("s3")
IMPLEMENTED = set(MODEL.operation_names) & implemented_roles().keys()


def build_request(name, bucket_name, upload_id):
    """Return the method, target and headers of an operation, with its required parameters."""
    operation = MODEL.operation_model(name)
    target = operation.http["requestUri"].replace("{Bucket}", bucket_name).replace("{Key+}", "x")
    parameters, headers = [], {}
    for member in operation.input_shape.required_members if operation.input_shape else ():
        serialization = operation.input_shape.members[member].serialization
        value = upload_id if member == "UploadId" else "1"
        if serialization.get("location") == "querystring":
            parameters.append(f"{serialization['name']}={value}")
        elif serialization.get("location") == "header":
            headers[serialization["name"].lower()] = value
    if target == "/" and name != "ListBuckets":  # The model tells these apart only by the host name.
        parameters.append(f"x-id={name}")
    for parameter in parameters:
        target += f"{'&' if '?' in target else '?'}{parameter}"
    return operation.http["method"], target, headers


def test_implemented_operations_are_dispatched_as_themselves():
    dispatched = {}
    for name in IMPLEMENTED:
        method, target, headers = build_request(name, "bucket", "1")
        path, _, query = target.partition("?")
        call = parse_s3_request(HttpRequest(method, path.encode(), query, headers, False), ())
        dispatched[name] = operation_of(call).api_name
    assert dispatched == {name: ALIASES.get(name, name) for name in IMPLEMENTED}
    # SDKs only presign forms, and listening is MinIO's extension.
    assert implemented_roles().keys() - IMPLEMENTED <= {"PostObject", "ListenBucketNotification"}


def test_all_other_operations_answer_501_and_change_nothing(send_signed, s3, store, bucket):
    empty = store.create_bucket(f"{bucket.name}-empty")
    bucket.put("x", b"original")
    upload = {"Bucket": bucket.name, "Key": "x"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    s3.upload_part(**upload, PartNumber=1, Body=b"part")

    def read_state():
        names = [view.name for view in store.buckets()]
        return names, list(bucket.list()), list(empty.list()), s3.list_parts(**upload)["Parts"]

    before, unexpected = read_state(), {}
    for name in sorted(set(MODEL.operation_names) - IMPLEMENTED):
        for bucket_name in (bucket.name, empty.name, "absent"):
            method, target, headers = build_request(name, bucket_name, upload["UploadId"])
            status = send_signed(
                method, target, b"<Body/>" if method in ("PUT", "POST") else b"", headers
            ).status
            if status != 501:
                unexpected[name] = status
        assert read_state() == before, name
    assert unexpected == {}


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT", "POST", "DELETE"])
@pytest.mark.parametrize("path", ["/", "/{}", "/{}/x"])
def test_operation_of_a_later_model_answers_501(send_signed, bucket, method, path):
    bucket.put("x", b"original")
    assert send_signed(method, f"{path.format(bucket.name)}?future").status == 501
    assert bucket.get("x") == b"original"


def test_empty_parameters_of_browsers_and_listings_select_nothing(send_signed, port, store, bucket):
    store.create_bucket("public").put("font", b"1")
    assert send(port, "GET", "/public/font?iefix").body == b"1"
    assert send_signed("GET", f"/{bucket.name}?delimiter=&marker=&prefix=").status == 200


@pytest.mark.parametrize(
    ("operation", "default"),
    [
        ("get_bucket_accelerate_configuration", {}),
        ("get_bucket_logging", {}),
        ("get_bucket_request_payment", {"Payer": "BucketOwner"}),
    ],
)
def test_unsupported_setting_reads_as_its_default(s3, bucket, operation, default):
    response = getattr(s3, operation)(Bucket=bucket.name)
    del response["ResponseMetadata"]
    assert response == default
    with raises_s3_error("NoSuchBucket"):
        getattr(s3, operation)(Bucket="absent")
