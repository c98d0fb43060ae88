"""One attempt at an S3 operation, through botocore. Only this module's users import botocore.

botocore builds and signs the requests. Its retries, its redirects to other regions and its default checksums
are off. Responses are checked before it parses them, because it would take a web page for an empty listing,
and would lose the order of versions and delete markers.
"""

from __future__ import annotations

import base64
import hashlib
import http.client
import os
import ssl
import threading
from datetime import datetime
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlsplit

from botocore import UNSIGNED
from botocore.awsrequest import AWSResponse
from botocore.config import Config
from botocore.credentials import CredentialResolver
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    CredentialRetrievalError,
    HTTPClientError,
    IncompleteReadError,
    NoCredentialsError,
)
from botocore.exceptions import ConnectionError as ConnectFailure
from botocore.utils import parse_timestamp
from urllib3.exceptions import HTTPError

from blockstore.errors import InvalidRequest
from blockstore.s3_client.credentials import AwsSession
from blockstore.s3_client.responses import (
    EXPIRED_CODES,
    CredentialFailure,
    MalformedResponse,
    NoResponse,
    S3ErrorResponse,
    UntrustedCertificate,
    parse_document,
    parse_error_response,
)
from blockstore.s3_client.settings import S3Settings
from blockstore.s3_client.transport import S3Transport

_STAND_IN_ENDPOINT: Final = "https://s3.invalid"
_BUCKET_KEY_HEADER: Final = "x-amz-server-side-encryption-bucket-key-enabled"
_STAND_IN_BUCKET: Final = "bucket"
"""botocore refuses names that other servers have, such as the host `s3_1` and Ceph's `tenant:bucket`. With an
endpoint, it therefore builds requests for these names, which are replaced before signing."""

_DOCUMENT_OPERATIONS: Final = frozenset(
    {
        "ListObjectsV2",
        "ListObjectVersions",
        "GetBucketVersioning",
        "GetObjectLockConfiguration",
        "GetObjectRetention",
        "GetObjectLegalHold",
        "GetObjectTagging",
        "PutObject",
        "PutObjectRetention",
        "DeleteObject",
    }
)
"""The operations whose response is empty or an XML document."""

_NETWORK_ERRORS: Final = (ConnectFailure, HTTPClientError, IncompleteReadError, HTTPError)


class _SigningClient(NamedTuple):
    client: Any
    credentials: Any  # None for anonymous requests


class S3Client:
    """A thread-safe client of one bucket."""

    def __init__(self, bucket: str, settings: S3Settings, *, allows_profile: bool) -> None:
        self._bucket, self._settings, self._allows_profile = bucket, settings, allows_profile
        self._aws = AwsSession(settings, allows_profile=allows_profile)
        self.endpoint, self.region = self._aws.endpoint, self._aws.region
        self._is_rerouted = bool(self.endpoint) and not settings.is_express
        self._transport = S3Transport(settings, self._aws.ca_bundle)
        self._lock = threading.Lock()
        self._current: _SigningClient | None = None
        self._may_renew = not settings.has_keys and not settings.is_anonymous
        self._is_renewed = False  # since the last success
        self._has_metadata_service = False

    def address(self) -> str:
        """Return the bucket's URL. Unfinished imports are recognized by it, so its form must not change."""
        return self._format_address(self._bucket)

    def _format_address(self, bucket: str) -> str:
        if not self.endpoint:
            return f"https://s3.{self.region}.amazonaws.com/{bucket}"
        if self._settings.is_virtual_hosted:
            return self.endpoint
        if self._aws.addressing_style == "virtual":
            return self.endpoint.replace("://", f"://{bucket}.", 1)
        return f"{self.endpoint}/{bucket}"

    def call(self, operation: str, **parameters: object) -> dict[str, Any]:
        """Call a method of botocore's client on the bucket. Expired credentials are renewed once.

        In the result, `Document` is the root element of an XML response, and `Body` holds an object's bytes.
        An invalid time is None.

        Raises:
            S3Failure: The attempt failed.
            InvalidRequest: botocore refuses the parameters or the configuration.
        """
        signing = self._authenticate()
        try:
            response = self._send(signing.client, operation, parameters)
        except S3ErrorResponse as error:
            if error.code not in EXPIRED_CODES or not self._renew(signing):
                raise
            response = self._send(self._authenticate().client, operation, parameters)
        self._is_renewed = False
        return response

    def _renew(self, expired: _SigningClient) -> bool:
        """Forget the credentials and the profile. Return False if that has already failed to help."""
        with self._lock:
            if self._current is not expired:  # Another thread has done it.
                return True
            if not self._may_renew or self._is_renewed:
                return False
            self._aws = AwsSession(self._settings, allows_profile=self._allows_profile)
            self._current, self._is_renewed = None, True
            return True

    def _authenticate(self) -> _SigningClient:
        """Return a client whose credentials are valid now."""
        with self._lock:
            if self._current is None:
                credentials = None if self._settings.is_anonymous else self._fetch_credentials(None)
                self._current = _SigningClient(self._create_client(credentials), credentials)
            signing = self._current
        if signing.credentials is not None:
            self._fetch_credentials(signing.credentials)
        return signing

    def _fetch_credentials(self, credentials: Any) -> Any:
        """Load the credentials if there are none, and refresh them if they are about to expire."""
        try:
            credentials = credentials or self._aws.load_credentials()
            if credentials is None:
                raise NoCredentialsError()
            credentials.get_frozen_credentials()
        except Exception as error:  # Providers pass on the errors of files, programs, JSON and services.
            raise self._describe_credential_failure(error) from error
        self._has_metadata_service = credentials.method in ("iam-role", "container-role")
        return credentials

    def _describe_credential_failure(self, error: Exception) -> Exception:
        if isinstance(error, _NETWORK_ERRORS):
            failure = _describe_network_error(error)
            if isinstance(failure, NoResponse):
                return NoResponse(f"the service that issues credentials did not respond: {failure}")
            return CredentialFailure(f"the service that issues them failed: {failure}")
        is_transient = self._has_metadata_service  # It has worked before.
        if isinstance(error, ClientError):
            status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
            code = error.response.get("Error", {}).get("Code", "")
            is_transient = status >= 500 or status == 429 or code in ("Throttling", "IDPCommunicationError")
        text = "" if isinstance(error, NoCredentialsError) else str(error)
        if isinstance(error, CredentialRetrievalError):
            text = str(error.kwargs["error_msg"]).strip() or f"{error.kwargs['provider']} failed"
        return CredentialFailure(text, is_transient=is_transient)

    def _create_client(self, credentials: Any) -> Any:
        settings, session = self._settings, self._aws.session
        style = "virtual" if settings.is_virtual_hosted or settings.is_express else self._aws.addressing_style
        options: dict[str, object] = {"use_fips_endpoint": False, "use_dualstack_endpoint": False}
        config = Config(
            signature_version=UNSIGNED if credentials is None else None,
            retries={"mode": "standard", "total_max_attempts": 1},
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            ignore_configured_endpoint_urls=True,
            s3={
                "addressing_style": "path" if self.endpoint else style or "path",
                "payload_signing_enabled": settings.signs_payload,
                "us_east_1_regional_endpoint": "regional",
                **(
                    {"use_accelerate_endpoint": False, "use_dualstack_endpoint": False}
                    if self.endpoint
                    else {}
                ),
            },
            **(options if self.endpoint else {}),
        )
        session.register_component("credential_provider", CredentialResolver([_Loaded(credentials)]))
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_parse_time)
        try:
            client = session.create_client(
                "s3",
                "us-east-1" if self._is_rerouted else self.region,
                endpoint_url=_STAND_IN_ENDPOINT if self._is_rerouted else self.endpoint or None,
                config=config,
            )
        except (BotoCoreError, ValueError) as error:
            raise InvalidRequest(f"Cannot use s3://{self._bucket}: {str(error).rstrip('.')}.") from error
        client.meta.events.register_last("before-call.s3", self._adjust_request)
        client.meta.events.register("before-send.s3", self._exchange)
        client.meta.events.register("after-call.s3", _add_unparsed)
        return client

    def _adjust_request(
        self, model: Any, params: dict[str, Any], context: dict[str, Any], **_: object
    ) -> None:
        headers = params["headers"]
        if self._is_rerouted:
            address = self._format_address(quote(self._bucket, safe=""))
            rest = params["url"].removeprefix(f"{_STAND_IN_ENDPOINT}/{_STAND_IN_BUCKET}")
            params["url"] = address + ("" if urlsplit(address).path or rest.startswith("/") else "/") + rest
            context.setdefault("signing", {})["region"] = self.region
        if self._settings.is_requester_paying:
            headers["x-amz-request-payer"] = "requester"
        if _BUCKET_KEY_HEADER in headers:  # Older releases of botocore capitalize booleans.
            headers[_BUCKET_KEY_HEADER] = str(headers[_BUCKET_KEY_HEADER]).lower()
        # While botocore waits for `100 Continue`, it takes a TLS 1.3 session ticket for the start of a
        # response. It then blocks, without having sent the body, if the server does not respond first.
        headers.pop("Expect", None)
        if model.name == "PutObjectRetention":  # It needs a checksum, and every server knows this one.
            context["checksum"] = {}
            digest = hashlib.md5(params["body"], usedforsecurity=False).digest()
            headers["Content-MD5"] = base64.b64encode(digest).decode()

    def _exchange(self, request: Any, event_name: str, **_: object) -> Any:
        """Send a signed request, and raise for an error before botocore can interpret it."""
        response = self._transport.send(request)
        if response.status_code >= 300:
            region = response.headers.get("x-amz-bucket-region", "")
            raise parse_error_response(response.status_code, response.content, region)
        response.expires = response.headers.pop("Expires", None)  # botocore drops and logs an invalid date.
        is_document = event_name.rpartition(".")[2] in _DOCUMENT_OPERATIONS
        return _DocumentResponse(response) if is_document else response

    def _send(self, client: Any, operation: str, parameters: dict[str, object]) -> dict[str, Any]:
        bucket = _STAND_IN_BUCKET if self._is_rerouted else self._bucket
        try:
            response: dict[str, Any] = getattr(client, operation)(Bucket=bucket, **parameters)
            if (body := response.get("Body")) is not None:
                try:
                    _check_range(response, str(parameters.get("Range", "")))
                    response["Body"] = body.read()
                finally:
                    body.close()  # After a complete read, the connection is already back in its pool.
        except _NETWORK_ERRORS as error:
            failure, bundle = _describe_network_error(error), os.path.expanduser(self._aws.ca_bundle)
            if isinstance(failure, UntrustedCertificate) and bundle and not os.access(bundle, os.R_OK):
                failure = UntrustedCertificate(f"{failure}, and the CA bundle {bundle} cannot be read")
            raise failure from error
        except (ClientError, CredentialRetrievalError, RuntimeError) as error:  # Signing renews credentials.
            raise self._describe_credential_failure(error) from error
        except BotoCoreError as error:
            raise InvalidRequest(f"Cannot use s3://{self._bucket}: {' '.join(str(error).split())}") from error
        except ValueError as error:  # botocore converts the numbers in headers without a check.
            raise MalformedResponse(f"it sent an invalid header ({str(error)[:200]})") from error
        return response


class _Loaded:
    """A credential provider for credentials that are already loaded."""

    METHOD = "loaded"

    def __init__(self, credentials: Any) -> None:
        self._credentials = credentials

    def load(self) -> Any:
        return self._credentials


class _DocumentResponse(AWSResponse):  # type: ignore[misc]
    """A response whose body is already parsed, and which botocore sees as empty."""

    content = b""

    def __init__(self, response: Any) -> None:
        super().__init__(response.url, response.status_code, response.headers, None)
        self.document = parse_document(response.content)


def _add_unparsed(http_response: Any, parsed: dict[str, Any], **_: object) -> None:
    """Add the parts of a response that were hidden from botocore."""
    if isinstance(http_response, _DocumentResponse):
        parsed["Document"] = http_response.document
    elif http_response.expires is not None:
        parsed["ResponseMetadata"]["HTTPHeaders"]["expires"] = http_response.expires


def _parse_time(text: str) -> datetime | None:
    """Return None for an invalid time, which must fail only the requests that need it."""
    try:
        time: datetime = parse_timestamp(text)
    except ValueError, OverflowError, RuntimeError:
        return None
    return time


def _check_range(response: dict[str, Any], requested: str) -> None:
    """Refuse other bytes than those requested, before they are read. The object may end sooner."""
    if not requested:
        return
    start, _, end = requested.removeprefix("bytes=").partition("-")
    if "ContentRange" in response:
        if not response["ContentRange"].startswith(f"bytes {start}-"):
            raise MalformedResponse(f"it sent {response['ContentRange']} for {requested}")
    elif start != "0" or (end and response.get("ContentLength", int(end) + 2) > int(end) + 1):
        raise S3ErrorResponse(501, "NotImplemented", "The server ignores the header Range")


def _describe_network_error(error: Exception) -> Exception:
    cause = _find_root_cause(error)
    if isinstance(cause, ssl.CertificateError) or type(cause).__name__ == "CertificateError":  # or urllib3's
        return UntrustedCertificate(getattr(cause, "verify_message", "") or str(cause))
    if isinstance(cause, ssl.SSLError) and cause.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return MalformedResponse("it does not use TLS, but its URL starts with https://")
    if isinstance(cause, OSError):
        return NoResponse("timed out" if isinstance(cause, TimeoutError) else cause.strerror or str(cause))
    if isinstance(cause, http.client.BadStatusLine | http.client.UnknownProtocol):
        return MalformedResponse("it does not use HTTP")
    if type(cause) is http.client.HTTPException or isinstance(cause, http.client.LineTooLong):
        return S3ErrorResponse(431, "InvalidHeader", f"The headers of the response exceed a limit: {cause}")
    return NoResponse(str(cause))


def _find_root_cause(error: BaseException) -> BaseException:
    """Unwrap the exceptions of botocore and urllib3."""
    wrapped = (getattr(error, "kwargs", {}).get("error"), *error.args, error.__cause__)
    inner = next((each for each in wrapped if isinstance(each, BaseException)), None)
    return error if inner is None else _find_root_cause(inner)
