"""Handlers for requests that read or change the S3 settings of a bucket."""

from __future__ import annotations

from blockstore.codec.messages import EDITABLE_SETTINGS, FetchBucketSettings, SetBucketSetting
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.runtime.interfaces import IncomingCall
lazy from blockstore.control.transactions import bucket_settings


async def fetch_settings(context: CallContext, call: IncomingCall, message: FetchBucketSettings) -> Response:
    """Respond with a bucket's settings from the current state."""
    await context.replica.catch_up(call.deadline)  # a partitioned node would serve a deleted policy forever
    return bucket_settings.get_settings(context.replica.views, message.bucket, message.volume), ()


async def set_setting(context: CallContext, call: IncomingCall, message: SetBucketSetting) -> Response:
    """Replace or delete a setting, and respond with all settings of the bucket."""
    bucket_settings.check_may_change(call.peer, message.name)
    await context.replica.catch_up(call.deadline)  # a stale replica could find nothing to change
    event = audit_event(
        context,
        call,
        "bucket-setting" if message.name in EDITABLE_SETTINGS else "bucket-access",
        volume=message.bucket,
        subject=message.name,
        detail="deleted" if message.value is None else "stored as disabled" if message.is_disabled else "set",
        access_key=message.access_key,
    )
    views = context.replica.views
    await submit_change(
        context, call, message.request, lambda: bucket_settings.set_setting(views, message), event
    )
    return bucket_settings.get_settings(views, message.bucket, message.volume), ()
