"""The NBD handshake: greeting, TLS if required, and option negotiation until an export is chosen."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

import trio

from blockstore.codec.scope import Scope, find_role
from blockstore.errors import BlockStoreError, PermissionDenied, ProtocolViolation, TakenOver
from blockstore.gateway.nbd import options, protocol
from blockstore.gateway.nbd.export import NbdExport
from blockstore.gateway.nbd.export_registry import ExportRegistry
from blockstore.gateway.nbd.protocol import NbdOption, NbdOptionReply
from blockstore.gateway.nbd.rollback import SafetySnapshots, fetch_export_role, fetch_safety_snapshots
from blockstore.gateway.nbd.stream import NbdDisconnected, NbdStream
from blockstore.ids import BY_NAME, VolumeId
from blockstore.runtime.net.sockets import tls_handshake

OPTION_SECONDS: Final = 30.0
"""Timeout for the client's part of each step. Waiting for the store does not count."""
OPTIONS_MAX: Final = 10_000
"""Maximum options per connection. `nbdinfo --list` sends three for each device."""
UNAUTHENTICATED_OPTIONS_MAX: Final = 8
"""Maximum options before the required TLS handshake, or after the certificate was rejected."""


class NbdAccess(NamedTuple):
    may_write: bool
    scope: Scope = ()  # If it is not empty, each device needs its own check.


class DeviceUse(NamedTuple):
    """What a connection of a certificate with a scope depends on."""

    device: str
    volume: VolumeId
    is_writer: bool


class NbdAuthenticator(Protocol):
    """The access check for clients that connect over TLS."""

    @property
    def context(self) -> ssl.SSLContext: ...

    async def admit(
        self, certificate: bytes, device: str | None = None, volume: VolumeId = BY_NAME
    ) -> NbdAccess:
        """Return what the client may do, in general or with one device, or raise PermissionDenied.

        This waits while the store is unreachable.
        """
        ...

    async def wait_until_revoked(self, certificate: bytes, use: DeviceUse | None = None) -> None: ...

    async def report_use(
        self, certificate: bytes, address: str, volume: VolumeId, *, is_change: bool
    ) -> None: ...


@dataclass(frozen=True, slots=True)
class NegotiatedExport:
    export: NbdExport
    may_write: bool
    is_structured: bool
    contexts: tuple[int, ...]  # the `since` of each context; context IDs start at 1
    safety_snapshots: SafetySnapshots  # those that existed before the client could read
    generation: int  # the device's generation at that time


class NbdHandshake:
    def __init__(self, wire: NbdStream, exports: ExportRegistry, *, may_write: bool) -> None:
        self._stream, self._exports, self._may_write = wire, exports, may_write
        self._is_structured = self._wants_zeroes = self._is_secure = False
        self._contexts: tuple[NbdExport | None, tuple[int, ...]] = None, ()
        self._refusal = ""
        self._scoped: tuple[NbdAuthenticator, bytes] | None = None  # Set for a certificate with a scope.

    def find_use(self, negotiated: NegotiatedExport) -> DeviceUse | None:
        """Return what the client's scope must continue to allow, or None if it has no scope."""
        session = negotiated.export.session
        return self._scoped and DeviceUse(session.name, session.volume, negotiated.may_write)

    async def greet(self) -> None:
        """Send the NBD greeting, then read and validate the client's flags."""
        with trio.fail_after(OPTION_SECONDS):
            await self._stream.send(protocol.GREETING)
            flags = int.from_bytes(await self._stream.take(4))
        if flags & ~(protocol.FIXED_NEWSTYLE | protocol.NO_ZEROES):
            raise NbdDisconnected
        self._wants_zeroes = not flags & protocol.NO_ZEROES

    async def start_tls(self, gate: NbdAuthenticator) -> bytes | None:
        """Require STARTTLS, revealing nothing before it, and authenticate the client.

        Return the client's certificate, or None if it is rejected. The reply to the next option reports the
        rejection.
        """
        for _ in range(UNAUTHENTICATED_OPTIONS_MAX):
            option, data = await self._next_option()
            if option == NbdOption.STARTTLS and not data:
                break
            if option == NbdOption.EXPORT_NAME:
                raise NbdDisconnected
            self._reply(option, NbdOptionReply.TLS_REQUIRED, b"This door speaks TLS only.")
        else:
            raise NbdDisconnected
        wire = self._stream
        if wire.n_buffered:  # buffered plaintext would be mistaken for TLS data
            raise NbdDisconnected
        self._reply(NbdOption.STARTTLS, NbdOptionReply.ACK)
        with trio.fail_after(OPTION_SECONDS):
            await wire.flush()
            wire.socket = secured = await tls_handshake(wire.socket, gate.context, server_side=True)
        self._is_secure = True
        certificate = secured.getpeercert(binary_form=True) or b""
        try:
            access = await gate.admit(certificate)
        except PermissionDenied as error:
            self._refusal = str(error)
            return None
        self._may_write &= access.may_write
        self._scoped = (gate, certificate) if access.scope else None
        return certificate

    async def negotiate(self) -> NegotiatedExport:
        """Handle options until the client chooses an export. Raise `NbdDisconnected` if it never does."""
        for _ in range(UNAUTHENTICATED_OPTIONS_MAX if self._refusal else OPTIONS_MAX):
            option, data = await self._next_option()
            try:
                negotiated = await self._handle_option(option, data)
            except BlockStoreError as error:
                if option == NbdOption.EXPORT_NAME:  # this option has no error reply
                    break
                reason = f"{error} {error.next_step}" if isinstance(error, TakenOver) else str(error)
                self._reply(option, _reply_for(error), protocol.encode_text(reason))
                continue
            if negotiated is not None:
                return negotiated
        raise NbdDisconnected

    async def _next_option(self) -> tuple[int, bytes]:
        """Receive the next option's code and data, disconnecting on ABORT."""
        with trio.fail_after(OPTION_SECONDS):
            await self._stream.flush()
            await trio.lowlevel.checkpoint()
            magic, option, length = protocol.OPTION.unpack(await self._stream.take(protocol.OPTION.size))
            if magic != protocol.OPTION_MAGIC or length > protocol.OPTION_BYTES_MAX:
                raise NbdDisconnected
            data = bytes(await self._stream.take(length))
            if option == NbdOption.ABORT:
                await self._stream.send(protocol.option_reply(option, NbdOptionReply.ACK))
                raise NbdDisconnected
        return option, data

    async def _handle_option(self, option: int, data: bytes) -> NegotiatedExport | None:
        """Reply to one option, and return the export if the option selects one."""
        if option in (NbdOption.LIST, NbdOption.STRUCTURED_REPLY, NbdOption.STARTTLS) and data:
            raise ProtocolViolation(
                "Invalid request from the NBD client: it sent data with an option that takes none."
            )
        if option == NbdOption.STRUCTURED_REPLY:
            self._is_structured = True
        elif option == NbdOption.STARTTLS:
            self._reply(
                option,
                NbdOptionReply.INVALID if self._is_secure else NbdOptionReply.POLICY,
                b"TLS cannot begin here.",
            )
            return None
        elif option not in tuple(NbdOption):
            self._reply(option, NbdOptionReply.UNSUPPORTED)
            return None
        elif self._refusal:
            raise PermissionDenied(self._refusal)
        elif option == NbdOption.LIST:
            for name in await self._list_names():
                self._reply(option, NbdOptionReply.SERVER, len(name).to_bytes(4) + name.encode())
        elif option in (NbdOption.LIST_META_CONTEXT, NbdOption.SET_META_CONTEXT):
            await self._reply_contexts(option, data)
        else:
            return await self._reply_export(option, data)
        self._reply(option, NbdOptionReply.ACK)
        return None

    async def _list_names(self) -> list[str]:
        names = await self._exports.names()
        if self._scoped is None:
            return names
        gate, certificate = self._scoped
        scope = (await gate.admit(certificate)).scope
        return [name for name in names if find_role(scope, name)]

    async def _open(self, name: str) -> tuple[NbdExport, bool]:
        """Return an export and whether the client's role allows writing to it."""
        if self._scoped is None:
            return await self._exports.open(name), self._may_write
        (gate, certificate), device = self._scoped, name.partition("@")[0]
        if device:  # This comes first, so that no error reveals whether the device exists.
            await gate.admit(certificate, device)
        export = await self._exports.open(name)
        access = await gate.admit(certificate, device, export.session.volume)
        return export, self._may_write and access.may_write

    async def _reply_contexts(self, option: int, data: bytes) -> None:
        """List or select the metadata contexts that match the client's queries."""
        is_set = option == NbdOption.SET_META_CONTEXT
        if is_set:
            self._contexts = None, ()
            if not self._is_structured:
                raise ProtocolViolation(
                    "Invalid request from the NBD client: it must negotiate structured replies before "
                    "metadata contexts."
                )
        name, queries = options.parse_contexts(data)
        export, _ = await self._open(name)
        available = await self._exports.contexts(export)
        chosen = (
            [candidate for candidate in available if candidate in queries]
            if is_set
            else options.match_contexts(available, queries)
        )
        for number, context in enumerate(chosen, 1):
            self._reply(option, NbdOptionReply.META_CONTEXT, (number * is_set).to_bytes(4) + context.encode())
        if is_set:
            self._contexts = export, tuple(available[candidate] for candidate in chosen)

    async def _reply_export(self, option: int, data: bytes) -> NegotiatedExport | None:
        """Queue the export's details and return the negotiated export, or None for INFO."""
        is_old = option == NbdOption.EXPORT_NAME
        export, may_write = await self._open(
            data.decode(errors="replace") if is_old else options.parse_go(data)
        )
        may_write, generation = may_write and not export.at, 0
        if may_write:
            role = await fetch_export_role(export)
            may_write, generation = not role.is_read_only, role.generation
        is_writable = may_write and option != NbdOption.INFO
        safety = await fetch_safety_snapshots(export) if is_writable else frozenset()
        export_info = options.encode_size_and_flags(
            export.size, may_write=may_write, is_structured=self._is_structured
        )
        if is_old:
            self._stream.queue(export_info + bytes(124 * self._wants_zeroes))
        else:
            for info in options.encode_infos(export_info):
                self._reply(option, NbdOptionReply.INFO, info)
            self._reply(option, NbdOptionReply.ACK)
        if option == NbdOption.INFO:
            return None
        context_export, contexts = self._contexts
        is_same = context_export is not None and (context_export.session.volume, context_export.at) == (
            export.session.volume,
            export.at,
        )
        return NegotiatedExport(
            export, may_write, self._is_structured, contexts if is_same else (), safety, generation
        )

    def _reply(self, option: int, kind: NbdOptionReply, data: bytes = b"") -> None:
        """Queue a reply to an option without flushing it."""
        self._stream.queue(protocol.option_reply(option, kind, data))


def _reply_for(error: BlockStoreError) -> NbdOptionReply:
    """Return the option reply code for a store error."""
    if isinstance(error, ProtocolViolation):
        return NbdOptionReply.INVALID
    return (
        NbdOptionReply.POLICY if isinstance(error, PermissionDenied | TakenOver) else NbdOptionReply.UNKNOWN
    )
