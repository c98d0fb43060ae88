"""Creating and fetching S3 access keys."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from blockstore import config
from blockstore.client.cluster import HEDGE_SECONDS, ClusterSession, may_retry
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.access_key import NAME_CHARS_MAX, SALT_BYTES, check_secret, plain_role
from blockstore.codec.messages import (
    AccessKeyView,
    CreateAccessKey,
    CreateExtendedKey,
    CredentialView,
    FetchAccessKey,
    View,
)
from blockstore.codec.wire.general_messages import Request, check_fields, check_response
from blockstore.errors import BlockStoreError, DeadlineExceeded, InvalidRequest, NotFound, Unavailable
from blockstore.public import public
from blockstore.runtime.interfaces import Address
from blockstore.text_file import decode_text_file

SECRET_FILE_BYTES_MAX = 4_096


@public("blockstore")
@dataclass(frozen=True, slots=True)
class AccessKey:
    """An access key for S3 clients.

    Attributes:
        name: The access key ID.
        role: The role, which determines the permitted operations.
        buckets: The buckets that the key is restricted to. Empty if it is not restricted.
        secret: The secret access key.
        previous: After a rotation, the previous secrets, each with the Unix time until which it works.
        prefixes: Pairs of a bucket and a prefix. In a bucket that has pairs, the key is restricted to the
            objects whose names begin with one of these prefixes. Each such bucket is also in `buckets`.
    """

    name: str
    role: str
    buckets: tuple[str, ...]
    secret: str = field(repr=False)
    previous: tuple[tuple[str, float], ...] = field(default=(), repr=False)
    prefixes: tuple[tuple[str, str], ...] = ()

    def allows(self, bucket: str, name: str) -> bool:
        """Return True if the key's buckets and prefixes include the object `name`, regardless of its role.

        If `name` is the prefix of a listing, True means that the key includes every object that the listing
        can return. `allows(bucket, "")` is therefore True only if the key includes the whole bucket.
        """
        if self.buckets and bucket not in self.buckets:
            return False
        prefixes = self.prefixes_in(bucket) if self.prefixes else ()
        return not prefixes or name.startswith(prefixes)

    def prefixes_in(self, bucket: str) -> tuple[str, ...]:
        """Return the prefixes that the key is restricted to in `bucket`. Empty if it has none there."""
        return tuple(prefix for limited, prefix in self.prefixes if limited == bucket)


def key_of_view(view: AccessKeyView) -> AccessKey:
    """Convert a node's response to an access key."""
    return AccessKey(view.name, view.role, view.buckets, view.secret, view.previous, view.prefixes)


async def create_access_key(
    cluster: ClusterSession,
    name: str,
    role: str,
    buckets: Iterable[str],
    timeout: TimeLimit,
    *,
    prefixes: Iterable[tuple[str, str]] = (),
    secret: str | None = None,
) -> AccessKey:
    """Create an S3 access key with the given role and scope, and return it with its secret."""
    pairs = tuple(prefixes)
    if isinstance(prefixes, str) or not all(
        isinstance(pair, tuple | list) and len(pair) == 2 for pair in pairs
    ):
        raise InvalidRequest("Pass the prefixes as pairs of a bucket and a prefix: [('photos', 'users/7/')].")
    if secret is not None:
        check_secret(secret)
    salt = secrets.token_hex(SALT_BYTES)
    message = CreateAccessKey(name, role, tuple(buckets), salt, cluster.next_request())
    if pairs or secret is not None:
        pairs = tuple((bucket, prefix) for bucket, prefix in pairs)
        message = CreateExtendedKey(name, role, message.buckets, salt, message.request, pairs, secret)
    return key_of_view(await call_any_node(cluster, message, timeout))


async def fetch_access_key(cluster: ClusterSession, name: str, timeout: TimeLimit) -> AccessKey:
    """Fetch an existing S3 access key by name, including its secret."""
    if isinstance(name, str) and not is_valid_key_name(name):
        raise NotFound("access key with that name", "access key", "")
    response = await call_any_node(cluster, FetchAccessKey(name, knows_prefixes=True), timeout, HEDGE_SECONDS)
    return key_of_view(response)


def secret_of_file(content: bytes) -> str:
    """Return the secret in the content of a one-line text file, or raise InvalidRequest."""
    if len(content) > SECRET_FILE_BYTES_MAX:
        raise InvalidRequest("The file with the secret is too large. It must contain only the secret.")
    try:
        secret = "\n".join(line for line in decode_text_file(content).split("\n") if line.strip())
    except ValueError as error:
        raise InvalidRequest(f"The file with the secret cannot be read: {error}.") from None
    check_secret(secret)
    return secret


def is_valid_key_name(name: str) -> bool:
    """Return True if `name` could be the name of an access key.

    Gateways look up names from untrusted clients.
    """
    return 0 < len(name) <= NAME_CHARS_MAX and name.isascii() and name.isprintable()


def with_plain_roles(credentials: Iterable[CredentialView]) -> list[CredentialView]:
    """Return copies of the credentials with each role converted by `plain_role`."""
    return [replace(credential, role=plain_role(credential.role)) for credential in credentials]


async def call_any_node[A](
    cluster: ClusterSession,
    message: Request[A],
    timeout: TimeLimit,
    hedge_seconds: float = config.ATTEMPT_SECONDS,
) -> A:
    """Send a control plane request to the leader or, if that is slow, to another node.

    After `hedge_seconds` seconds without a response, the next node is tried concurrently.

    Raises:
        Unavailable: The timeout expired.
    """
    check_fields(message)
    deadline = cluster.caller.now() + seconds(timeout)
    try:
        return await cluster.retry(
            lambda: _try_each_node(cluster, message, deadline, hedge_seconds), deadline
        )
    except BlockStoreError as error:
        if not may_retry(error):
            raise
        raise Unavailable(f"The control plane did not respond in time: {error}") from error


async def _try_each_node[A](
    cluster: ClusterSession, message: Request[A], deadline: float, patience_s: float
) -> A:
    """Send the request to the nodes in turn, with hedging, and return the first response."""
    caller = cluster.caller
    waiting = _rank_addresses(cluster, await cluster.fetch_view("", deadline))
    failure: BlockStoreError = DeadlineExceeded("No node responded.")
    n_in_flight = 0
    flight = caller.call_group()
    try:
        while (waiting or n_in_flight) and caller.now() < deadline:
            if waiting:
                address = waiting.pop(0)
                flight.start(
                    address, address, message, (), min(deadline, caller.now() + config.ATTEMPT_SECONDS)
                )
                n_in_flight += 1
            completed = await flight.next(min(deadline, caller.now() + patience_s) if waiting else deadline)
            if completed is None:
                continue
            n_in_flight -= 1
            _, outcome = completed
            if not isinstance(outcome, BlockStoreError):
                outcome.payload.release()
                return check_response(message, outcome.message)
            if not may_retry(outcome):
                raise outcome
            failure = outcome
    finally:
        flight.abandon()
    raise failure


def _rank_addresses(cluster: ClusterSession, view: View) -> list[Address]:
    """Return the addresses of the leader, the other live nodes and the remaining nodes, in that order."""
    nodes = sorted(view.nodes, key=lambda node: (not node.live, node.node != view.leader))
    addresses = [address for node in nodes if (address := cluster.find_address(node.node))]
    if not addresses:
        raise Unavailable("The client does not know the address of any node.")
    return addresses
