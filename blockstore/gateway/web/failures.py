"""Errors as pages: what happened, and what to do next. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from blockstore.errors import BlockStoreError, InvalidRequest, NoSpace, NotFound, PermissionDenied
from blockstore.gateway.web.form import BrokenForm
from blockstore.gateway.web.guards import CHALLENGE
from blockstore.gateway.web.layout import Page, Viewer, sentence
from blockstore.gateway.web.markup import NOTHING, fill
from blockstore.gateway.web.places import Place

_TELL: Final = "If it stays so, tell whoever runs this store."


@dataclass(frozen=True, slots=True)
class Failure:
    status: int
    title: str
    what: str
    next_step: str
    headers: Mapping[str, str] = field(default_factory=dict)
    way_back: Place | None = None

    def page(self) -> Page:
        back = NOTHING
        if self.way_back is not None:
            back = fill(
                '<a class="button primary" href="{to}">Open the folder</a> ', to=self.way_back.address()
            )
        main = fill(
            '<section class="card failure"><p class="code">{status}</p><h1>{title}</h1><p>{what}</p>'
            '<p class="next">{next_step}</p><p>{back}<a class="button" href="/">{home}</a></p></section>',
            status=self.status,
            title=self.title,
            what=sentence(self.what),
            next_step=sentence(self.next_step),
            back=back,
            home="Log in" if self.status == 401 else "Go to the first page",
        )
        return Page(self.title, main)


LOG_IN: Final = Failure(
    401,
    "Log in with an access key",
    "The user name is the name of the key, and the password is its secret.",
    "An administrator makes a key with `blockstore credential create NAME --role read --s3`.",
    CHALLENGE,
)

NO_PAGE: Final = Failure(
    404, "No such page", "Nothing is at this address.", "Check the address, or begin at the first page."
)

NOT_THIS_BUCKET: Final = Failure(
    403,
    "Not with this key",
    "This key opens only the buckets that the first page lists.",
    "Change the key, or ask an administrator for one that opens this bucket.",
)
"""The answer is the same whether or not the bucket exists."""

READS_ONLY: Final = Failure(
    403,
    "This key only reads",
    "Nothing was uploaded.",
    "Change the key, or ask an administrator for one with the role `edit`.",
)

OTHER_SITE: Final = Failure(
    403,
    "Sent by another site",
    "The form did not come from these pages, so nothing was uploaded.",
    "Open the folder here, and use its form. A proxy in front must pass on the header `Host`.",
)


def wrong_method(allowed: str) -> Failure:
    return Failure(
        405,
        "Not possible here",
        "These pages show the store, and take files for a folder as it is now. Snapshots never change.",
        "Open a folder to upload. S3 clients use another port, that of `--listen`.",
        {"Allow": allowed},
    )


def failure_of(error: BlockStoreError, viewer: Viewer | None, place: Place | None = None) -> Failure:
    """Returns what to tell a viewer. The store's own words may name nodes, disks and other buckets, so only
    a key for the whole store gets them."""
    if isinstance(error, NotFound) and place is not None:
        return _missing(error, place)
    if isinstance(error, BrokenForm):
        return Failure(400, "The form is broken", str(error), error.next_step)
    if isinstance(error, InvalidRequest):
        return Failure(400, "This cannot be done", str(error), "Check the name and the address.")
    if isinstance(error, PermissionDenied):
        status, title = 403, "The store refuses this"
    elif isinstance(error, NoSpace):
        status, title = 507, "The store is full"
    elif error.retry:
        status, title = 503, "The store does not answer"
    else:
        status, title = 500, "The store could not do this"
    if viewer is not None and viewer.sees_everything:
        return Failure(status, title, str(error), error.next_step)
    return Failure(status, title, f"{title}.", f"Try again later. {_TELL}")


def _missing(error: NotFound, place: Place) -> Failure:
    if error.kind == "snapshot":
        what = f"The bucket {place.bucket!r} has no snapshot {place.snapshot!r}."
        back = (place.above()[-1] if place.is_file else place).at("")
        return Failure(404, "No such snapshot", what, "The folder lists those that there are.", way_back=back)
    if error.kind == "object" and place.is_file:
        what = f"The bucket {place.bucket!r} has no file {place.name!r}"
        what += f" in the snapshot {place.snapshot!r}." if place.snapshot else "."
        step = "Look for it in its folder, or in the folder's former states."
        return Failure(404, "No such file", what, step, way_back=place.above()[-1])
    what = f"There is no bucket {place.bucket!r}."
    return Failure(404, "No such bucket", what, "The first page lists those that there are.")
