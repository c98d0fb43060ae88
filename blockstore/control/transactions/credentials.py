"""Control plane transactions for credentials: client certificates and S3 access keys.

The builders perform no I/O, as in `commands.py`. Both kinds of credential share one namespace.
`codec/access_key.py` describes how their records differ.

A credential with the role `join` admits one node within one hour (decision 0027). The transaction that
creates the node also marks the credential as used, so only one of two machines can succeed. A machine is
identified by its bus key, which survives an interrupted join. It may retry until its node has started, even
after the hour.

A credential may include further node certificates for the same machine. Each admits one node within the same
hour. `node_fingerprint` and `node` then describe the latest join, which is the only one that can be retried.
"""

from __future__ import annotations

import hmac
import math
from typing import Final

from msgspec.structs import replace

from blockstore.codec.access_key import (
    ACCESS_KEY_PREFIX,
    ENDED_KEY,
    check_folder_prefix,
    check_secret,
    is_access_key,
    plain_role,
)
from blockstore.codec.files.control_record import (
    JOIN_PREFIX,
    CredentialRecord,
    ExtendedKeyRecord,
    ScopedCredentialRecord,
    TermsRecord,
    Transaction,
)
from blockstore.codec.messages import (
    AccessKeyView,
    CreateAccessKey,
    CreateCredential,
    CreateExtendedKey,
    CredentialView,
    SetScope,
)
from blockstore.codec.scope import Scope, check_scope, format_scope
from blockstore.control.state.terms import find_terms
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import CLUSTER, Views, credential_key, terms_key
from blockstore.control.transactions import credential_terms, fetched_secrets, key_options
from blockstore.control.transactions.commands import FINGERPRINT, check_name
from blockstore.control.transactions.credential_terms import DEFAULT_TERMS
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, PermissionDenied
from blockstore.ids import NodeId, RequestId
from blockstore.runtime.interfaces import Peer

ROLES: Final = ("read", "edit", "write", "admin")
"""The client roles. Each includes the permissions of those before it."""


MIRROR: Final = "mirror"
"""The role of a peer's copier. It is outside the order of `ROLES`, and only certificates can have it."""

JOIN: Final = "join"
JOIN_SECONDS: Final = 3_600.0
JOIN_NODES_MAX: Final = 64

BUCKETS_MAX: Final = 100
"""Limit for one access key: every node keeps its record in memory."""


def create_credential(
    views: Views,
    *,
    name: str,
    role: str,
    fingerprint: str,
    request: RequestId,
    scope: Scope | None = None,
    terms: TermsRecord = DEFAULT_TERMS,
    caller: Peer | None = None,
) -> Transaction:
    """Build a transaction that registers a client certificate."""
    check_name(name)
    if role != MIRROR:
        _check_role(role)
    if not FINGERPRINT.fullmatch(fingerprint):
        raise InvalidRequest(
            "Invalid request from the client: a fingerprint must be the SHA-256 hash of a certificate, as "
            "64 hexadecimal digits."
        )
    record = CredentialRecord(name, role, fingerprint)
    if scope is not None:
        check_scope(scope, role)
        record = ScopedCredentialRecord(name, role, fingerprint, scope=scope)
    if terms.secrets and role != "admin":
        credential_terms.check_gateway(record)
    return _register(views, record, terms, caller).finish(request)


def set_scope(views: Views, message: SetScope) -> Transaction | None:
    """Build a transaction that replaces a certificate's scope, or return None if it has this one.

    A certificate without a scope cannot get one: its holder may have copied secrets, and older gateways have
    admitted it to everything.
    """
    name, record = message.name, views.credential(message.name)
    if record is None or record.revoked:
        raise NotFound(f"valid credential {name!r}", "credential", name)
    if not isinstance(record, ScopedCredentialRecord):
        raise InvalidRequest(
            f"{name!r} is not a certificate with a scope, and cannot become one."
        ).with_remedy("Create a new credential with --volume, and revoke this one.")
    check_scope(message.scope, record.role)
    if message.scope == record.scope:
        return None
    draft = TransactionBuilder(views)
    draft.put(credential_key(name), replace(record, scope=message.scope))
    return draft.finish(message.request)


def format_volumes(record: CredentialRecord) -> tuple[str, ...]:
    """Return the entries of a credential's scope, or nothing if it has none."""
    return format_scope(record.scope, record.role) if isinstance(record, ScopedCredentialRecord) else ()


def create_join_credential(views: Views, message: CreateCredential, now: float) -> Transaction:
    """Build a transaction that registers a join credential, valid for an hour from wall-clock time `now`."""
    check_name(message.name)
    own, of_node = message.fingerprint, message.node_fingerprint
    if not FINGERPRINT.fullmatch(own) or not FINGERPRINT.fullmatch(of_node):
        raise InvalidRequest(
            "Invalid request from the client: a credential with the role join needs two fingerprints, its "
            "own and the new node's."
        )
    further = message.further_fingerprints
    if further:
        check_join_nodes(1 + len(further))
    if not all(map(FINGERPRINT.fullmatch, further)) or len({of_node, *further}) <= len(further):
        raise InvalidRequest("Invalid request from the client: a node fingerprint is malformed or repeated.")
    if any(map(views.node_by_fingerprint, (of_node, *further))):
        raise AlreadyExists("node that uses the node certificate in this credential")
    record = CredentialRecord(
        message.name, JOIN, JOIN_PREFIX + own, node_fingerprint=of_node, ends=now + JOIN_SECONDS,
        further_fingerprints=further,
    )  # fmt: skip
    return _register(views, record, TermsRecord(now)).finish(message.request)


def credential_views(views: Views, now: float) -> tuple[CredentialView, ...]:
    """Return a client-facing view of every credential, including revoked and expired ones."""
    return tuple(_build_view(views, record, now) for record in views.credentials())


def _build_view(views: Views, record: CredentialRecord, now: float) -> CredentialView:
    terms, use = find_terms(views, record.name), views.last_use(record.name)
    overlap_ends = max((until for _, until in record.overlaps), default=0.0)
    return CredentialView(
        record.name, record.role, record.fingerprint.removeprefix(JOIN_PREFIX), record.revoked,
        record.buckets, record.ends or terms.ends, record.node, is_expired(record, now) or terms.has_expired,
        0.0 if record.revoked else min(overlap_ends, terms.ends or math.inf),
        key_options.prefixes_of(record), format_volumes(record), terms.trees,
        credential_terms.describe_secrets_right(record, terms), terms.lifetime, terms.created,
        0.0 if use is None else use.when,
    )  # fmt: skip


def create_access_key(
    views: Views,
    message: CreateAccessKey,
    spare_grant_key: bytes,
    terms: TermsRecord = DEFAULT_TERMS,
    caller: Peer | None = None,
) -> Transaction | None:
    """Build a transaction that registers an access key, and `spare_grant_key` if the cluster has none.

    Return None if the request supplies a secret and exactly this key exists.
    """
    key_options.check_key_id(message.name)
    _check_role(message.role)
    if not FINGERPRINT.fullmatch(message.salt):
        raise InvalidRequest(
            "Invalid request from the client: the salt of an access key must be 64 hexadecimal digits."
        )
    buckets, prefixes = _scope_of(message)
    if len(buckets) > BUCKETS_MAX:
        raise InvalidRequest(
            f"An access key can be restricted to at most {BUCKETS_MAX} buckets, but {len(buckets)} were "
            "given."
        )
    for bucket in buckets:
        check_name(bucket)
    record = CredentialRecord(
        message.name, ACCESS_KEY_PREFIX + message.role, ACCESS_KEY_PREFIX + message.salt, buckets=buckets
    )
    if isinstance(message, CreateExtendedKey):
        if message.secret is not None:
            check_secret(message.secret)
        if _is_registered(views, message):
            return None
        if not message.has_explicit_prefixes:
            for bucket, prefix in prefixes:
                check_folder_prefix(bucket, prefix)
        terms = replace(terms, trees=_trees_of(message))
        record = key_options.with_secret(
            ExtendedKeyRecord(
                record.name, record.role, record.fingerprint, buckets=buckets, prefixes=prefixes
            ),
            message.secret,
            views.cluster().grant_key or spare_grant_key,
        )
    draft = _register(views, record, terms, caller)
    if not views.cluster().grant_key:
        draft.put(CLUSTER, replace(views.cluster(), grant_key=spare_grant_key))
    return draft.finish(message.request)


def _trees_of(message: CreateAccessKey) -> tuple[str, ...]:
    return tuple(sorted(set(message.trees))) if isinstance(message, CreateExtendedKey) else ()


def _scope_of(message: CreateAccessKey) -> tuple[tuple[str, ...], tuple[tuple[str, str], ...]]:
    """Return the requested buckets, including the trees and those of the prefixes, and the prefixes."""
    prefixes = (
        key_options.normalize_prefixes(message.prefixes) if isinstance(message, CreateExtendedKey) else ()
    )
    buckets = {*message.buckets, *_trees_of(message), *(bucket for bucket, _ in prefixes)}
    return tuple(sorted(buckets)), prefixes


def _is_registered(views: Views, message: CreateAccessKey) -> bool:
    """Return True if a valid access key has the request's name, role, scope, lifetime and supplied secret."""
    record = views.credential(message.name)
    if not isinstance(message, CreateExtendedKey) or message.secret is None:
        return False
    if record is None or record.revoked or record.role != ACCESS_KEY_PREFIX + message.role:
        return False
    if (record.buckets, key_options.prefixes_of(record)) != _scope_of(message):
        return False
    terms = find_terms(views, record.name)
    if (terms.trees, terms.lifetime) != (_trees_of(message), message.lifetime or 0.0):
        return False
    secret = key_options.secret_of(record, record.fingerprint, views.cluster().grant_key)
    return hmac.compare_digest(secret.encode(), message.secret.encode())


def revoke_credential(views: Views, *, name: str, request: RequestId) -> Transaction | None:
    """Build a transaction that revokes a certificate or access key. Return None if already revoked.

    The last admin certificate cannot be revoked, because access keys cannot administer the cluster.
    """
    record = views.credential(name)
    if record is None:
        raise NotFound(f"credential {name!r}", "credential", name)
    return None if record.revoked else _revoke(views, record).finish(request)


def expire(views: Views, record: CredentialRecord, request: RequestId) -> Transaction:
    """Build a transaction that revokes a credential from `list_expiring`. A renewal makes it conflict."""
    draft = _revoke(views, record)
    draft.put(terms_key(record.name), replace(find_terms(views, record.name), has_expired=True))
    return draft.finish(request)


def _revoke(views: Views, record: CredentialRecord) -> TransactionBuilder:
    name, draft = record.name, TransactionBuilder(views)
    if record.role == "admin":
        other_admins = [
            credential
            for credential in views.credentials()
            if credential.role == "admin" and not credential.revoked and credential.name != name
        ]
        if not other_admins:
            raise InvalidRequest(
                f"Cannot revoke {name!r} because it is the last admin credential. Create another admin "
                "credential first."
            )
        for admin in other_admins:  # two admins that revoke each other concurrently must not both succeed
            draft.rely_on(credential_key(admin.name))
    fetched_secrets.forget_key(draft, views, name)
    draft.put(credential_key(name), key_options.without_ended_secrets(replace(record, revoked=True)))
    return draft


def get_access_key(views: Views, name: str, caller: Peer, *, knows_prefixes: bool = True) -> AccessKeyView:
    """Return an access key with its secret.

    Raises:
        NotFound: The key does not exist or is revoked.
        PermissionDenied: The caller is neither an admin nor a gateway. Or the key has a higher role than the
            caller, who would gain privileges from it. Or it has prefixes, and the caller would ignore them
            and grant access to whole buckets.
    """
    credential_terms.check_may_fetch_secrets(views, caller)
    record = views.credential(name)
    if record is None or not is_access_key(record.fingerprint):
        raise NotFound(f"access key {name!r}", "access key", name)
    if record.revoked:
        raise NotFound(f"valid access key {name!r}", ENDED_KEY, name)
    role = plain_role(record.role)
    if caller.role not in ROLES or role not in ROLES[: ROLES.index(caller.role) + 1]:
        raise PermissionDenied(
            f"{str(caller).capitalize()} has the role {caller.role} and cannot read the access key {name!r}, "
            f"which has the higher role {role}."
        )
    prefixes, grant_key = key_options.prefixes_of(record), views.cluster().grant_key
    if prefixes and not knows_prefixes:
        raise PermissionDenied(
            f"The access key {name!r} is limited to prefixes, which the release of this gateway or client "
            "cannot enforce."
        ).with_remedy("Upgrade it.")
    secret = key_options.secret_of(record, record.fingerprint, grant_key)
    previous = [(key_options.secret_of(record, old, grant_key), until) for old, until in record.overlaps]
    terms = find_terms(views, name)
    return AccessKeyView(
        name, role, record.buckets, secret, tuple(previous), prefixes, terms.trees, terms.ends
    )


def get_created_key(views: Views, message: CreateAccessKey, caller: Peer) -> AccessKeyView:
    """Return the key that `message` created. A late retry never gets a different key of that name."""
    record = views.credential(message.name)
    is_own = record is not None and record.fingerprint == ACCESS_KEY_PREFIX + message.salt
    if not is_own and not _is_registered(views, message):
        raise NotFound(
            f"access key {message.name!r} from this request, because it has since been replaced",
            "access key",
            message.name,
        )
    return get_access_key(views, message.name, caller)


def _check_role(role: str) -> None:
    """Reject the roles join and mirror, and unknown roles."""
    if role in (JOIN, MIRROR):
        raise InvalidRequest(f"An access key cannot have the role {role}. Create a credential file instead.")
    if role not in ROLES:
        raise InvalidRequest(f"{role!r} is not a valid role. Use {', '.join(ROLES)}, {MIRROR} or {JOIN}.")


def _register(
    views: Views, record: CredentialRecord, terms: TermsRecord, caller: Peer | None = None
) -> TransactionBuilder:
    """Start a transaction that adds a credential, unless its name or fingerprint is taken."""
    name, fingerprint = record.name, record.fingerprint
    existing = views.credential(name)
    if existing is not None and not existing.revoked:
        raise AlreadyExists(f"credential {name!r}", "credential", name)
    check_unregistered(views, fingerprint.removeprefix(JOIN_PREFIX))
    draft = TransactionBuilder(views)
    draft.put(credential_key(name), record)
    credential_terms.put_new_terms(draft, views, name, terms)
    if caller is not None:
        fetched_secrets.record_holders(draft, views, record, caller)
    return draft


def check_unregistered(views: Views, fingerprint: str) -> None:
    """Raise AlreadyExists if a credential or node has this fingerprint."""
    duplicate = views.credential_by_fingerprint(fingerprint)
    if duplicate is not None or views.node_by_fingerprint(fingerprint) is not None:
        holder = f" (credential {duplicate.name!r})" if duplicate is not None else " (a node certificate)"
        raise AlreadyExists(f"registered certificate with this fingerprint{holder}")


# --- the role join


def check_join_nodes(n_nodes: int) -> None:
    """Raise InvalidRequest unless a join credential can admit this many nodes."""
    if not 1 <= n_nodes <= JOIN_NODES_MAX:
        raise InvalidRequest(f"A join credential admits 1 to {JOIN_NODES_MAX} nodes, not {n_nodes}.")


def is_expired(record: CredentialRecord, now: float) -> bool:
    """Return True if a join credential expired unused, as of wall-clock time `now`.

    A credential created more than an hour in the future counts as expired, so that a fast clock cannot make
    it valid for years.
    """
    return record.role == JOIN and not record.node and not _is_in_time(record, now)


def _is_in_time(record: CredentialRecord, now: float) -> bool:
    return record.ends - 2 * JOIN_SECONDS <= now < record.ends


def _admits_further_nodes(record: CredentialRecord, now: float) -> bool:
    return bool(record.further_fingerprints) and _is_in_time(record, now)


def _has_started_or_left(views: Views, node: NodeId) -> bool:
    record = views.node(node)
    return record is None or record.incarnation > 0


def check_join_credential(views: Views, peer: Peer, now: float) -> CredentialRecord:
    """Return the record of a peer with the role `join`. Raise PermissionDenied if it is no longer valid."""
    record = views.credential_by_fingerprint(peer.fingerprint)
    if record is None or record.revoked:
        raise PermissionDenied(f"The credential {peer.name!r} has been revoked.")
    if is_expired(record, now):
        raise _expired_error(record)
    if record.node and _has_started_or_left(views, record.node) and not _admits_further_nodes(record, now):
        raise _expired_error(record) if record.further_fingerprints else _already_used_error(record)
    return record


def check_joining_machine(
    views: Views, peer: Peer, fingerprint: str, bus_key: bytes, now: float, machine: str = ""
) -> CredentialRecord:
    """Call `check_join_credential`, and verify the node certificate and bus key of a join request."""
    record = check_join_credential(views, peer, now)
    if fingerprint in record.further_fingerprints:
        if not _is_in_time(record, now):
            raise _expired_error(record)
        if record.node and views.machine_of(record.node) != machine:
            raise _join_error(
                f"The credential {record.name!r} admits the nodes of one machine, and was already used by "
                f"{views.machine_of(record.node)}."
            )
        return record
    node = views.node_by_fingerprint(fingerprint)
    if fingerprint != record.node_fingerprint:
        if node is not None:
            raise _already_used_error(replace(record, node=node.node))
        raise _join_error(f"The credential {record.name!r} was issued for a different node certificate.")
    if record.node and _has_started_or_left(views, record.node):
        raise _already_used_error(record)
    if node is not None and node.curve_public != bus_key:
        raise _already_used_error(replace(record, node=node.node))
    return record


def consume_join_credential(
    views: Views, record: CredentialRecord, joining: Transaction, fingerprint: str
) -> Transaction:
    """Extend `joining`, the transaction that creates a node, to mark the node's certificate as used."""
    draft = TransactionBuilder(views)
    unused = record.further_fingerprints + (() if record.node else (record.node_fingerprint,))
    further = tuple(other for other in unused if other != fingerprint)
    used = replace(
        record, node=views.next_id("node"), node_fingerprint=fingerprint, further_fingerprints=further
    )
    draft.put(credential_key(record.name), used)
    mark = draft.finish(joining.request)
    return replace(joining, compares=joining.compares + mark.compares, puts=joining.puts + mark.puts)


def _expired_error(record: CredentialRecord) -> PermissionDenied:
    return _join_error(f"The credential {record.name!r} was valid for one hour and has expired.")


def _already_used_error(record: CredentialRecord) -> PermissionDenied:
    """Build the error for a single-use join credential that a node has already used."""
    return _join_error(
        f"The credential {record.name!r} can be used only once, and node {record.node} has already joined "
        "with it."
    )


def _join_error(reason: str) -> PermissionDenied:
    """Build a PermissionDenied error that explains how to create a new join credential."""
    return PermissionDenied(
        f"{reason} Create a new one with `blockstore credential create NAME --role join`."
    )
