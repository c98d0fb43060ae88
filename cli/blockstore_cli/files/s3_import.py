"""`blockstore import`: importing objects from an S3 bucket."""

from __future__ import annotations

from datetime import UTC, datetime

import click

from blockstore.errors import Corrupt, InvalidRequest
from blockstore.formatting import escape_name
from blockstore.gateway.objects.permissions import SNAPSHOT_FOLDER
from blockstore.objects.s3_import import import_objects
from blockstore.sync.bucket_prefix import as_folder
from blockstore_cli.address import parse_writable_address
from blockstore_cli.output import ProgressLine, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings


@click.command(
    "import", cls=StoreCommand, epilog=example("blockstore import s3://datasets/birds photos:birds/")
)
@click.argument("source", metavar="s3://BUCKET/PREFIX")
@click.argument("target", metavar="BUCKET:[PREFIX]")
@click.option("--keep-newer", is_flag=True, help="Skip and report objects that are newer in the target.")
def import_from_s3(source: str, target: str, keep_newer: bool) -> None:
    """Import objects from an S3 bucket.

    Objects keep their content headers, user metadata and ETag. Objects that have not changed since an earlier
    import are skipped, so you can rerun an interrupted import. Empty objects that only mark a folder are
    skipped too. The endpoint and access key come from the standard AWS_* environment variables.

    Before the import replaces an object that no import wrote, it takes a snapshot. Tags are not imported.
    """
    if not source.startswith("s3://"):
        raise InvalidRequest(
            f"{source!r} is not an S3 URL. Use the form s3://BUCKET/PREFIX. To copy a local directory, "
            "use `blockstore cp -r`."
        )
    address = parse_writable_address(target)
    progress = ProgressLine("copied", 0, 0)
    snapshot: str | None = None
    replaced: set[str] = set()

    def take_snapshot(names: list[str]) -> None:
        nonlocal snapshot
        snapshot = f"before-import-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"
        bucket.snapshot(snapshot)
        replaced.update(names)
        print_notice(f"Snapshot {address.bucket}@{snapshot} keeps the objects that this import replaces.")

    def report(name: str) -> None:
        if name in replaced:
            print_notice(f"replaced: {escape_name(name)}")
        if name.startswith(SNAPSHOT_FOLDER):
            print_notice(
                f"warning: {escape_name(name)}: S3 clients cannot read names in {SNAPSHOT_FOLDER}. "
                "Rename the object with `blockstore mv`."
            )

    with settings().open() as store:
        bucket = store.bucket(address.bucket)
        result = import_objects(
            source,
            bucket,
            as_folder(address.name),
            progress.advance,
            print_notice,
            keep_newer=keep_newer,
            before_replacing=take_snapshot,
            on_stored=report,
        )
    progress.end()
    for name, reason in sorted(result.left_out.items()):
        print_notice(f"skipped: {escape_name(name)}: {escape_name(reason)}")
    print_result(
        {
            "objects": result.copied,
            "bytes": result.n_bytes,
            "equal": result.equal,
            "left_out": len(result.left_out),
            "snapshot": snapshot,
        },
        f"Copied {result.copied:,} objects; {result.equal:,} unchanged; {len(result.left_out):,} skipped.",
    )
    if result.left_out:
        click.get_current_context().exit(Corrupt.exit_code)
