"""Deciding whether an error's next step adds anything to its message. JSON errors always include it."""

from __future__ import annotations

from blockstore import errors

_SELF_EXPLANATORY = (errors.InvalidRequest, errors.Archived, errors.PreconditionFailed)
"""Classes whose messages always say more than their default next step."""


def needs_next_step(error: errors.BlockStoreError) -> bool:
    """Return False if the message includes the next step, or says more than its class's default does."""
    kind = type(error)
    if error.next_step.removesuffix(".") in str(error):
        return False
    return kind not in _SELF_EXPLANATORY or error.next_step != kind.next_step
