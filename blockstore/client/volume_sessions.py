"""The registry of a store's volume sessions, one for each open volume.

A name is resolved once, when the volume is opened. From then on the session refers to the volume by ID, even
if another volume takes the name.
"""

from __future__ import annotations

from blockstore.client.acting_key import ACTING_KEY
from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import OwnerSession
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import NO_GUARD, DeleteVolume, VolumeView
from blockstore.errors import NotFound, kind_words
from blockstore.ids import VolumeId


class VolumeSessions:
    def __init__(self, cluster: ClusterSession) -> None:
        self._cluster = cluster
        self._newest: dict[tuple[str, str], VolumeSession] = {}  # By kind and name. IDs only increase.

    def of(self, name: str, kind: str, volume: VolumeId) -> VolumeSession:
        """Return the shared session for a volume. ID 0 selects the last volume known to have had the name."""
        existing = self._newest.get((kind, name))
        if existing is not None and volume in (0, existing.volume):
            return existing
        session = VolumeSession(self._cluster, name, kind, volume)
        if existing is not None and volume < existing.volume:
            session.end()  # A newer volume has the name, so this one was deleted.
            return session
        if existing is not None:
            existing.end()
        self._newest[kind, name] = session
        return session

    async def find(self, name: str, kind: str, timeout: TimeLimit) -> tuple[VolumeSession, VolumeView]:
        """Resolve `name` and return the volume's session and view.

        Raises:
            NotFound: No volume has the name.
            InvalidRequest: The volume is of another kind.
        """
        view = await OwnerSession(self._cluster, name, kind).fetch_view(timeout)
        session = self.of(name, kind, view.volume)
        session.learn(view)
        return session, view

    async def delete(self, session: VolumeSession, timeout: TimeLimit, overrides: int = NO_GUARD) -> None:
        """Delete the session's volume, unless its guard is stronger than `overrides`.

        Raise `NotFound` if it is gone, even if another volume has its name.
        """
        cluster, name, kind = self._cluster, session.name, session.kind
        message = DeleteVolume(name, cluster.next_request(), session.volume, ACTING_KEY.get(), overrides)
        try:
            await cluster.control(message, cluster.caller.now() + seconds(timeout))
        except NotFound as error:
            description = str(error.fields[0]).replace("volume", kind_words(kind), 1)
            raise NotFound(description, kind_words(kind), name) from None
        session.end()
        if self._newest.get((kind, name)) is session:
            del self._newest[kind, name]
