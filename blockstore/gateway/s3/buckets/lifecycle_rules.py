"""Translation between S3 lifecycle configurations and expiry rules. This module does no I/O.

Ignoring any part of a rule could delete too much, so an unknown, repeated or misplaced element or text
refuses the whole document. S3 can spell one filter in several ways, and tools compare what they read with
what they wrote, so `StoredRule.s3_form` keeps the spelling as a list of words.

Source: Amazon S3 API Reference, "PutBucketLifecycleConfiguration".
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Collection, Mapping
from typing import Final
from xml.etree.ElementTree import Element

from blockstore.errors import InvalidRequest
from blockstore.expiry.rules import RULES_MAX, Expiry, StoredRule, check_rules
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import parse_unsigned
from blockstore.gateway.s3.snapshot_folder import FOLDER
from blockstore.gateway.s3.tags import OBJECT_TAGS_MAX, check_tags
from blockstore.gateway.s3.xml_documents import leaf, parse, tag

ROOT: Final = "LifecycleConfiguration"
TRANSITION_MINIMUM_HEADER: Final = "x-amz-transition-default-minimum-object-size"
"""It affects only transitions, which are refused. Terraform waits until it reads its own value back."""

_DEFAULT_MINIMUM: Final = "all_storage_classes_128K"
_VARYING_MINIMUM: Final = "varies_by_storage_class"
"""The header's other value, which is also its word in the spelling of each rule."""

_WITHOUT_FILTER: Final = "bare"
"""The word for a `<Prefix>` directly in the rule, as in the first version of the API."""
_WITH_AND: Final = "and"
_WITH_EMPTY_PREFIX: Final = "empty-prefix"
_WITH_FALSE_MARKER: Final = "false-marker"

_ABORT: Final = "AbortIncompleteMultipartUpload"
_MARKER: Final = "ExpiredObjectDeleteMarker"
_LARGER: Final = "ObjectSizeGreaterThan"
_SMALLER: Final = "ObjectSizeLessThan"
_CONDITIONS: Final = ("Prefix", "Tag", _LARGER, _SMALLER)
_NONCURRENT: Final = "NoncurrentVersionExpiration"
_NEWER: Final = "NewerNoncurrentVersions"
_NO_TRANSITIONS: Final = "To move a whole bucket to other disks, run `blockstore bucket set-policy`."
_REFUSED: Final = {"Transition": _NO_TRANSITIONS, "NoncurrentVersionTransition": _NO_TRANSITIONS}
"""Elements that Amazon supports, each with the alternative."""

_match_midnight = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})(T00:00:00(\.0+)?(Z|\+00:00)?)?").fullmatch


def parse_lifecycle_document(body: bytes, transition_minimum: str | None = None) -> list[StoredRule]:
    """Parse and validate a `<LifecycleConfiguration>`, and the value of `TRANSITION_MINIMUM_HEADER`."""
    if transition_minimum not in (None, _DEFAULT_MINIMUM, _VARYING_MINIMUM):
        raise S3Error(
            "InvalidArgument",
            f"{TRANSITION_MINIMUM_HEADER} must be {_DEFAULT_MINIMUM} or {_VARYING_MINIMUM}.",
        )
    root = parse(body, ROOT)
    _index_children(root, ("Rule",), repeatable="Rule")
    if not 1 <= len(root) <= RULES_MAX:
        raise S3Error("MalformedXML", f"A lifecycle configuration consists of 1 to {RULES_MAX} <Rule>.")
    rules = [_rule_of(element, transition_minimum) for element in root]
    try:
        check_rules(rules)
    except InvalidRequest as error:
        raise S3Error("InvalidArgument", str(error)) from None
    return rules


def lifecycle_headers(rules: Collection[StoredRule]) -> dict[str, str]:
    """Return the response headers that describe a configuration."""
    varies = any(_VARYING_MINIMUM in stored.s3_form.split() for stored in rules)
    return {TRANSITION_MINIMUM_HEADER: _VARYING_MINIMUM if varies else _DEFAULT_MINIMUM}


def lifecycle_rule_element(stored: StoredRule, *, is_confirmed: bool = True) -> str:
    """Build the `<Rule>` element. A rule that awaits confirmation deletes nothing, so it is `Disabled`."""
    rule, form = stored.rule, stored.s3_form.split()
    children = [
        leaf("ID", rule.id),
        _filter_element(rule, form),
        leaf("Status", "Enabled" if rule.enabled and is_confirmed else "Disabled"),
    ]
    expiration = []
    if rule.days is not None:
        expiration.append(leaf("Days", rule.days))
    if rule.date is not None:
        expiration.append(leaf("Date", f"{rule.date.isoformat()}T00:00:00.000Z"))
    if rule.delete_markers or _WITH_FALSE_MARKER in form:
        expiration.append(leaf(_MARKER, rule.delete_markers))
    if expiration:
        children.append(tag("Expiration", *expiration))
    if rule.noncurrent_days is not None:
        newer = [] if rule.keep_versions is None else [leaf(_NEWER, rule.keep_versions)]
        children.append(tag(_NONCURRENT, leaf("NoncurrentDays", rule.noncurrent_days), *newer))
    if rule.abort_uploads_days is not None:
        children.append(tag(_ABORT, leaf("DaysAfterInitiation", rule.abort_uploads_days)))
    return tag("Rule", *children)


def _filter_element(rule: Expiry, form: Collection[str]) -> str:
    """Build the rule's filter, in the stored spelling if that can express it."""
    conditions = [tag("Tag", leaf("Key", key), leaf("Value", value)) for key, value in rule.tags.items()]
    sizes = ((_LARGER, rule.larger_than), (_SMALLER, rule.smaller_than))
    conditions += [leaf(name, size) for name, size in sizes if size is not None]
    if _WITHOUT_FILTER in form and not conditions:
        return leaf("Prefix", rule.prefix)
    if rule.prefix or _WITH_EMPTY_PREFIX in form:
        conditions.insert(0, leaf("Prefix", rule.prefix))
    if _WITH_AND in form or len(conditions) > 1:
        return tag("Filter", tag("And", *conditions))
    return tag("Filter", *conditions)


def _rule_of(element: Element, transition_minimum: str | None) -> StoredRule:
    """Return the rule that a `<Rule>` element describes. `check_rules` validates its values."""
    children = _index_children(
        element, ("ID", "Prefix", "Filter", "Status", "Expiration", _NONCURRENT, _ABORT)
    )
    status = _find_text(children, "Status")
    if status not in ("Enabled", "Disabled"):
        raise S3Error("MalformedXML", "Each <Rule> needs a <Status> of Enabled or Disabled.")
    conditions, tags, form = _filter_of(children)
    prefix = _find_text(conditions, "Prefix")
    if prefix == "":
        form.append(_WITH_EMPTY_PREFIX)
    if prefix and prefix.startswith(FOLDER):
        raise S3Error("InvalidArgument", f"A rule cannot expire {FOLDER}. Give snapshots a schedule instead.")
    expiration = _index_expiration(children.get("Expiration"))
    noncurrent, delete_markers = _index_noncurrent(children), _find_boolean(expiration, _MARKER)
    if delete_markers is False:
        form.append(_WITH_FALSE_MARKER)
    if transition_minimum == _VARYING_MINIMUM:
        form.append(_VARYING_MINIMUM)
    abort = _index_action(children.get(_ABORT), ("DaysAfterInitiation",))
    rule = Expiry(
        prefix=prefix or "",
        days=_find_number(expiration, "Days"),
        date=_find_date(expiration),
        larger_than=_find_number(conditions, _LARGER),
        smaller_than=_find_number(conditions, _SMALLER),
        tags=tags,
        abort_uploads_days=_find_number(abort, "DaysAfterInitiation"),
        id=_find_text(children, "ID") or "",
        enabled=status == "Enabled",
        noncurrent_days=_find_number(noncurrent, "NoncurrentDays"),
        keep_versions=_find_number(noncurrent, _NEWER),
        delete_markers=bool(delete_markers),
    )
    return StoredRule(rule, " ".join(form))


def _filter_of(rule: Mapping[str, Element]) -> tuple[Mapping[str, Element], dict[str, str], list[str]]:
    """Return a rule's conditions by name, its tags in their order, and the words for its spelling."""
    if ("Prefix" in rule) == ("Filter" in rule):
        raise S3Error(
            "MalformedXML",
            "Each <Rule> needs either a <Filter> or a <Prefix>. An empty <Filter> matches every object.",
        )
    if "Prefix" in rule:
        return {"Prefix": rule["Prefix"]}, {}, [_WITHOUT_FILTER]
    parent, form = rule["Filter"], list[str]()
    conditions = _index_children(parent, (*_CONDITIONS, "And"))
    if len(conditions) > 1:
        raise S3Error("MalformedXML", "A <Filter> can have one condition. Combine several with <And>.")
    if "And" in conditions:
        parent, form = conditions["And"], [_WITH_AND]
        conditions = _index_children(parent, _CONDITIONS, repeatable="Tag")
    pairs = [_tag_of(element) for element in parent.iterfind("Tag")]
    check_tags(pairs, OBJECT_TAGS_MAX)
    return conditions, dict(pairs), form


def _tag_of(element: Element) -> tuple[str, str]:
    children = _index_children(element, ("Key", "Value"))
    key, value = _find_text(children, "Key"), _find_text(children, "Value")
    if key is None or value is None:
        raise S3Error("MalformedXML", "Each <Tag> needs a <Key> and a <Value>.")
    return key, value


def _index_expiration(element: Element | None) -> dict[str, Element]:
    """Return the children of `<Expiration>` by name, or nothing if the rule lacks it."""
    if element is None:
        return {}
    children = _index_children(element, ("Days", "Date", _MARKER))
    if not children or ("Days" in children and "Date" in children):
        raise S3Error("MalformedXML", "<Expiration> needs exactly one <Days> or <Date>.")
    if _find_boolean(children, _MARKER) and len(children) > 1:
        raise S3Error("MalformedXML", f"<{_MARKER}> cannot be combined with <Days> or <Date>.")
    return children


def _index_noncurrent(rule: Mapping[str, Element]) -> dict[str, Element]:
    """Return the children of `<NoncurrentVersionExpiration>` by name, or nothing if the rule lacks it."""
    if _NONCURRENT not in rule:
        return {}
    children = _index_children(rule[_NONCURRENT], ("NoncurrentDays", _NEWER))
    if "NoncurrentDays" not in children:
        raise S3Error("MalformedXML", f"<{_NONCURRENT}> needs <NoncurrentDays>.")
    if _NEWER in children and "Filter" not in rule:
        raise S3Error("InvalidRequest", f"A rule with <{_NEWER}> needs a <Filter>.")
    return children


def _index_action(element: Element | None, names: Collection[str]) -> dict[str, Element]:
    """Return the one child of an action by name, or nothing if the rule lacks the action."""
    if element is None:
        return {}
    children = _index_children(element, names)
    if len(children) != 1:
        raise S3Error("MalformedXML", f"<{element.tag}> needs exactly one <{'> or <'.join(names)}>.")
    return children


def _index_children(element: Element, names: Collection[str], repeatable: str = "") -> dict[str, Element]:
    """Return the children by name. Raise S3Error if the element contains anything but `names`."""
    children: dict[str, Element] = {}
    for child in element:
        if child.tag in _REFUSED:
            raise _unsupported(child.tag, _REFUSED[child.tag])
        if child.tag not in names:
            raise S3Error("MalformedXML", f"<{element.tag}> cannot contain <{child.tag[:64]}>.")
        if child.tag in children and child.tag != repeatable:
            raise S3Error("MalformedXML", f"<{element.tag}> can contain only one <{child.tag}>.")
        if any(name.partition(":")[0] != "xmlns" for name in child.attrib):
            raise S3Error("MalformedXML", f"<{child.tag}> cannot have attributes.")
        children[child.tag] = child
    if any(text and text.strip() for text in (element.text, *(child.tail for child in element))):
        raise S3Error("MalformedXML", f"<{element.tag}> can contain only elements, not text.")
    return children


def _unsupported(name: str, alternative: str) -> S3Error:
    return S3Error(
        "NotImplemented", f"This gateway does not support <{name}>. Nothing was changed. {alternative}"
    )


def _find_text(children: Mapping[str, Element], name: str) -> str | None:
    """Return the text of a child, or None if it is absent. Spaces are significant in prefixes and tags."""
    if name not in children:
        return None
    if len(children[name]):
        raise S3Error("MalformedXML", f"<{name}> can contain only text, not elements.")
    return children[name].text or ""


def _find_boolean(children: Mapping[str, Element], name: str) -> bool | None:
    text = _find_text(children, name)
    if text is None:
        return None
    if text.strip() not in ("true", "false"):
        raise S3Error("MalformedXML", f"<{name}> must be true or false.")
    return text.strip() == "true"


def _find_number(children: Mapping[str, Element], name: str) -> int | None:
    text = _find_text(children, name)
    return None if text is None else parse_unsigned(text.strip(), f"<{name}>")


def _find_date(children: Mapping[str, Element]) -> datetime.date | None:
    text = _find_text(children, "Date")
    if text is None:
        return None
    match = _match_midnight(text.strip())
    try:
        return datetime.date.fromisoformat(match[1] if match else "")
    except ValueError:
        raise S3Error(
            "InvalidArgument",
            f"<Date> must be midnight UTC, such as 2030-01-01T00:00:00Z, not {text[:40]!r}.",
        ) from None
