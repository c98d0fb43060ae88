"""The `Store` methods that manage credentials and S3 access keys."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence

from blockstore.api.store_methods.base import StoreBase
from blockstore.arguments.boundary import check_methods
from blockstore.client.management import access_keys
from blockstore.client.management.access_keys import AccessKey
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.feature_level import LEVEL_WITH_CREDENTIAL_TERMS
from blockstore.codec.messages import (
    CreateCredential,
    CreateCredentialWithTerms,
    CreateScopedCredential,
    CredentialView,
    FetchView,
    ListCredentials,
    ListFetchedKeys,
    RevokeCredential,
    SetGateway,
)
from blockstore.codec.scope import format_scope, parse_scope
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import (
    InvalidRequest,
)
from blockstore.ids import NodeId


@check_methods
class CredentialMethods(StoreBase):
    """Creates, lists and revokes credentials and access keys."""

    async def create_credential(
        self,
        name: str,
        role: str,
        path: str | os.PathLike[str],
        *,
        volumes: Sequence[str] | None = None,
        hosts: Sequence[str] = (),
        nodes: int = 1,
        replace: Sequence[int | str] = (),
        gateway: bool = False,
        expires_in: float | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> CredentialView:
        """Create a credential and write it to a PEM file.

        The store must have been opened with a credential that contains the certificate authority's key, such
        as the administrator's credential. If this call is interrupted, the credential may be registered
        although its file is missing. Revoke it in that case.

        Args:
            name: The name of the credential.
            role: `"read"`, `"edit"`, `"write"`, `"admin"`, `"mirror"` or `"join"`. A `"mirror"`
                credential lets another cluster copy volumes. A `"join"` credential only allows one machine to
                join the cluster within an hour.
            path: Where to write the file. Only the current user can read it.
            volumes: Limit a `"read"`, `"edit"` or `"write"` credential to these volumes, which need not exist
                yet. Each of the 1 to 100 entries is a name or a prefix followed by `*`, optionally with a
                lower role, as in `["vision-*", "imagenet:read"]`. None grants access to all volumes.
            hosts: The host names and addresses of an NBD gateway that will present this credential as its TLS
                certificate.
            nodes: The number of nodes that a `"join"` credential admits, all on one machine. At most 64.
            replace: The IDs of the nodes, or the name of the machine, that a `"join"` credential may replace
                with `cluster join --replace`.
            gateway: Allow reading the secrets of access keys up to `role`, which an S3 gateway needs.
            expires_in: The number of seconds after which the cluster revokes the credential, unless it was
                rotated or is the last `"admin"` credential.

        Raises:
            InvalidRequest: The store does not use credentials, or an argument is invalid.
            NotFound: A node or machine in `replace` does not exist.
        """
        from blockstore.client import credentials  # Slow to import and rarely needed.
        from blockstore.control.transactions.credentials import check_join_nodes

        ready = self._ready
        issuer_path, file_path = ready.credentials, os.fspath(path)
        if issuer_path is None:
            raise InvalidRequest(
                "Cannot create a credential because this store does not use credentials. To create an S3 "
                "access key instead, use `--s3` or create_access_key()."
            )
        check_join_nodes(nodes)
        if nodes != 1 and role != "join":
            raise InvalidRequest("Only a credential with the role 'join' admits a number of nodes.")
        scope = None if volumes is None else parse_scope(volumes, role)
        replaces = await self._fetch_replaced_nodes(role, replace, timeout) if replace else ()
        if expires_in is not None:
            await access_keys.require_terms(self._cluster, timeout)
        # During an upgrade, every certificate may still read secrets.
        is_gateway = gateway and await self._cluster.supports_level(LEVEL_WITH_CREDENTIAL_TERMS, timeout)
        node_fingerprint = ""
        further: list[str] = []
        if role != "join":
            fingerprint = await ready.offload(
                lambda: credentials.issue_credential(issuer_path, name, role, file_path, hosts)
            )
        elif hosts:
            raise InvalidRequest("A credential with the role 'join' cannot have host names. Omit the hosts.")
        else:
            fingerprint, node_fingerprint, *further = await ready.offload(
                lambda: credentials.issue_for_joining(issuer_path, name, file_path, nodes)
            )
        message = CreateCredential(
            name, role, fingerprint, self._cluster.next_request(), node_fingerprint, tuple(further), replaces
        )
        if is_gateway or expires_in is not None:
            message = CreateCredentialWithTerms(
                name, role, fingerprint, message.request, scope=scope or (), is_gateway=is_gateway,
                lifetime=expires_in,
            )  # fmt: skip
        elif scope is not None:
            message = CreateScopedCredential(name, role, fingerprint, message.request, scope=scope)
        try:
            await self._control(message, timeout)
        except BaseException:
            os.unlink(file_path)
            raise
        created = CredentialView(name, role, fingerprint, False, volumes=format_scope(scope or (), role))
        if isinstance(message, CreateCredentialWithTerms):
            listed = await self.credentials(timeout=timeout)
            return next((view for view in listed if view.fingerprint == fingerprint), created)
        return created

    async def set_credential_gateway(
        self, name: str, gateway: bool, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Grant or remove a certificate's right to read the secrets of access keys.

        Secrets that it has read still work: see `fetched_access_keys`.

        Raises:
            NotFound: No valid credential has this name.
            InvalidRequest: It is not a certificate for all volumes with the role `"read"`, `"edit"` or
                `"write"`.
        """
        await access_keys.require_terms(self._cluster, timeout)
        await self._control(SetGateway(name, gateway, self._cluster.next_request()), timeout)

    async def _fetch_replaced_nodes(
        self, role: str, targets: Sequence[int | str], timeout: TimeLimit
    ) -> tuple[NodeId, ...]:
        """Return the IDs of the nodes that a new join credential may replace."""
        from blockstore.control.node_selection import select_nodes

        if role != "join":
            raise InvalidRequest("Only a credential with the role 'join' names nodes to replace.")
        view = await self._control(FetchView(), timeout)
        return tuple(node.node for node in select_nodes(view.nodes, targets))

    async def create_access_key(
        self,
        name: str,
        role: str,
        *,
        buckets: Iterable[str] = (),
        prefixes: Iterable[tuple[str, str]] = (),
        trees: Iterable[str] = (),
        secret: str | None = None,
        expires_in: float | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> AccessKey:
        """Create an access key for S3 clients.

        Use `credentials` to list access keys and `revoke_credential` to revoke one.

        Args:
            name: The access key ID: up to 63 printable ASCII characters other than space, `/`, `,`, `=` and
                `:`.
            role: `"read"`, `"edit"`, `"write"` or `"admin"`.
            buckets: Restrict the key to these buckets. They do not need to exist yet.
            prefixes: Pairs of a bucket and a prefix, such as `("photos", "users/7/")`. In such a bucket, the
                key is restricted to names that begin with one of its prefixes, even if the bucket is also in
                `buckets`. It has no access to buckets that neither argument names. A prefix must end with
                `/`, or with `*` to match every name that begins with the rest.
            trees: The file trees that the key may read in the web UI, regardless of their files' modes. They
                restrict the key like `buckets`.
            secret: Use this secret of at least 8 characters instead of a generated one. If a key with the
                same name, role, restrictions and secret exists, it is returned.
            expires_in: The number of seconds after which the store revokes the key, unless it was rotated.

        Raises:
            AlreadyExists: The name is in use.
            InvalidRequest: An argument is invalid, or needs a newer release than one of the nodes runs.
        """
        return await access_keys.create_access_key(
            self._cluster,
            name,
            role,
            buckets,
            timeout,
            prefixes=prefixes,
            trees=trees,
            secret=secret,
            lifetime=expires_in,
        )

    async def access_key(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> AccessKey:
        """Fetch an access key, including its secret. The audit trail records each certificate's first fetch.

        Raises:
            NotFound: No valid access key has this name.
            PermissionDenied: The caller's credential is neither an admin's nor a gateway's, or has a lower
                role than the access key.
        """
        return await access_keys.fetch_access_key(self._cluster, name, timeout)

    async def credentials(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[CredentialView]:
        """List all credentials and access keys, including revoked ones."""
        return access_keys.with_plain_roles((await self._control(ListCredentials(), timeout)).credentials)

    async def fetched_access_keys(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[str]:
        """List the access keys that still accept a secret which the certificate `name` has fetched.

        Creating or rotating a key counts as a fetch from release 0.7.0. Revoking a certificate does not
        invalidate those secrets, so rotate these keys afterwards. Releases before 0.6.0 recorded no fetches.
        """
        return list((await self._control(ListFetchedKeys(name), timeout)).names)

    async def issued_certificates(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[str]:
        """List the valid certificates whose private keys the holder of the certificate `name` has generated.

        Revoking a certificate does not invalidate those that it created or rotated, so rotate or revoke them
        afterwards. This list and `fetched_access_keys` include what those certificates obtained in turn. Join
        credentials are not listed, nor is anything that a release before 0.7.0 issued.
        """
        return list((await self._control(ListFetchedKeys(name), timeout)).certificates)

    async def revoke_credential(self, name: str, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Revoke a credential or an access key.

        A revoked credential is rejected immediately, and its connections are closed. Gateways reject a
        revoked access key within a minute, or within 15 minutes if they cannot reach the control plane.
        Its `fetched_access_keys` and `issued_certificates` stay valid, as does a node that joined with it.

        Raises:
            NotFound: No credential or access key has this name.
        """
        await self._control(RevokeCredential(name, self._cluster.next_request()), timeout)
