"""The expiry methods of the async `Bucket`. They import their implementation lazily, to keep startup fast."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from blockstore.api.objects.restoring import OnChanges
from blockstore.api.volumes.volume import ignore_progress
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import InvalidRequest
from blockstore.models.expiry_results import Expired, ExpiryStatus, ExpiryUndone
from blockstore.models.expiry_rules import Expiry, StoredRule


class ExpiryMethods:
    """The methods that manage and apply a bucket's expiry rules."""

    _session: VolumeSession

    async def rules(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[Expiry]:
        """Return the bucket's expiry rules."""
        from blockstore.api.expiry.rules import fetch_rules

        return [stored.rule for stored in await fetch_rules(self._session, timeout)]

    async def set_rules(
        self, rules: Iterable[Expiry], *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> list[Expiry]:
        """Replace all expiry rules, and confirm the new ones. An empty list removes all rules.

        The rules apply from the next daily pass on, also to existing objects. Use `expire` with `dry_run` to
        see what they would delete. When this method returns, a running pass deletes no further object.

        Returns:
            The rules with their IDs.

        Raises:
            InvalidRequest: A rule is invalid, or a node runs an older release. Nothing was changed.
            PermissionDenied: The credential needs the role `write`. Nothing was changed.
            Unavailable: The timeout expired. The rules may be stored but unconfirmed. Repeat the call.
        """
        from blockstore.api.expiry.rules import store_rules, to_stored

        return [stored.rule for stored in await store_rules(self._session, to_stored(rules), timeout)]

    async def add_rule(self, rule: Expiry, *, timeout: TimeLimit = OPERATION_SECONDS) -> Expiry:
        """Add an expiry rule to the existing ones. If those are unconfirmed, all rules stay unconfirmed.

        Returns:
            The rule with its ID.

        Raises:
            InvalidRequest: The rule is invalid or its ID is in use. Nothing was changed.
        """
        from blockstore.api.expiry.rules import edit_rules

        return (await edit_rules(self._session, lambda rules: [*rules, StoredRule(rule)], timeout))[-1].rule

    async def remove_rule(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Remove the expiry rule with the ID `name`, and stop a running pass.

        Raises:
            NotFound: The rule does not exist.
        """
        from blockstore.api.expiry.rules import edit_rule

        await edit_rule(self._session, name, None, timeout)

    async def enable_rule(
        self, name: str, enabled: bool = True, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Enable the expiry rule with the ID `name`, or disable it if `enabled` is false.

        Raises:
            NotFound: The rule does not exist.
        """
        from blockstore.api.expiry.rules import edit_rule

        await edit_rule(self._session, name, bool(enabled), timeout)

    async def confirm_rules(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[Expiry]:
        """Let the stored expiry rules take effect again after `backup rebuild` or `cluster recover`.

        Returns:
            The confirmed rules.
        """
        from blockstore.api.expiry.rules import confirm_rules

        return [stored.rule for stored in await confirm_rules(self._session, timeout)]

    async def expiry_status(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> ExpiryStatus:
        """Report whether the expiry rules are confirmed, and the result of the last pass."""
        from blockstore.api.expiry.rules import fetch_status

        return await fetch_status(self._session, timeout)

    async def expire(
        self,
        *,
        dry_run: bool = False,
        rules: Iterable[Expiry] | None = None,
        on_changes: OnChanges | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> Expired:
        """Delete the objects that are due now, as the daily pass does.

        An object that is overwritten or retagged during the pass is not deleted. `undo_expiry` brings the
        deleted objects back for at least a day. If the pass is interrupted, call it again to finish.

        Args:
            dry_run: Report what is due without deleting anything. This also works for unconfirmed rules.
            rules: In a dry run, try these rules instead of the stored ones.
            on_changes: A callback that receives each batch of deleted or due objects.
            timeout: The time limit in seconds for each request.

        Raises:
            PreconditionFailed: The rules are not confirmed. Nothing was deleted.
            InvalidRequest: `rules` was given without `dry_run`. Nothing was deleted.
        """
        from blockstore.api.expiry.passes import expire_now, preview_pass

        if dry_run:
            return await preview_pass(self._session, rules, on_changes, timeout)
        if rules is not None:
            raise InvalidRequest("`rules` is only for a dry run. Store the rules with set_rules() first.")
        return await expire_now(self._session, on_changes, timeout)

    async def undo_expiry(
        self,
        *,
        rule: str | None = None,
        dry_run: bool = False,
        on_progress: Callable[[int], None] = ignore_progress,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> ExpiryUndone:
        """Bring back the objects that expired recently, and disable the rules that deleted them.

        This covers every pass that still has its snapshot, which it keeps for at least a day. No other object
        changes, and an object whose name is in use again is skipped. Aborted uploads do not come back. If the
        call is interrupted, repeat it to finish.

        Args:
            rule: Bring back only what was due under the rule with this ID, even if it has been removed.
            dry_run: Report what would happen without changing anything.
            on_progress: A callback that receives the number of objects restored since its previous call.
            timeout: The time limit in seconds for each request.

        Raises:
            NotFound: Only other rules than `rule` have objects to bring back, or a snapshot was deleted
                during the call.
            NoSpace: The objects do not fit in the bucket's quota. Raise the quota and repeat the call.
        """
        from blockstore.api.expiry.undo import undo_passes

        return await undo_passes(self._session, rule, on_progress, timeout, dry_run=dry_run)
