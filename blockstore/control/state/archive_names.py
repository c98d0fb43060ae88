"""The names that archives reserve, and those of the volumes that a recall is filling."""

from __future__ import annotations

from blockstore.control.state.views import Views
from blockstore.errors import AlreadyExists
from blockstore.ids import VolumeId

_STAGING_PREFIX = "#recall-"


def staging_name(volume: VolumeId) -> str:
    """Return the name of a volume while a recall fills it. The API refuses such names."""
    return f"{_STAGING_PREFIX}{volume}"


def is_staging_name(name: str) -> bool:
    """Return True if a recall is filling the volume with this name."""
    return name.startswith(_STAGING_PREFIX)


def is_archived(views: Views, name: str) -> bool:
    """Return True if an archive holds the only copy of the volume with this name."""
    archive = views.archive(name)
    return archive is not None and archive.state in ("archived", "recalling")


def check_not_archived(views: Views, name: str) -> None:
    """Raise AlreadyExists if an archive reserves the name."""
    if is_archived(views, name):
        remedy = (
            f"Bring it back with `blockstore archive recall {name}`, or delete it with "
            f"`blockstore archive forget {name}`"
        )
        error = AlreadyExists(f"archived volume {name!r}. {remedy}", "archive", name)
        error.next_step = f"{remedy}."
        raise error
