"""Building and parsing of S3 XML documents.

All text must pass through `leaf`, which escapes it. `tag` accepts only the output of `leaf` and `tag`.
"""

from __future__ import annotations

import re
import time
from functools import lru_cache
from typing import Final
from xml.etree import ElementTree
from xml.parsers import expat

from blockstore.gateway.s3.errors import S3Error
from blockstore.runtime.http.messages import HttpResponse

OWNER_ID: Final = "blockstore"
DEPTH_MAX: Final = 16
ELEMENTS_MAX: Final = 65_536
"""Enough for 10,000 parts with three checksums each."""

_DECLARATION: Final = '<?xml version="1.0" encoding="UTF-8"?>\n'
_NAMESPACE: Final = "http://s3.amazonaws.com/doc/2006-03-01/"
_SPECIAL = re.compile('[&<>"\x00-\x1f\ufffe\uffff]')
_FORBIDDEN = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_ENTITIES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;"}


def leaf(name: str, value: object) -> str:
    """Return an element with escaped text.

    Control characters become character references, as in Amazon's responses. XML 1.0 forbids most of these,
    so clients request `encoding-type=url`. Substituting another character would name a different object.
    """
    text = str(value).lower() if isinstance(value, bool) else str(value)
    return f"<{name}>{_SPECIAL.sub(_reference, text)}</{name}>"


def is_xml_text(text: str) -> bool:
    """Return True if XML 1.0 allows every character of `text`."""
    return not _FORBIDDEN.search(text)


def tag(name: str, *children: str) -> str:
    """Wrap already encoded XML children in an element."""
    return f"<{name}>{''.join(children)}</{name}>"


def etag_leaf(etag: str) -> str:
    """Build an `<ETag>` element with the value in quotes."""
    return leaf("ETag", f'"{etag}"')


def owner(name: str = "Owner") -> str:
    """Return the fixed owner element. The store owns all buckets and objects."""
    return tag(name, leaf("ID", OWNER_ID), leaf("DisplayName", OWNER_ID))


def document(root: str, *children: str) -> HttpResponse:
    """Build a 200 response whose body is an S3 XML document."""
    body = f'{_DECLARATION}<{root} xmlns="{_NAMESPACE}">{"".join(children)}</{root}>'
    return HttpResponse(200, {"Content-Type": "application/xml"}, body.encode())


def error_document(error: S3Error) -> HttpResponse:
    """Build the HTTP response with the XML body for an S3 error, without fields that XML cannot hold."""
    fields = (leaf(name, value) for name, value in error.fields.items() if is_xml_text(value))
    message = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in str(error))
    body = _DECLARATION + tag("Error", leaf("Code", error.code), leaf("Message", message), *fields)
    return HttpResponse(error.status, {"Content-Type": "application/xml", **error.headers}, body.encode())


def parse(body: bytes, root: str) -> ElementTree.Element:
    """Parse a document with the given root. Stop at the first element that exceeds a limit.

    Namespaces vary between clients, so prefixes are stripped from tags and never resolved. Resolving would
    also copy a long namespace into every tag. Attribute names keep their prefixes.
    """
    builder, parser = ElementTree.TreeBuilder(), expat.ParserCreate()
    depth = n_elements = 0

    def start(name: str, attributes: dict[str, str]) -> None:
        nonlocal depth, n_elements
        depth, n_elements = depth + 1, n_elements + 1
        if depth > DEPTH_MAX or n_elements > ELEMENTS_MAX:
            raise S3Error(
                "MalformedXML",
                f"An XML document can have at most {ELEMENTS_MAX} elements in {DEPTH_MAX} levels.",
            )
        builder.start(name.rpartition(":")[2], attributes)

    def end(name: str) -> None:
        nonlocal depth
        depth -= 1
        builder.end(name.rpartition(":")[2])

    def refuse_doctype(*_: object) -> None:
        raise S3Error("MalformedXML", "The XML document must not contain a DOCTYPE.")

    parser.buffer_text = True
    parser.StartElementHandler, parser.EndElementHandler = start, end
    parser.CharacterDataHandler, parser.StartDoctypeDeclHandler = builder.data, refuse_doctype
    try:
        parser.Parse(body.decode("utf-8-sig"), True)
    except (expat.ExpatError, ValueError) as error:
        raise S3Error("MalformedXML", f"The body is not valid UTF-8 XML: {error}.") from None
    parsed = builder.close()
    if parsed.tag != root:
        raise S3Error("MalformedXML", f"The root element must be <{root}>.")
    return parsed


def leaves_of(element: ElementTree.Element, *paths: str) -> dict[str, str]:
    """Return the text of each childless descendant by its path. Refuse repeated elements and other paths."""
    leaves: dict[str, str] = {}
    if len({child.tag for child in element}) < len(element) or (element.text or "").strip():
        raise S3Error("MalformedXML", f"<{element.tag}> must not contain text or repeated elements.")
    for child in element:
        prefix = f"{child.tag}/"
        inner = [path.removeprefix(prefix) for path in paths if path.startswith(prefix)]
        if len(child) and inner:
            leaves |= {prefix + path: text for path, text in leaves_of(child, *inner).items()}
        elif not len(child) and child.tag in paths:
            leaves[child.tag] = (child.text or "").strip()
        else:
            raise S3Error("MalformedXML", f"<{child.tag[:64]}> in <{element.tag}> is unknown or incomplete.")
    return leaves


def to_milliseconds(seconds: float) -> int:
    """Round a time down to milliseconds, without losing one to its binary representation."""
    return round(seconds * 1_000_000) // 1_000


def precise_iso_date(milliseconds: int) -> str:
    """Format a time in ISO 8601, with its milliseconds."""
    return f"{iso_date(milliseconds // 1_000).removesuffix('000Z')}{milliseconds % 1_000:03}Z"


@lru_cache(1_024)
def iso_date(seconds: int) -> str:
    """Format a time in ISO 8601, in whole seconds to match the `Last-Modified` header."""
    return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(seconds))


def _reference(match: re.Match[str]) -> str:
    """Return the XML entity or character reference for the matched character."""
    return _ENTITIES.get(match[0]) or f"&#x{ord(match[0]):x};"
