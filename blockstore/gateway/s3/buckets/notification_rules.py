"""S3 notification configurations as subscriptions, and back. This module performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from xml.etree.ElementTree import Element

from msgspec.structs import replace

from blockstore.codec.messages import SubscriptionSpec
from blockstore.errors import InvalidRequest
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.xml_documents import document, leaf, parse, tag
from blockstore.models.bucket import OBJECT_NAME_BYTES_MAX, prefix_key
from blockstore.runtime.http.messages import HttpResponse
from blockstore.webhooks.events import EventRule, find_rule, select_events
from blockstore.webhooks.targets import build_spec, parse_arn

ID_BYTES_MAX: Final = 255
_OTHER_DESTINATIONS: Final = ("TopicConfiguration", "CloudFunctionConfiguration", "EventBridgeConfiguration")


def parse_configuration(body: bytes) -> list[SubscriptionSpec]:
    """Return a subscription for each rule, or raise S3Error unless all can be honored."""
    root = parse(body, "NotificationConfiguration")
    for child in root:
        if child.tag in _OTHER_DESTINATIONS:
            raise not_implemented(f"{child.tag}. Name a webhook in a QueueConfiguration")
    _check_children(root, repeated="QueueConfiguration")
    try:
        specs = [_parse_rule(child) for child in root]
    except InvalidRequest as error:
        raise S3Error("InvalidArgument", str(error)) from None
    if len({rule.id for spec in specs if (rule := find_s3_rule(spec))}) < len(specs):
        raise S3Error("InvalidArgument", "Two rules are equal or have the same Id.")
    return specs


def find_s3_rule(spec: SubscriptionSpec) -> EventRule | None:
    """Return the rule of a subscription that belongs to the bucket's S3 configuration."""
    rule = find_rule(spec.settings) if spec.webhook else None
    return rule if rule is not None and rule.arn else None


def configuration_document(specs: Iterable[SubscriptionSpec]) -> HttpResponse:
    rules = (_format_rule(spec, rule) for spec in specs if (rule := find_s3_rule(spec)))
    return document("NotificationConfiguration", *rules)


def _parse_rule(element: Element) -> SubscriptionSpec:
    _check_children(element, "Id", "Queue", "Filter", repeated="Event")
    arn, filters = _read_text(element.find("Queue")).strip(), _parse_filters(element.find("Filter"))
    events = sorted({_read_text(each).strip() for each in element.iterfind("Event")})
    select_events(events)
    rule = EventRule(_read_text(element.find("Id")), tuple(events), filters.get("suffix", ""), arn)
    if len(rule.id.encode()) > ID_BYTES_MAX:
        raise InvalidRequest(f"A rule's Id can have at most {ID_BYTES_MAX} bytes.")
    webhook, prefix = parse_arn(arn), prefix_key(filters.get("prefix", ""))
    if not rule.id:  # The same rule gets the same ID again, and so keeps its backlog.
        rule = replace(rule, id=build_spec(webhook, prefix, rule).name)
    return build_spec(webhook, prefix, rule)


def _parse_filters(element: Element | None) -> dict[str, str]:
    filters: dict[str, str] = {}
    if element is None:
        return filters
    _check_children(element, "S3Key")
    for key in element:
        _check_children(key, repeated="FilterRule")
        for rule in key:
            _check_children(rule, "Name", "Value")
            name, value = _read_text(rule.find("Name")).strip().lower(), _read_text(rule.find("Value"))
            if name not in ("prefix", "suffix") or name in filters:
                raise InvalidRequest("A filter can have one rule named prefix, and one named suffix.")
            if len(value.encode()) > OBJECT_NAME_BYTES_MAX:
                raise InvalidRequest(f"A {name} can have at most {OBJECT_NAME_BYTES_MAX:,} bytes.")
            filters[name] = value
    return filters


def _check_children(element: Element, *single: str, repeated: str = "") -> None:
    names = [child.tag for child in element if child.tag != repeated]
    if len(set(names)) < len(names) or not set(names) <= set(single) or (element.text or "").strip():
        raise S3Error("MalformedXML", f"<{element.tag}> contains text, or an unknown or repeated element.")


def _read_text(element: Element | None) -> str:
    if element is not None and len(element):
        raise S3Error("MalformedXML", f"<{element.tag}> must contain only text.")
    return "" if element is None else element.text or ""


def _format_rule(spec: SubscriptionSpec, rule: EventRule) -> str:
    filters = [
        tag("FilterRule", leaf("Name", name), leaf("Value", value))
        for name, value in (("prefix", spec.prefix.decode(errors="replace")), ("suffix", rule.suffix))
        if value
    ]
    return tag(
        "QueueConfiguration",
        leaf("Id", rule.id),
        leaf("Queue", rule.arn),
        *(leaf("Event", event) for event in rule.events),
        tag("Filter", tag("S3Key", *filters)) if filters else "",
    )
