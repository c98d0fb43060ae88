"""Rendering of pages from the Jinja2 templates in `templates/`.

Autoescaping covers every value. It does not cover control characters or bidirectional marks, so templates
also pass names through the `shown` filter.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING

from blockstore.formatting import format_count, format_size
from blockstore.gateway.web.formatting import moment, relative, shown, split_code_spans, zone
from blockstore.gateway.web.urls import WebPath
from blockstore.gateway.web.viewer import Viewer
from blockstore.version import RELEASE

if TYPE_CHECKING:
    from jinja2 import Template


@dataclass(frozen=True, slots=True)
class WebPage:
    """A page that is ready to be rendered."""

    title: str
    template: str
    """The name of a file in `templates/`."""
    context: Mapping[str, object]
    """The variables of the template. They hold plain data, never HTML."""


def render_page(page: WebPage, viewer: Viewer | None, now: float) -> bytes:
    """Render the page as UTF-8. Lone surrogates become backslash escapes."""
    html = load_templates()[page.template].render(
        page.context, title=page.title, viewer=viewer, release=RELEASE, time_zone=zone(now)
    )
    return html.encode(errors="backslashreplace")


@cache
def load_templates() -> Mapping[str, Template]:
    """Compile all templates on the first call, and return them by file name."""
    import jinja2  # Only a gateway that serves the web UI should pay for this import.

    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("blockstore.gateway.web"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.filters.update(
        format_count=format_count,
        moment=moment,
        relative=relative,
        shown=shown,
        format_size=format_size,
        split_code_spans=split_code_spans,
    )
    return {name: environment.get_template(name) for name in environment.list_templates(["html"])}


def title_of(web_path: WebPath) -> str:
    """Format a path as the page title `BUCKET[@SNAPSHOT]/NAME`."""
    return f"{web_path.bucket}{'@' if web_path.snapshot else ''}{web_path.snapshot}/{shown(web_path.name)}"
