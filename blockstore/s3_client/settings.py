"""The `AWS_*` variables that configure one connection to S3.

botocore knows only some of them, and reads them from the process's environment. This module therefore reads
all of them, so that a connection can override each one. `docs/reference/configuration.md` lists them.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit

from blockstore.errors import InvalidRequest

DEFAULT_REGION: Final = "us-east-1"

_SYNONYMS: Final = (
    ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
    ("AWS_REGION", "AWS_DEFAULT_REGION"),
    ("AWS_SESSION_TOKEN", "AWS_TOKEN"),
    ("AWS_PROFILE", "AWS_DEFAULT_PROFILE"),
    ("AWS_METADATA_ENDPOINT", "AWS_EC2_METADATA_SERVICE_ENDPOINT"),
)
"""Variables with one meaning, in the order of their precedence. `S3Settings.variables` has only the first."""

_NAMES: Final = frozenset(
    f"AWS_{name}"
    for name in """
    ACCESS_KEY_ID SECRET_ACCESS_KEY SKIP_SIGNATURE CONFIG_FILE SHARED_CREDENTIALS_FILE CA_BUNDLE
    WEB_IDENTITY_TOKEN_FILE ROLE_ARN ROLE_SESSION_NAME ENDPOINT_URL_STS
    CONTAINER_CREDENTIALS_RELATIVE_URI CONTAINER_CREDENTIALS_FULL_URI
    CONTAINER_AUTHORIZATION_TOKEN CONTAINER_AUTHORIZATION_TOKEN_FILE EC2_METADATA_DISABLED IMDSV1_FALLBACK
    VIRTUAL_HOSTED_STYLE_REQUEST S3_EXPRESS UNSIGNED_PAYLOAD CHECKSUM_ALGORITHM CONDITIONAL_PUT REQUEST_PAYER
    SERVER_SIDE_ENCRYPTION SSE_KMS_KEY_ID SSE_BUCKET_KEY_ENABLED SSE_CUSTOMER_KEY_BASE64
    """.split()  # noqa: SIM905
).union(*_SYNONYMS)

_OVERRIDES_ONLY: Final = frozenset(
    {"AWS_ALLOW_INVALID_CERTIFICATES", "AWS_PROXY_URL", "AWS_PROXY_EXCLUDES", "AWS_PROXY_CA_CERTIFICATE"}
)
"""Other programs read these from the environment, where they must not weaken or reroute a backup."""

_WITHOUT_EFFECT: Final = frozenset(
    f"AWS_{name}"
    for name in """
    BUCKET BUCKET_NAME ALLOW_HTTP COPY_IF_NOT_EXISTS DISABLE_TAGGING DISABLE_BULK_DELETE DEFAULT_CONTENT_TYPE
    TIMEOUT CONNECT_TIMEOUT READ_TIMEOUT POOL_IDLE_TIMEOUT POOL_MAX_IDLE_PER_HOST RANDOMIZE_ADDRESSES
    USER_AGENT HTTP1_ONLY HTTP2_ONLY HTTP2_MAX_FRAME_SIZE HTTP2_KEEP_ALIVE_INTERVAL HTTP2_KEEP_ALIVE_TIMEOUT
    HTTP2_KEEP_ALIVE_WHILE_IDLE
    """.split()  # noqa: SIM905
)
"""The URL names the bucket, and the client never copies, tags or deletes in bulk. The rest is tuning."""

_TRUE: Final = ("true", "1", "yes", "y", "on")
_FALSE: Final = ("false", "0", "no", "n", "off")


@dataclass(frozen=True, repr=False)
class S3Settings:
    """The checked variables of a connection. An empty text means that the variable is not set."""

    variables: Mapping[str, str]
    endpoint: str
    region: str
    is_anonymous: bool
    is_virtual_hosted: bool  # An endpoint then includes the bucket.
    is_express: bool
    signs_payload: bool
    allows_conditions: bool
    allows_imds_v1: bool
    verifies_certificates: bool
    is_requester_paying: bool
    checksum: str  # the algorithm for every upload
    put_parameters: Mapping[str, str | bool] = field(default_factory=dict)  # for server-side encryption
    get_parameters: Mapping[str, str] = field(default_factory=dict)

    @property
    def has_keys(self) -> bool:
        return "AWS_ACCESS_KEY_ID" in self.variables

    @property
    def has_web_identity(self) -> bool:
        return {"AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"} <= self.variables.keys()

    @property
    def uses_profile(self) -> bool:
        """Whether `~/.aws` applies. The default profile never overrides credentials from the variables."""
        has_container = any(name.startswith("AWS_CONTAINER_CREDENTIALS_") for name in self.variables)
        has_identity = self.is_anonymous or self.has_web_identity or has_container
        return not self.has_keys and ("AWS_PROFILE" in self.variables or not has_identity)


def read_settings(environment: Mapping[str, str], overrides: Mapping[str, str]) -> S3Settings:
    """Combine and check the variables. The names of `overrides` may be in lower case, or omit `AWS_`.

    Raises:
        InvalidRequest: A value is invalid, or an override is unknown.
    """
    variables = _merge(environment, overrides)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION"):
        value = variables.get(name, "")
        if not (value.isascii() and value.isprintable()):
            raise _refuse(f"{name} contains a line break or another character that S3 does not allow.")
    for given, missing in (("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"), ("SECRET_ACCESS_KEY", "ACCESS_KEY_ID")):
        if f"AWS_{given}" in variables and f"AWS_{missing}" not in variables:
            raise _refuse(f"AWS_{given} is set, but AWS_{missing} is not.")
    is_payer_named = variables.get("AWS_REQUEST_PAYER", "").lower() == "requester"
    put_parameters, get_parameters = _read_encryption(variables)
    return S3Settings(
        variables,
        endpoint=check_endpoint(variables.get("AWS_ENDPOINT_URL_S3", "")),
        region=variables.get("AWS_REGION", ""),
        is_anonymous=_read_flag(variables, "AWS_SKIP_SIGNATURE"),
        is_virtual_hosted=_read_flag(variables, "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"),
        is_express=_read_flag(variables, "AWS_S3_EXPRESS"),
        signs_payload=not _read_flag(variables, "AWS_UNSIGNED_PAYLOAD"),
        allows_conditions=_read_choice(variables, "AWS_CONDITIONAL_PUT", ("etag", "disabled")) != "disabled",
        allows_imds_v1=_read_flag(variables, "AWS_IMDSV1_FALLBACK"),
        verifies_certificates=not _read_flag(variables, "AWS_ALLOW_INVALID_CERTIFICATES"),
        is_requester_paying=is_payer_named or _read_flag(variables, "AWS_REQUEST_PAYER"),
        checksum=_read_choice(variables, "AWS_CHECKSUM_ALGORITHM", ("SHA256", "CRC64NVME")),
        put_parameters=put_parameters,
        get_parameters=get_parameters,
    )


def check_endpoint(text: str) -> str:
    """Return an endpoint's URL without a final slash, or "" for none."""
    endpoint = text.strip().rstrip("/")
    try:
        parts = urlsplit(endpoint)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if text and not (is_valid and endpoint.isprintable() and {"?", "#", " "}.isdisjoint(endpoint)):
        raise _refuse(f"The S3 endpoint {text!r} is not a URL such as https://s3.example.com:9000.")
    return endpoint


def override_variables(environment: Mapping[str, str], overrides: Mapping[str, str]) -> dict[str, str]:
    """Apply overrides, which also displace their synonyms, and the session token of another access key."""
    displaced = {name for names in _SYNONYMS if not overrides.keys().isdisjoint(names) for name in names}
    if overrides.get("AWS_ACCESS_KEY_ID") not in (None, environment.get("AWS_ACCESS_KEY_ID")):
        displaced |= {"AWS_SESSION_TOKEN", "AWS_TOKEN"}
    return {name: value for name, value in environment.items() if name not in displaced} | dict(overrides)


def _merge(environment: Mapping[str, str], overrides: Mapping[str, str]) -> dict[str, str]:
    overriding = {f"AWS_{name.upper().removeprefix('AWS_')}": value for name, value in overrides.items()}
    if unknown := overriding.keys() - _NAMES - _OVERRIDES_ONLY - _WITHOUT_EFFECT:
        raise _refuse(f"{min(unknown)} is not a setting of the S3 client.")
    variables = override_variables(
        {name: environment[name] for name in _NAMES & environment.keys()}, overriding
    )
    for names in _SYNONYMS:
        values = [variables.pop(name, "") for name in names]
        variables[names[0]] = next(filter(None, values), "")
    return {name: value for name, value in variables.items() if value}


def _read_encryption(variables: Mapping[str, str]) -> tuple[dict[str, str | bool], dict[str, str]]:
    """Return the parameters of uploads and of downloads."""
    kinds = ("AES256", "aws:kms", "aws:kms:dsse", "sse-c")
    kind = _read_choice(variables, "AWS_SERVER_SIDE_ENCRYPTION", kinds)
    if not kind:
        return {}, {}
    if kind == "sse-c":
        text = variables.get("AWS_SSE_CUSTOMER_KEY_BASE64", "")
        try:
            key = base64.b64decode(text, validate=True)
        except binascii.Error, ValueError:
            key = b""
        if not key:
            raise _refuse("The encryption sse-c needs a key in AWS_SSE_CUSTOMER_KEY_BASE64, in Base64.")
        digest = base64.b64encode(hashlib.md5(key, usedforsecurity=False).digest()).decode()
        customer = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": text, "SSECustomerKeyMD5": digest}
        return dict(customer), customer
    parameters: dict[str, str | bool] = {"ServerSideEncryption": kind}
    if "AWS_SSE_KMS_KEY_ID" in variables:
        parameters["SSEKMSKeyId"] = variables["AWS_SSE_KMS_KEY_ID"]
    if "AWS_SSE_BUCKET_KEY_ENABLED" in variables:
        parameters["BucketKeyEnabled"] = _read_flag(variables, "AWS_SSE_BUCKET_KEY_ENABLED")
    return parameters, {}


def _read_flag(variables: Mapping[str, str], name: str) -> bool:
    value = variables.get(name, "false").strip().lower()
    if value not in _TRUE + _FALSE:
        raise _refuse(f"{name} must be true or false, not {variables[name]!r}.")
    return value in _TRUE


def _read_choice(variables: Mapping[str, str], name: str, choices: Sequence[str]) -> str:
    if name not in variables:
        return ""
    for choice in choices:
        if choice.lower() == variables[name].strip().lower():
            return choice
    raise _refuse(f"{name} must be one of {', '.join(choices)}, not {variables[name]!r}.")


def _refuse(message: str) -> InvalidRequest:
    error = InvalidRequest(message)
    error.next_step = "Correct the AWS_* variables."
    return error
