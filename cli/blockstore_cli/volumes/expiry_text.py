"""Descriptions of expiry rules and of the results of passes."""

from __future__ import annotations

from collections.abc import Sequence

import blockstore
from blockstore.formatting import escape_name, format_count, format_size
from blockstore_cli.output import format_table
from blockstore_cli.timestamps import format_timestamp

_NO_UNDO = "The deletion of noncurrent versions and delete markers cannot be undone."


def describe_filter(rule: blockstore.Expiry) -> str:
    """Describe the objects that a rule matches."""
    parts = [f"prefix {escape_name(rule.prefix)}"] if rule.prefix else []
    if rule.larger_than is not None:
        parts.append(f"larger than {format_size(rule.larger_than)}")
    if rule.smaller_than is not None:
        parts.append(f"smaller than {format_size(rule.smaller_than)}")
    parts += [escape_name(f"tag {key}={value}") for key, value in rule.tags.items()]
    return ", ".join(parts) or "all objects"


def describe_action(rule: blockstore.Expiry) -> str:
    """Describe what a rule does, and when."""
    parts: list[str] = []
    if rule.days is not None:
        parts.append(f"delete after {format_count(rule.days, 'day')}")
    if rule.date is not None:
        parts.append(f"delete from {rule.date} on")
    if rule.noncurrent_days is not None:
        kept = f" except the newest {rule.keep_versions}" if rule.keep_versions else ""
        days = format_count(rule.noncurrent_days, "day")
        parts.append(f"permanently delete noncurrent versions{kept} after {days}")
    if rule.delete_markers:
        parts.append("remove delete markers without versions")
    if rule.abort_uploads_days is not None:
        parts.append(f"abort uploads after {format_count(rule.abort_uploads_days, 'day')}")
    return ", ".join(parts)


def describe_rules(name: str, rules: Sequence[blockstore.Expiry], status: blockstore.ExpiryStatus) -> str:
    """Format the rules as a table, followed by their state."""
    if not rules:
        return f"Bucket {name} has no expiry rules."
    active = "active" if status.confirmed else "unconfirmed"
    rows = [
        (
            escape_name(rule.id),
            describe_filter(rule),
            describe_action(rule),
            active if rule.enabled else "disabled",
        )
        for rule in rules
    ]
    lines = [format_table(("ID", "MATCHES", "ACTION", "STATE"), rows)]
    if status.last_run is not None:
        amounts = [format_count(status.last_objects, "object")]
        if status.last_versions:
            amounts.append(format_count(status.last_versions, "noncurrent version"))
        if status.last_markers:
            amounts.append(format_count(status.last_markers, "delete marker"))
        deleted = f"deleted {_join(amounts)}."
        outcome = f"failed: {escape_name(status.last_error)}" if status.last_error else deleted
        lines.append(f"The last pass, at {format_timestamp(status.last_run)}, {outcome}")
    if not status.confirmed:
        lines.append(describe_unconfirmed(name))
    return "\n".join(lines)


def describe_unconfirmed(name: str) -> str:
    """Say how to make unconfirmed rules take effect."""
    return f"The rules delete nothing until you run `blockstore bucket rules {name} --confirm`."


def describe_amount(result: blockstore.Expired) -> str:
    """Format the amount of objects, and those of versions, markers and uploads if there are any."""
    amounts = [f"{format_count(result.objects, 'object')} ({format_size(result.bytes)})"]
    if result.versions:
        size = format_size(result.version_bytes)
        amounts.append(f"{format_count(result.versions, 'noncurrent version')} ({size})")
    if result.markers:
        amounts.append(format_count(result.markers, "delete marker"))
    if result.uploads:
        amounts.append(format_count(result.uploads, "unfinished upload"))
    return _join(amounts)


def _join(amounts: Sequence[str]) -> str:
    return f"{', '.join(amounts[:-1])} and {amounts[-1]}" if len(amounts) > 1 else amounts[0]


def describe_version(version: blockstore.VersionInfo) -> str:
    """Name a version or delete marker."""
    kind = "delete marker" if version.info is None else "version"
    return f"{escape_name(version.name)} ({kind} {version.id})"


def _describe_version_limits(result: blockstore.Expired) -> list[str]:
    lines = [_NO_UNDO] if result.versions or result.markers else []
    if result.locked:
        lines.append(f"Object Lock keeps {format_count(result.locked, 'version')} that would be due.")
    return lines


def describe_due(
    result: blockstore.Expired, examples: Sequence[str], versions: Sequence[blockstore.VersionInfo]
) -> str:
    """Describe the result of a dry run. `examples` and `versions` are the first that are due."""
    lines = [f"Due now: {describe_amount(result)}.", *(f"  {escape_name(name)}" for name in examples)]
    if examples and result.objects > len(examples):
        lines.append(f"  and {result.objects - len(examples):,} more")
    if result.by_time_alone:
        lines.append(
            f"An earlier release wrote {result.by_time_alone:,} of these objects. They are due by their "
            "modification time alone, even if that release renamed or copied them recently."
        )
    if result.objects:
        lines.append("Their space is freed after the undo period, and only if no snapshot contains them.")
    lines += [f"  {describe_version(version)}" for version in versions]
    if n_more := result.versions + result.markers - len(versions):
        lines.append(f"  and {n_more:,} more")
    return "\n".join(lines + _describe_version_limits(result))


def describe_pass(name: str, result: blockstore.Expired) -> str:
    """Describe the result of a pass."""
    lines = [f"Deleted {describe_amount(result)}.", *_describe_version_limits(result)]
    if result.skipped:
        lines.append(f"Skipped {format_count(result.skipped, 'object')} because of concurrent writes.")
    if result.stopped:
        lines.append("The pass stopped early because the rules changed or an undo began.")
    if result.objects:
        lines.append(
            f"For at least a day, `blockstore bucket expire {name} --undo` brings the objects back. Until "
            f"then, the snapshot {result.undo_snapshot} keeps their space in use."
        )
    return "\n".join(lines)


def describe_undo(result: blockstore.ExpiryUndone, *, dry_run: bool) -> str:
    """Describe what an undo did, or would do."""
    restore, skip, disable = (
        ("Would restore", "Would skip", "Would disable") if dry_run else ("Restored", "Skipped", "Disabled")
    )
    lines = [f"{restore} {format_count(result.objects, 'object')}."]
    if result.skipped:
        lines.append(f"{skip} {format_count(result.skipped, 'object')} whose name is in use again.")
    lines += [f"{disable} the rule {escape_name(rule_id)}." for rule_id in result.disabled_rules]
    return "\n".join(lines)
