"""Descriptions of expiry rules and of the results of passes."""

from __future__ import annotations

from collections.abc import Sequence

import blockstore
from blockstore.formatting import escape_name, format_count, format_size
from blockstore_cli.output import format_table
from blockstore_cli.timestamps import format_timestamp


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
        deleted = f"deleted {format_count(status.last_objects, 'object')}."
        outcome = f"failed: {escape_name(status.last_error)}" if status.last_error else deleted
        lines.append(f"The last pass, at {format_timestamp(status.last_run)}, {outcome}")
    if not status.confirmed:
        lines.append(describe_unconfirmed(name))
    return "\n".join(lines)


def describe_unconfirmed(name: str) -> str:
    """Say how to make unconfirmed rules take effect."""
    return f"The rules delete nothing until you run `blockstore bucket rules {name} --confirm`."


def describe_amount(result: blockstore.Expired) -> str:
    """Format the number and size of the objects, and the number of uploads if there are any."""
    text = f"{format_count(result.objects, 'object')} ({format_size(result.bytes)})"
    return f"{text} and {format_count(result.uploads, 'unfinished upload')}" if result.uploads else text


def describe_due(result: blockstore.Expired, examples: Sequence[str]) -> str:
    """Describe the result of a dry run. `examples` are the names of the first due objects."""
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
    return "\n".join(lines)


def describe_pass(name: str, result: blockstore.Expired) -> str:
    """Describe the result of a pass."""
    lines = [f"Deleted {describe_amount(result)}."]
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
