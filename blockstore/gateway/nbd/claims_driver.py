"""The steps by which an NBD gateway claims and releases one device. `claims.py` has the decisions.

The state directory is written before a claim and cleared after a release, so a gateway that crashes at any
step remembers every guest that may return.
"""

from __future__ import annotations

import shlex
import socket
import time
from contextlib import suppress

import trio

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.devices import claims
from blockstore.devices.claims import DeviceClaim, DeviceUse
from blockstore.devices.fencing import DeviceWriterState
from blockstore.errors import PermissionDenied, TakenOver
from blockstore.gateway.nbd.claims import SavedState, may_drop_tokens, may_serve, owns_token
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore
from blockstore.models.block import TOKEN_BYTES

_in_thread = trio.to_thread.run_sync


class _Fenced(TakenOver):
    """The gateway refuses a device because it has a fence."""

    def _format_message(self) -> str:
        return f"{self.fields[0]} is fenced, because an operation was forced or a delete did not finish."


class ClaimDriver:
    """Claims one device for a gateway. Calls must not overlap, and each can be repeated after a failure."""

    def __init__(self, session: VolumeSession, tokens: WriterTokenStore, server: str) -> None:
        self._session, self._tokens, self._server = session, tokens, server
        self._name, self._identity = session.name, claims.device_identity(session)
        self._is_fenced = False
        self._token = session.cluster.rng.randbytes(TOKEN_BYTES)

    async def read_saved(self) -> SavedState:
        """Read the device's entries in the state directory."""
        return await _in_thread(self._tokens.read, self._name, self._identity)

    async def admit(self) -> bool:
        """Check that a new connection may use the device, and return True if the gateway must resume writing.

        Raises:
            TakenOver: The gateway must refuse the device.
        """
        saved = await self.read_saved()
        if saved.forgotten:
            with suppress(PermissionDenied):  # A read-only gateway cannot change the device.
                await self.apply_forget(None)
        use = await claims.fetch_use(self._session, None)
        await self._check(saved, use)
        must_resume = owns_token(saved, use.token)
        await _in_thread(self._tokens.note_admission, self._name, must_resume)
        return must_resume

    async def apply_forget(self, timeout: TimeLimit) -> None:
        """Remove from the device the fence or claim that `nbd forget` has given up, and no other."""
        forgotten = (await self.read_saved()).forgotten
        use = await claims.fetch_use(self._session, timeout)
        if use.fence is not None and use.fence in forgotten:
            await claims.lift_fence(self._session, use.fence, timeout)
        elif use.claim is not None and use.token in forgotten:
            await claims.release_claim(self._session, use.token, timeout)
        await _in_thread(self._tokens.finish_forget, self._name)

    async def claim(self) -> DeviceWriterState:
        """Become the device's writer, after durably recording the new and the previous token.

        Raises:
            TakenOver: The gateway must refuse the device.
        """
        saved = await self.read_saved()

        async def agree(use: DeviceUse) -> None:
            if use.token != self._token:  # Otherwise an earlier attempt was applied.
                await self._check(saved, use)
                await _in_thread(self._tokens.write, self._name, self._identity, self._token, use.token)

        claim = DeviceClaim(socket.gethostname(), self._server, time.time())
        try:
            return await claims.claim_device(self._session, self._token, claim, agree, trio.Event, None)
        except PermissionDenied:
            if not saved.tokens:  # This gateway was never the writer.
                await _in_thread(self._tokens.release, self._name, self._identity, self._token)
            raise

    async def release(self, token: bytes) -> bool:
        """Release the claim made with `token`. Return True if the gateway may serve new connections."""
        self._token = self._session.cluster.rng.randbytes(TOKEN_BYTES)
        if not may_drop_tokens(token, await claims.release_claim(self._session, token, None)):
            return False
        await _in_thread(self._tokens.release, self._name, self._identity, token)
        return True

    def refusal(self) -> TakenOver:
        """Return the error for a device that the gateway refuses."""
        error = (_Fenced if self._is_fenced else TakenOver)(f"Block device {self._name!r}")
        when = "Then" if self._is_fenced else "When the other writer has stopped too,"
        error.next_step = (
            f"Stop the clients of this device. {when} run: blockstore nbd "
            f"forget {self._name} --state {shlex.quote(str(self._tokens.directory))}"
        )
        return error

    async def _check(self, saved: SavedState, use: DeviceUse) -> None:
        self._is_fenced = use.fence is not None
        if may_serve(saved, use):
            return
        if use.fence is not None:
            await _in_thread(self._tokens.note_fence, self._name, self._identity, use.fence)
        elif saved.tokens and use.state is None:
            await _in_thread(self._tokens.note_void_claim, self._name)
        raise self.refusal()
