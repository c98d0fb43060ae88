"""Deciding whether an error's next step adds anything to its message. JSON errors always include it."""

from __future__ import annotations

import re

from blockstore import errors

_SELF_EXPLANATORY = (errors.InvalidRequest, errors.Archived)
"""Classes whose messages always say more than their default next step."""

_MANY_CAUSES = (
    errors.AlreadyExists,
    errors.Corrupt,
    errors.NotAStore,
    errors.PermissionDenied,
    errors.PreconditionFailed,
    errors.ProtocolViolation,
    errors.Unavailable,
)
"""Classes whose default next step fits only their most common cause."""

_QUOTED_NAME = re.compile(r"(?<!\w)'[^']*'")
_INSTRUCTION = re.compile(
    r"[.;] (?:(?:if|to) [^,]+, )?"
    r"(?:add|bring|check|create|mount|pass|read|run|see|start|stop|try|upgrade|upload|use|wait|write):? ",
    re.IGNORECASE,
)


def needs_next_step(error: errors.BlockStoreError) -> bool:
    """Return False if the next step is only the class's default, and the message gives the remedy.

    A next step that was assigned to this error, or that a more specific class defines, is always needed.
    """
    kind = type(error)
    if error.next_step != kind.next_step:
        return bool(error.next_step)
    if kind in _MANY_CAUSES:
        # A node sends only an error's class and fields, so its remedy can be recognized only in the text.
        return not _INSTRUCTION.search(_QUOTED_NAME.sub("''", str(error)))
    return kind not in _SELF_EXPLANATORY
