"""Control plane transactions for mirroring all volumes of a peer. This module performs no I/O.

An administrator sets the peer's rule. The copier applies it with these actions, each of which needs the rule:

- `create` creates a volume together with a pairing record that names it. Only such a volume is ever turned
  into a mirror automatically.
- `pair` adds a mirror record. It is refused if the peer's volume has been paired before.
- `forget` deletes the pairing record of a name that neither site uses anymore.
- `report` stores which volumes cannot be mirrored.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from blockstore.codec.access_key import is_access_key, plain_role
from blockstore.codec.files.control_record import PairingRecord, SiteRecord, Transaction
from blockstore.codec.messages import ChangeMirror, ChangeSite, KeyScope, KeyScopes, SetSiteRule, SiteState
from blockstore.control.state.group_table import choose_policy
from blockstore.control.state.terms import find_terms
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, pairing_key, peer_key, site_key
from blockstore.control.transactions import commands, mirror_records
from blockstore.control.transactions.key_options import prefixes_of
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.ids import NodeId, VolumeId

FAILURES_MAX = 32
"""The number of volumes that a report names."""


def find_state(views: Views, peer: str) -> SiteState:
    """Return a peer's rule, its last report and its pairings."""
    site = views.site(peer)
    pairings = tuple((record.remote, record.pending) for record in views.pairings(peer))
    return SiteState(None, (), pairings) if site is None else SiteState(site.rule, site.failures, pairings)


def list_key_scopes(views: Views) -> KeyScopes:
    """Return what each access key permits."""
    return KeyScopes(
        tuple(
            KeyScope(
                key.name,
                plain_role(key.role),
                key.buckets,
                prefixes_of(key),
                key.revoked,
                terms.trees,
                terms.lifetime,
            )
            for key in views.credentials()
            if is_access_key(key.fingerprint)
            for terms in [find_terms(views, key.name)]
        )
    )


def set_rule(views: Views, message: SetSiteRule) -> Transaction | None:
    """Build a transaction that sets or removes a peer's rule. Return None if nothing changes."""
    peer, existing, rule = views.peer(message.peer), views.site(message.peer), message.rule
    if peer is None:
        raise NotFound(f"peer {message.peer[:64]!r}", "peer", message.peer[:64])
    if rule and existing and rule.delete_snapshots_after is None:
        rule = replace(rule, delete_snapshots_after=existing.rule.delete_snapshots_after)
    if rule == (existing.rule if existing else None):
        return None
    draft = TransactionBuilder(views)
    draft.rely_on(peer_key(peer.name))
    if rule is None:
        draft.delete(site_key(peer.name))
        return draft.finish(message.request)
    mirror_records.check_options(rule.interval_seconds, rule.delete_snapshots_after)
    if rule.policy:
        choose_policy(views, rule.policy, prefer_zones=True)
    draft.put(site_key(peer.name), SiteRecord(peer.name, rule))
    return draft.finish(message.request)


def change_site(
    views: Views, message: ChangeSite, owners: Collection[NodeId], now: float
) -> Transaction | None:
    """Build the transaction for an action. Return None if nothing changes."""
    peer, remote, request = message.peer, message.remote, message.request
    site, pairing = views.site(peer), views.pairing(peer, remote)
    if site is None:
        raise PreconditionFailed(f"New volumes of peer {peer[:64]!r} are no longer mirrored.")
    draft, key, rule = TransactionBuilder(views), pairing_key(peer, remote), site.rule
    draft.rely_on(site_key(peer))
    match message.action:
        case "create":
            if pairing is not None:
                return None
            draft.include(
                commands.create_volume(
                    views, owners, name=remote, kind=message.kind, policy=rule.policy, exist_ok=False,
                    created=now, request=request, prefer_zones=True,
                )
            )  # fmt: skip
            draft.put(key, PairingRecord(peer, remote, VolumeId(views.next_id("volume"))))
        case "pair":
            is_removed = pairing is not None and pairing.pending != message.volume
            if is_removed and views.mirror(message.volume) is None:
                raise PreconditionFailed(f"The mirror of {remote!r} was removed.")
            change = ChangeMirror(
                message.volume, peer, request, remote, rule.interval_seconds, rule.delete_snapshots_after
            )
            draft.include(mirror_records.change_mirror(views, change, now))
            draft.put(key, PairingRecord(peer, remote))
        case "forget":
            if pairing is None or views.volume_by_name(remote) is not None:
                return None
            draft.rely_on(key)
            draft.delete(key)
        case "report":
            failures = tuple(
                (name[:64], reason[: mirror_records.ERROR_CHARS_MAX])
                for name, reason in message.failures[:FAILURES_MAX]
            )
            if failures == site.failures:
                return None
            draft.put(site_key(peer), replace(site, failures=failures))
        case _:
            raise InvalidRequest(f"{message.action[:64]!r} is not an action on a mirrored site.")
    return draft.finish(request)
