"""`bucket expire` and `bucket rules`: adding, applying, undoing and managing expiry rules."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any
from unicodedata import normalize

import click
import msgspec

import blockstore
from blockstore.errors import NotFound
from blockstore.formatting import escape_name, format_count
from blockstore_cli.output import ProgressLine, confirm, print_notice, print_result
from blockstore_cli.quantities import BYTES
from blockstore_cli.settings import StoreCommand, example, settings
from blockstore_cli.volumes import expiry_text
from blockstore_cli.volumes.common_commands import yes_option

EXAMPLES_MAX = 10


def refuse_option_as_value(context: click.Context, parameter: click.Parameter, value: Any) -> Any:
    """Refuse a value that is one of the command's options, which an unset shell variable leaves behind."""
    parameters = context.command.get_params(context)
    options = {flag for each in parameters if isinstance(each, click.Option) for flag in each.opts}
    for text in value if isinstance(value, tuple) else (value,):
        if text is not None and text.partition("=")[0] in options:
            raise click.UsageError(
                f"{parameter.opts[0]} needs a value, but is followed by the option {escape_name(text)}. "
                "Check for an unset shell variable.",
                context,
            )
    return value


def describe_unmatched_prefix(bucket: str, prefix: str, has_objects: Callable[[str], bool]) -> str:
    """Return a warning with the likely cause if no object has the prefix, and otherwise ""."""
    if not prefix or has_objects(prefix):
        return ""
    sentences = [f"No object in {bucket} has the prefix '{escape_name(prefix)}'."]
    intended = prefix
    for pattern, cause in (
        (rf"^(s3://)?{re.escape(bucket)}[:/]", "A prefix does not include the bucket name."),
        (r"^(\.?/)+", "A leading / or ./ counts as part of the name."),
        (r"[*?].*", "A prefix is literal text, without wildcards."),
    ):
        # A folder can have the name of its bucket, so `logs/` alone is not a mistake.
        if intended != f"{bucket}/" and not has_objects(intended) and re.search(pattern, intended):
            intended = re.sub(pattern, "", intended)
            sentences.append(cause)
    forms = (intended, normalize("NFC", intended), normalize("NFD", intended))
    spelling = next(filter(has_objects, forms), forms[1])
    if spelling != intended:
        sentences.append("Composed (NFC) and decomposed (NFD) Unicode characters are different names.")
    if spelling and spelling != prefix:
        sentences.append(f"Did you mean '{escape_name(spelling)}'?")
    return " ".join(sentences)


@click.command(
    "expire",
    cls=StoreCommand,
    epilog=example(
        "blockstore bucket expire logs --prefix tmp/ --days 30 --dry-run",
        "blockstore bucket expire logs --prefix tmp/ --days 30",
        "blockstore bucket expire vault --noncurrent-days 30 --keep 5 --delete-markers",
        "blockstore bucket expire logs --now",
        "blockstore bucket expire logs --undo",
    ),
)
@click.argument("name")
@click.option("--prefix", callback=refuse_option_as_value, help="Match only names with this prefix.")
@click.option("--days", type=click.IntRange(1), help="Delete objects after this many days.")
@click.option(
    "--date", type=click.DateTime(["%Y-%m-%d"]), metavar="YYYY-MM-DD", help="Delete objects from this day on."
)
@click.option("--larger-than", type=BYTES, help="Match only objects larger than this.")
@click.option("--smaller-than", type=BYTES, help="Match only objects smaller than this.")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="KEY=VALUE",
    callback=refuse_option_as_value,
    help="Match only objects with this S3 tag.",
)
@click.option(
    "--abort-uploads-days", type=click.IntRange(1), help="Abort multipart uploads after this many days."
)
@click.option(
    "--noncurrent-days",
    type=click.IntRange(1),
    help="Permanently delete versions this many days after they were overwritten or deleted.",
)
@click.option(
    "--keep",
    "keep_versions",
    type=click.IntRange(1),
    help="With --noncurrent-days, always keep this many noncurrent versions of each name.",
)
@click.option("--delete-markers", is_flag=True, help="Remove delete markers that hide no version.")
@click.option(
    "--id",
    "rule_id",
    callback=refuse_option_as_value,
    help="The ID of the new rule, or with --undo the only rule to undo.",
)
@click.option("--now", is_flag=True, help="Delete what is due without waiting for the daily pass.")
@click.option("--undo", is_flag=True, help="Bring back recently expired objects and disable their rules.")
@click.option("--dry-run", is_flag=True, help="Show what would happen, and change nothing.")
@click.option("--list", "lists_all", is_flag=True, help="With --dry-run, print every due object and version.")
@yes_option
def expire(
    name: str,
    rule_id: str | None,
    now: bool,
    undo: bool,
    dry_run: bool,
    delete_markers: bool,
    lists_all: bool,
    yes: bool,
    **fields: Any,
) -> None:
    """Add a rule that deletes old objects, run the rules, or undo them.

    Adding a rule shows what is due and asks first. A daily pass after midnight UTC then deletes the objects
    that match all of its filters. Without a new rule, --dry-run shows what is due under the stored rules.
    --undo does not bring back noncurrent versions.
    """
    if delete_markers:
        fields["delete_markers"] = True
    has_rule = any(value not in (None, ()) for value in fields.values()) or (rule_id is not None and not undo)
    if has_rule + now + undo > 1:
        raise click.UsageError("Choose only one of a new rule, --now and --undo.")
    if not (has_rule or now or undo or dry_run):
        raise click.UsageError(
            "Describe a rule with --days, --date or --noncurrent-days, or pass --dry-run, --now or --undo."
        )
    if lists_all and (undo or not dry_run):
        raise click.UsageError("--list needs --dry-run, and does not apply to --undo.")
    rule = _build_rule(rule_id or "", **fields) if has_rule else None
    with settings().open() as store:
        bucket = store.bucket(name)
        if undo:
            _undo(bucket, rule_id, dry_run=dry_run, yes=yes)
        elif dry_run:
            _dry_run(bucket, rule, lists_all=lists_all)
        elif rule is not None:
            _add(bucket, rule, yes=yes)
        else:
            _run_now(bucket, yes=yes)


def _build_rule(
    rule_id: str, prefix: str | None, date: datetime | None, tags: Sequence[str], **numbers: Any
) -> blockstore.Expiry:
    if prefix == "":  # An unset variable in a script must not select the whole bucket.
        raise click.UsageError("--prefix must not be empty. Omit it to match every object.")
    pairs = {key: value for key, separator, value in (tag.partition("=") for tag in tags) if separator}
    if len(pairs) < len(tags):
        raise click.UsageError("Each --tag must have the form KEY=VALUE, with a different key.")
    day = None if date is None else date.date()
    return blockstore.Expiry(prefix or "", date=day, tags=pairs, id=rule_id, **numbers)


def _warn_of_rule(bucket: blockstore.Bucket, rule: blockstore.Expiry | None) -> list[str]:
    """Warn if a new rule is unlikely to do what is intended, and return the warnings for the JSON result."""
    if rule is None:
        return []
    is_versioned = bucket.versioning().state != "off"
    list_names = bucket.versions if is_versioned else bucket.list
    unmatched = describe_unmatched_prefix(
        bucket.name, rule.prefix, lambda prefix: any(True for _ in list_names(prefix))
    )
    warnings = [unmatched] if unmatched else []
    if not is_versioned and (rule.noncurrent_days or rule.delete_markers):
        warnings.append(f"Bucket {bucket.name} is not versioned, so it has no versions or markers to expire.")
    elif is_versioned and (rule.days or rule.date) and not rule.noncurrent_days:
        warnings.append(
            f"Bucket {bucket.name} is versioned. Expired objects that become noncurrent versions keep their "
            "space until a rule with --noncurrent-days deletes them."
        )
    if warnings and not settings().json:
        print_notice("\n".join(warnings))
    return warnings


def _preview(
    bucket: blockstore.Bucket, rules: Sequence[blockstore.Expiry] | None
) -> tuple[blockstore.Expired, list[str], list[blockstore.VersionInfo]]:
    """Return what is due under the rules, the names of the first due objects, and the first due versions."""
    versions: list[blockstore.VersionInfo] = []
    examples: list[str] = []
    progress = ProgressLine("due", 0, 0)

    def note(changes: Sequence[blockstore.Change]) -> None:
        examples.extend(change.name for change in changes[: EXAMPLES_MAX - len(examples)])
        progress.advance(len(changes), 0)

    def note_versions(batch: Sequence[blockstore.VersionInfo]) -> None:
        versions.extend(batch[: EXAMPLES_MAX - len(versions)])
        progress.advance(len(batch), 0)

    try:
        return (
            bucket.expire(dry_run=True, rules=rules, on_changes=note, on_versions=note_versions),
            examples,
            versions,
        )
    finally:
        progress.end()


def _show_due(bucket: blockstore.Bucket, rules: Sequence[blockstore.Expiry] | None) -> blockstore.Expired:
    """Show what is due before a question. Under --json, standard error is reserved for errors."""
    due, examples, versions = _preview(bucket, rules)
    if not settings().json:
        print_notice(expiry_text.describe_due(due, examples, versions))
    return due


def _dry_run(bucket: blockstore.Bucket, rule: blockstore.Expiry | None, *, lists_all: bool) -> None:
    rules, options = None if rule is None else [rule], settings()
    warnings = _warn_of_rule(bucket, rule)

    def print_names(changes: Sequence[blockstore.Change]) -> None:
        for change in changes:
            print_result({"name": change.name}, escape_name(change.name), options)

    def print_versions(versions: Sequence[blockstore.VersionInfo]) -> None:
        for version in versions:
            print_result(_version_json(version), expiry_text.describe_version(version), options)

    if lists_all:
        bucket.expire(dry_run=True, rules=rules, on_changes=print_names, on_versions=print_versions)
        return
    due, examples, versions = _preview(bucket, rules)
    text = expiry_text.describe_due(due, examples, versions)
    if rule is None and not bucket.expiry_status().confirmed:
        text += f"\n{expiry_text.describe_unconfirmed(bucket.name)}"
    print_result(
        {
            "name": bucket.name,
            "dry_run": True,
            **msgspec.to_builtins(due),
            "examples": examples,
            "version_examples": [_version_json(version) for version in versions],
            "warnings": warnings,
        },
        text,
    )


def _add(bucket: blockstore.Bucket, rule: blockstore.Expiry, *, yes: bool) -> None:
    due = _show_due(bucket, [rule])
    warnings = _warn_of_rule(bucket, rule)
    summary = f"{expiry_text.describe_filter(rule)}: {expiry_text.describe_action(rule)}"
    confirm(
        f"Add the rule ({summary}) to {bucket.name}, with {expiry_text.describe_amount(due)} due now", yes
    )
    rule = bucket.add_rule(rule)
    is_confirmed = bucket.expiry_status().confirmed
    applies = "It applies from the next daily pass on, after midnight UTC."
    print_result(
        {
            "name": bucket.name,
            "rule": _rule_json(rule),
            "confirmed": is_confirmed,
            "due": msgspec.to_builtins(due),
            "warnings": warnings,
        },
        f"Added the rule {escape_name(rule.id)} ({summary}). "
        + (applies if is_confirmed else expiry_text.describe_unconfirmed(bucket.name)),
    )


def _run_now(bucket: blockstore.Bucket, *, yes: bool) -> None:
    due = blockstore.Expired()
    if not yes and bucket.expiry_status().confirmed:  # For unconfirmed rules, the pass raises the error.
        due = _show_due(bucket, None)
        if due.objects or due.uploads or due.versions or due.markers:
            confirm(f"Delete {expiry_text.describe_amount(due)} from {bucket.name}", yes)
    progress = ProgressLine("deleted", due.objects + due.versions + due.markers, 0)
    try:
        result = bucket.expire(
            on_changes=lambda changes: progress.advance(len(changes), 0),
            on_versions=lambda versions: progress.advance(len(versions), 0),
        )
    finally:
        progress.end()
    print_result(
        {"name": bucket.name, "dry_run": False, **msgspec.to_builtins(result)},
        expiry_text.describe_pass(bucket.name, result),
    )
    if result.stopped:
        click.get_current_context().exit(blockstore.Unavailable.exit_code)


def _restore_announced(
    bucket: blockstore.Bucket, rule_id: str | None, announced: blockstore.ExpiryUndone
) -> blockstore.ExpiryUndone:
    """Run the undo, and raise NotFound if a snapshot that its dry run counted on has been deleted since."""
    from blockstore.expiry.undo import lost_snapshot_error

    progress = ProgressLine("restored", announced.objects, 0)
    try:
        result = bucket.undo_expiry(rule=rule_id, on_progress=lambda n_done: progress.advance(n_done, 0))
    except NotFound as error:
        if error.kind != "rule":
            raise
        result = blockstore.ExpiryUndone()  # The rule's objects are gone, or another undo has restored them.
    finally:
        progress.end()
    if lost := set(announced.snapshots) - set(result.snapshots) - {each.name for each in bucket.snapshots()}:
        raise lost_snapshot_error(bucket.name, min(lost), result.objects)
    return result


def _undo(bucket: blockstore.Bucket, rule_id: str | None, *, dry_run: bool, yes: bool) -> None:
    result = bucket.undo_expiry(rule=rule_id, dry_run=True)
    has_work = bool(result.objects or result.skipped)
    if has_work and not dry_run:
        rule_ids = escape_name(", ".join(result.disabled_rules))
        confirm(
            f"Restore {format_count(result.objects, 'expired object')} to {bucket.name}"
            + (f" and disable {rule_ids}" if rule_ids else ""),
            yes,
        )
        result = _restore_announced(bucket, rule_id, result)
    scope = "" if rule_id is None else f" under the rule {escape_name(rule_id)}"
    nothing = f"Nothing to undo: {bucket.name} keeps no objects that expired{scope}."
    print_result(
        {"name": bucket.name, "dry_run": dry_run, **msgspec.to_builtins(result)},
        expiry_text.describe_undo(result, dry_run=dry_run) if has_work else nothing,
    )


@click.command(
    "rules",
    cls=StoreCommand,
    epilog=example("blockstore bucket rules logs", "blockstore bucket rules logs --remove rule-1"),
)
@click.argument("name")
@click.option("--remove", metavar="ID", help="Remove this rule.")
@click.option("--disable", metavar="ID", help="Keep this rule, but stop applying it.")
@click.option("--enable", metavar="ID", help="Apply this rule again.")
@click.option(
    "--confirm", "confirms", is_flag=True, help="Apply the rules again after a rebuild or recovery."
)
@yes_option
def rules(
    name: str, remove: str | None, disable: str | None, enable: str | None, confirms: bool, yes: bool
) -> None:
    """List, remove, disable or confirm a bucket's expiry rules.

    Add rules with `bucket expire`. Every change stops a running pass. Enabling and confirming show what is
    due and ask first.
    """
    if sum(rule_id is not None for rule_id in (remove, disable, enable)) + confirms > 1:
        raise click.UsageError("Choose only one of --remove, --disable, --enable and --confirm.")
    with settings().open() as store:
        bucket = store.bucket(name)
        if remove is not None:
            bucket.remove_rule(remove)
        elif disable is not None:
            bucket.enable_rule(disable, False)
        elif enable is not None:
            _enable(bucket, enable, yes=yes)
        elif confirms and not bucket.expiry_status().confirmed:
            amount = expiry_text.describe_amount(_show_due(bucket, None))
            confirm(f"Confirm the expiry rules of {name}, with {amount} due now", yes)
            bucket.confirm_rules()
        stored, status = bucket.rules(), bucket.expiry_status()
    print_result(
        {"name": name, "rules": [_rule_json(rule) for rule in stored], **msgspec.to_builtins(status)},
        expiry_text.describe_rules(name, stored, status),
    )


def _enable(bucket: blockstore.Bucket, rule_id: str, *, yes: bool) -> None:
    for rule in bucket.rules():
        if rule.id == rule_id and not rule.enabled:
            due = _show_due(bucket, [msgspec.structs.replace(rule, enabled=True)])
            confirm(
                f"Enable the rule {escape_name(rule_id)}, with {expiry_text.describe_amount(due)} due now",
                yes,
            )
    bucket.enable_rule(rule_id)


def _version_json(version: blockstore.VersionInfo) -> dict[str, object]:
    return {"name": version.name, "version": version.id, "is_marker": version.info is None}


def _rule_json(rule: blockstore.Expiry) -> Any:
    """Return all fields of a rule, including those with default values."""
    return msgspec.to_builtins(msgspec.structs.asdict(rule))
