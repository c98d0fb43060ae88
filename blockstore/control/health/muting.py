"""Temporary muting of health checks by operators.

A mute hides nothing: status still lists the check and who muted it, and the summary still describes the data
accurately. Only the severity ignores it, and with it the exit code and alerts.

A mute longer than `MUTE_DANGER_SECONDS_MAX` does not apply while its check has the severity danger. Mutes
expire by the wall clock, so a wrong clock only makes a check count too early or too late. Expired mutes are
ignored and are deleted when the next mute is added, so no background task is needed.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from blockstore import config
from blockstore.codec.files.control_record import MuteRecord, Transaction, encode_record
from blockstore.codec.messages import Compare, Fact
from blockstore.control.state.views import Views, mute_key
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import DiskId, NodeId, RequestId

_NUMBER = re.compile(r"[1-9][0-9]{0,9}")


def with_mute(fact: Fact, mutes: Iterable[MuteRecord], now: float) -> Fact:
    """Return the health check annotated with the longest-lasting mute that applies to it, if any."""
    holding = [
        mute for mute in mutes if now < mute.until and _matches(mute, fact) and _is_allowed(mute, fact)
    ]
    if not holding:
        return fact
    last = max(holding, key=lambda mute: mute.until)
    return replace(fact, muted_until=last.until, muted_by=last.by)


def with_node_mutes(fact: Fact, nodes: Iterable[NodeId], mutes: Collection[MuteRecord], now: float) -> Fact:
    """Mute a `machine-down` finding for as long as the `node-down` findings that it replaces are muted."""
    replaced = (with_mute(replace(fact, code="node-down", subject=str(node)), mutes, now) for node in nodes)
    first = min(replaced, key=lambda finding: finding.muted_until)
    if first.muted_until <= fact.muted_until:
        return fact
    return replace(fact, muted_until=first.muted_until, muted_by=first.muted_by)


def _matches(mute: MuteRecord, fact: Fact) -> bool:
    """Return True if the mute has the finding's code, and its subject or no subject."""
    return mute.code == fact.code and mute.subject in ("", fact.subject)


def _is_allowed(mute: MuteRecord, fact: Fact) -> bool:
    """Return False if the finding is a danger and the mute is too long to apply to one."""
    return fact.severity != "danger" or mute.seconds <= config.MUTE_DANGER_SECONDS_MAX


def new_mute(code: str, subject: str, by: str, now: float, seconds: float) -> MuteRecord:
    """Create a mute record. Raise InvalidRequest if the duration is not positive or is too long."""
    if not 0 < seconds <= config.MUTE_SECONDS_MAX:  # also rejects NaN
        days = config.MUTE_SECONDS_MAX / 86_400
        raise InvalidRequest(f"The mute duration must be greater than zero and at most {days:.0f} days.")
    return MuteRecord(code, subject, by, now + seconds, seconds)


def mute(
    views: Views,
    record: MuteRecord,
    now: float,
    codes: Mapping[str, str],
    facts: Iterable[Fact],
    request: RequestId,
) -> Transaction:
    """Build a transaction that stores a mute, replacing any with the same code and subject.

    `codes` maps the valid codes to their subject types. `facts` holds the current health checks.
    """
    _check_subject(views, record, codes)
    for fact in facts:
        if _matches(record, fact) and not _is_allowed(record, fact):
            raise InvalidRequest(
                f"A health check with severity danger can be muted for at most one day. {fact.what}"
            )
    key = mute_key(record.code, record.subject)
    other_mutes = [existing for existing in views.mutes() if mute_key(existing.code, existing.subject) != key]
    expired = [mute_key(existing.code, existing.subject) for existing in other_mutes if existing.until <= now]
    if len(other_mutes) - len(expired) >= config.MUTES_MAX:
        raise InvalidRequest(
            f"At most {config.MUTES_MAX} mutes can be active. Remove one with `blockstore cluster unmute`."
        )
    return _change(views, request, ((key, encode_record(record)),), expired)


def unmute(views: Views, code: str, subject: str, request: RequestId) -> Transaction:
    """Build a transaction that removes a mute, or all mutes of `code` if `subject` is empty.

    Raises:
        NotFound: No mute matches.
    """
    of_code = [record for record in views.mutes() if record.code == code and subject in ("", record.subject)]
    if not of_code:
        raise NotFound(f"mute for {code} {subject}".rstrip())
    return _change(views, request, (), [mute_key(record.code, record.subject) for record in of_code])


def _change(
    views: Views, request: RequestId, puts: tuple[tuple[str, bytes], ...], deletes: list[str]
) -> Transaction:
    """Build a transaction that applies the puts and deletes only if their keys are unchanged."""
    keys = [*(key for key, _ in puts), *deletes]
    compares = tuple(Compare(key, views.modified(key)) for key in keys)
    return Transaction(request, compares, puts, tuple(deletes))


def _check_subject(views: Views, record: MuteRecord, codes: Mapping[str, str]) -> None:
    """Reject an unknown code or subject, because such a mute would silently have no effect."""
    code, subject = record.code, record.subject
    if code not in codes:
        raise InvalidRequest(f"{code!r} is not a health check code. Valid codes are {', '.join(codes)}.")
    if not subject:
        return
    kind, number = codes[code], int(subject) if _NUMBER.fullmatch(subject) else 0
    match kind:
        case "node":
            exists = views.node(NodeId(number)) is not None
        case "link":
            ends = [int(end) for end in subject.split("-") if _NUMBER.fullmatch(end)]
            exists = len(ends) == 2 and ends[0] < ends[1] and all(views.node(NodeId(end)) for end in ends)
        case "disk":
            exists = views.disk(DiskId(number)) is not None
        case "machine":
            exists = subject in views.machines()
        case "volume":
            exists = views.volume_by_name(subject) is not None or views.archive(subject) is not None
        case "policy":
            exists = views.policy(subject) is not None
        case "credential":
            exists = views.credential(subject) is not None
        case "pattern":
            exists = views.limit(subject) is not None
        case _:
            raise InvalidRequest(
                f"The health check {code} does not apply to a particular node, disk or volume. Omit --of."
            )
    if not exists:
        raise NotFound(f"{kind} {subject!r}. The subject of {code} must be a {kind}")
