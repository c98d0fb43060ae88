"""Parsing and evaluation of S3 bucket policies. This module does no I/O.

The supported subset of the IAM policy language allows everybody to read. Within it, a policy means what it
means on Amazon S3. Everything else is refused, because ignoring an element would grant more, or less, than
the author intended. No policy grants access to a snapshot.
"""

from __future__ import annotations

import fnmatch
import json
import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from blockstore.errors import InvalidRequest
from blockstore.gateway.objects.permissions import SNAPSHOT_FOLDER

POLICY_BYTES_MAX: Final = 20 * 1024
"""Amazon's limit."""

GET_OBJECT: Final = "s3:GetObject"
GET_OBJECT_VERSION: Final = "s3:GetObjectVersion"
LIST_BUCKET: Final = "s3:ListBucket"
LIST_BUCKET_VERSIONS: Final = "s3:ListBucketVersions"
GET_BUCKET_LOCATION: Final = "s3:GetBucketLocation"

_OBJECT_ACTIONS: Final = frozenset({GET_OBJECT, GET_OBJECT_VERSION})
_LISTING_ACTIONS: Final = frozenset({LIST_BUCKET, LIST_BUCKET_VERSIONS})
_ACTIONS: Final = {name.lower(): name for name in (*_OBJECT_ACTIONS, *_LISTING_ACTIONS, GET_BUCKET_LOCATION)}
_VERSIONS: Final = ("2012-10-17", "2008-10-17")
_EVERYBODY: Final = ("*", ["*"], {"AWS": "*"}, {"AWS": ["*"]})
_ARN_PREFIX: Final = "arn:aws:s3:::"
_PREFIX_KEY: Final = "s3:prefix"
_DELIMITER_KEY: Final = "s3:delimiter"


@dataclass(frozen=True, slots=True)
class PublicRead:
    """A read that a policy may allow. `name` is the object's name, or the prefix of a listing."""

    action: str
    name: str = ""
    delimiter: str = ""


@dataclass(frozen=True, slots=True)
class PolicyStatement:
    """The actions that one statement allows. `objects` matches the names to which object actions apply."""

    actions: frozenset[str]
    objects: re.Pattern[str]
    conditions: tuple[tuple[str, re.Pattern[str]], ...] = ()

    def allows(self, read: PublicRead) -> bool:
        if read.action not in self.actions or read.name.startswith(SNAPSHOT_FOLDER):
            return False
        if read.action in _OBJECT_ACTIONS:
            return self.objects.fullmatch(read.name) is not None
        return all(
            values.fullmatch(read.name if key == _PREFIX_KEY else read.delimiter)
            for key, values in self.conditions
        )


READ_EVERYTHING: Final = PolicyStatement(
    frozenset({GET_OBJECT, LIST_BUCKET, GET_BUCKET_LOCATION}), re.compile(".*", re.DOTALL)
)
"""What `--public` and the ACL `public-read` allow. Versions would expose deleted and replaced objects."""
ALL_READS: Final = PolicyStatement(frozenset(_ACTIONS.values()), re.compile(".*", re.DOTALL))
"""What they allow in a bucket that was never versioned, where every version is a current object."""


def parse_policy(body: bytes, bucket: str) -> tuple[PolicyStatement, ...]:
    """Return the statements of a policy for the named bucket.

    Raises:
        InvalidRequest: The policy is malformed, or it cannot be enforced. The message names the element.
    """
    if len(body) > POLICY_BYTES_MAX:
        raise InvalidRequest(f"A bucket policy can be at most {POLICY_BYTES_MAX} bytes long.")
    try:
        document = json.loads(body.decode(), object_pairs_hook=_without_duplicates)
    except RecursionError:
        raise InvalidRequest("The policy is nested too deeply.") from None
    except ValueError as error:
        raise InvalidRequest(f"The policy is not valid UTF-8 JSON: {error}") from None
    policy = _as_object(document, "The policy", ("Version", "Id", "Statement"))
    if policy.get("Version", _VERSIONS[0]) not in _VERSIONS:
        raise InvalidRequest(f"Version must be {' or '.join(_VERSIONS)}.")
    if not isinstance(policy.get("Id", ""), str):
        raise InvalidRequest("Id must be a string.")
    statements = policy.get("Statement")
    if not statements:
        raise InvalidRequest("The policy has no Statement. To remove a policy, use DeleteBucketPolicy.")
    statements = statements if isinstance(statements, list) else [statements]
    for statement in statements:
        _check_no_anonymous_write(statement)
    return tuple(_statement_of(statement, bucket) for statement in statements)


def _check_no_anonymous_write(statement: object) -> None:
    """Name the main obstacle in an upload policy, whose other statements may be unsupported too."""
    match statement:
        case {"Effect": "Allow", "Principal": principal, "Action": actions} if principal in _EVERYBODY:
            names = _as_strings(actions, "Action")
            if writes := [name for name in names if name.lower() in ("s3:putobject", "s3:deleteobject")]:
                raise InvalidRequest(
                    f"Anonymous writes ({', '.join(writes[:2])}) are not supported. Use presigned URLs or an "
                    "access key for uploads."
                )


def _statement_of(value: object, bucket: str) -> PolicyStatement:
    elements = ("Sid", "Effect", "Principal", "Action", "Resource", "Condition")
    statement = _as_object(value, "A Statement", elements)
    if not isinstance(statement.get("Sid", ""), str):
        raise InvalidRequest("Sid must be a string.")
    if statement.get("Effect") != "Allow":
        raise InvalidRequest('Effect must be "Allow". "Deny" is not supported.')
    if statement.get("Principal") not in _EVERYBODY:
        raise InvalidRequest(
            'Principal must be "*". To give an application access, create an access key for it.'
        )
    actions = frozenset(map(_action_of, _as_strings(statement.get("Action"), "Action")))
    resources = [_pattern_of(arn, bucket) for arn in _as_strings(statement.get("Resource"), "Resource")]
    patterns = [pattern for pattern in resources if pattern is not None]
    for action in sorted(actions):
        if not (patterns if action in _OBJECT_ACTIONS else None in resources):
            suffix = "/PREFIX*" if action in _OBJECT_ACTIONS else ""
            raise InvalidRequest(f"Action {action} requires the Resource {_ARN_PREFIX}{bucket}{suffix}.")
    conditions = _conditions_of(statement.get("Condition", {}))
    if conditions and (others := actions - _LISTING_ACTIONS):
        raise InvalidRequest(f"A Condition applies only to listings. Give {min(others)} its own Statement.")
    return PolicyStatement(actions, _compile(patterns, has_wildcards=True), conditions)


def _action_of(name: str) -> str:
    if name.lower() not in _ACTIONS:
        supported = ", ".join(sorted(_ACTIONS.values()))
        raise InvalidRequest(f"Action {name[:64]!r} is not supported. A policy can allow only {supported}.")
    return _ACTIONS[name.lower()]


def _pattern_of(arn: str, bucket: str) -> str | None:
    """Return the pattern for object names in a resource, or None if the resource is the bucket itself."""
    bucket_arn, slash, pattern = arn.partition("/")
    if bucket_arn != _ARN_PREFIX + bucket or (slash and not pattern):
        raise InvalidRequest(
            f"Resource {arn[:128]!r} must be {_ARN_PREFIX}{bucket} or {_ARN_PREFIX}{bucket}/PATTERN."
        )
    _check_not_snapshot(pattern, "Resource")
    return pattern or None


def _conditions_of(value: object) -> tuple[tuple[str, re.Pattern[str]], ...]:
    """Return each condition's key, and a pattern for its permitted values. All conditions must hold."""
    conditions = []
    for operator, tests in _as_object(value, "Condition", ("StringEquals", "StringLike")).items():
        if not (isinstance(tests, dict) and tests):
            raise InvalidRequest(f"Condition {operator} must be a JSON object with a condition key.")
        for key, permitted in tests.items():
            if key.lower() not in (_PREFIX_KEY, _DELIMITER_KEY):
                raise InvalidRequest(
                    f"Condition key {key[:64]!r} is not supported. Use {_PREFIX_KEY} or {_DELIMITER_KEY}."
                )
            values = _as_strings(permitted, f"Condition {key}")
            for text in values:
                _check_not_snapshot(text, f"Condition {key}")
            conditions.append((key.lower(), _compile(values, has_wildcards=operator == "StringLike")))
    return tuple(conditions)


def _check_not_snapshot(pattern: str, element: str) -> None:
    if pattern.startswith(SNAPSHOT_FOLDER):
        raise InvalidRequest(f"{element} names {SNAPSHOT_FOLDER}, but snapshots cannot be public.")


def _compile(patterns: Collection[str], *, has_wildcards: bool) -> re.Pattern[str]:
    """Compile alternatives, in which `*` matches any text and `?` one character if `has_wildcards` is set."""
    if has_wildcards:  # `fnmatch` avoids exponential backtracking. IAM has no character classes.
        return re.compile("|".join(fnmatch.translate(pattern.replace("[", "[[]")) for pattern in patterns))
    return re.compile("|".join(map(re.escape, patterns)))


def _as_object(value: object, description: str, elements: Collection[str]) -> dict[str, object]:
    """Return `value` if it is a JSON object that has no keys but `elements`."""
    if not isinstance(value, dict):
        raise InvalidRequest(f"{description} must be a JSON object.")
    for name in value:
        if name not in elements:
            raise InvalidRequest(
                f"{description} contains {name[:64]!r}, which is not supported. Use {', '.join(elements)}."
            )
    return value


def _as_strings(value: object, element: str) -> list[str]:
    values = value if isinstance(value, list) else [value]
    texts = [text for text in values if isinstance(text, str)]
    if not texts or len(texts) < len(values):
        raise InvalidRequest(f"{element} must be a string or a nonempty list of strings.")
    if any("${" in text for text in texts):
        raise InvalidRequest(f"{element} contains a policy variable, which is not supported.")
    return texts


def _without_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members: dict[str, object] = {}
    for name, value in pairs:
        if name in members:
            raise InvalidRequest(f"The policy contains {name[:64]!r} twice in one JSON object.")
        members[name] = value
    return members
