"""The `Store` methods that change the scopes of certificates and the limits of groups of volumes."""

from __future__ import annotations

from collections.abc import Sequence

from blockstore.api.store_methods.credentials import CredentialMethods
from blockstore.arguments.boundary import check_methods
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import FetchStatus, FetchView, LimitView, SetLimit, SetScope, View
from blockstore.codec.scope import check_pattern, parse_scope
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import NotFound


@check_methods
class TeamMethods(CredentialMethods):
    """Divides a cluster among teams."""

    async def set_credential_scope(
        self, name: str, volumes: Sequence[str], *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> None:
        """Replace the scope of a certificate that was created with `volumes`.

        When this method returns, every node that responds applies the new scope, also to open connections.
        Clients keep what they have cached.

        Args:
            name: The name of the credential.
            volumes: The new entries, as in `create_credential`.

        Raises:
            NotFound: No valid credential has this name.
            InvalidRequest: The credential has no scope, or an entry is invalid. Nothing was changed.
        """
        listed = [each for each in await self.credentials(timeout=timeout) if each.name == name]
        if not listed or listed[0].revoked:
            raise NotFound(f"valid credential {name!r}", "credential", name)
        scope = parse_scope(volumes, listed[0].role)
        view = await self._control(SetScope(name, scope, self._cluster.next_request()), timeout)
        await self._wait_for_nodes(view, timeout)

    async def set_limit(
        self,
        pattern: str,
        *,
        bytes: int | None = None,
        volumes: int | None = None,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> None:
        """Limit all volumes whose names match a pattern together, or remove the limit if both are None.

        Growth beyond a limit raises `LimitExceeded`, whichever credential causes it. Deleting always works.
        The number of volumes is exact, whereas the bytes are summed about once a second.

        Args:
            pattern: A volume name, or a prefix followed by `*`.
            bytes: The limit on `LimitView.used_bytes`, or None for no such limit.
            volumes: The limit on the number of buckets, block devices and file trees, or None.

        Raises:
            InvalidRequest: An argument is invalid, or the store is embedded.
            NotFound: There is no limit to remove.
        """
        check_pattern(pattern)
        await self._control(SetLimit(pattern, bytes, volumes, self._cluster.next_request()), timeout)
        await self._wait_for_nodes(await self._control(FetchView(), timeout), timeout)

    async def limits(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[LimitView]:
        """List the limits with their usage. With a scope, list those that apply to its writes."""
        return list((await self._control(FetchStatus(), timeout)).limits)

    async def _wait_for_nodes(self, view: View, timeout: TimeLimit) -> None:
        """Give every live node one attempt to catch up with the view."""
        from blockstore.admin.node_info import query_all_nodes

        deadline = self._cluster.caller.now() + seconds(timeout)
        await query_all_nodes(self._cluster, FetchView("", view.revision), deadline, self._ready.wall)
