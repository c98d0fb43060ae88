"""Base classes for all messages, and the general messages that every node handles.

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

import re
from functools import cache
from typing import cast, get_args

import msgspec

from blockstore.errors import BlockStoreError, InvalidRequest, ProtocolViolation, from_wire, to_wire
from blockstore.ids import DiskId, NodeId
from blockstore.public import public


class WireStruct(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=False, gc=False):
    """Base class that sets the encoding options."""


def check_fields(message: WireStruct) -> None:
    """Raise InvalidRequest if a field's value has the wrong type.

    Messages to another process are validated when they are decoded, but messages to an in-process node are
    not.
    """
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))
    except (msgspec.ValidationError, TypeError, OverflowError, UnicodeEncodeError) as error:
        position = re.search(r"\$\[(\d+)\]", str(error))
        field = "" if position is None else f" for {message.__struct_fields__[int(position[1]) - 1]}"
        reason = str(error).partition(" - at ")[0].replace("`", "")
        raise InvalidRequest(f"Invalid value{field}: {reason}.") from error


class Request[A_co](WireStruct, frozen=True):
    """A request whose response is an `A_co` or `Failed`."""


def check_response[A_co](request: Request[A_co], message: object) -> A_co:
    """Return `message` as the response to `request`. Raises ProtocolViolation if it has the wrong type."""
    if not isinstance(message, _response_type(type(request))):
        raise ProtocolViolation(
            f"Invalid response from a node: unexpected message type {type(message).__name__}."
        )
    return cast("A_co", message)


@cache
def _response_type(request: type[Request[object]]) -> type:
    """Return the response type that a request class declares as its type argument."""
    (base,) = request.__orig_bases__  # type: ignore[attr-defined]
    (response_type,) = get_args(base)
    return cast("type", response_type)


class Ok(WireStruct, frozen=True, tag=1):
    """A successful response without data."""


class Failed(WireStruct, frozen=True, tag=2):
    """An error response."""

    name: str
    fields: tuple[str | int, ...]
    next_step: str | None = None  # None for the default of the named class. Older releases omit it.

    @staticmethod
    def of(error: BlockStoreError) -> Failed:
        """Encode an error, with its next step unless the receiver can derive that."""
        is_default = not error.wire_name and "next_step" not in vars(error)
        return Failed(*to_wire(error), None if is_default else error.next_step)

    def to_error(self) -> BlockStoreError:
        return from_wire(self.name, self.fields, self.next_step)


class Hello(WireStruct, frozen=True, tag=3):
    """The client's first frame on a connection without TLS.

    If it names a node, that node responds with `Welcome` and any other with WrongNode. Release 0.1.0 ignores
    the name and responds with `Ok`. If it names no node, the response is `Ok`. A rejected client gets
    `Failed`.
    """

    name: str
    release: str
    cluster: str = ""  # The expected cluster ID. Empty matches any.
    node: NodeId = NodeId(0)  # The expected node. 0 matches any.


class Welcome(WireStruct, frozen=True, tag=5):
    """A confirmation that the client reached the node that its `Hello` named."""


class Ping(Request[Ok], frozen=True, tag=4):
    """A liveness check that every RPC server responds to."""


class Diagnosis(WireStruct, frozen=True, tag=271):
    """Why the node cannot serve (`control/health/impairments.py`), or "". The payload is padding."""

    cause: str = ""


class ProbeNode(Request[Diagnosis], frozen=True, tag=270):
    """A peer's check whether the node can serve, from feature level 6. The payload is padding."""


class LoadMinute(WireStruct, frozen=True):
    """An estimate of the requests for data that a node has served to clients in one minute."""

    minute: int  # The Unix time divided by 60.
    n_requests: int
    received_bytes: int
    sent_bytes: int
    seconds: float  # The sum of the requests' durations.


class Vitals(WireStruct, frozen=True, tag=133):
    node: NodeId
    release: str
    wall: float  # Unix time by the node's clock.
    metrics: str  # The host:port of the metrics endpoint, if any.
    python: str
    erasure_kernel: str  # "portable" is the slow one
    descriptors_max: int  # 0 if unknown.
    data_bytes: tuple[tuple[DiskId, int], ...] = ()
    """The bytes of data on each disk. The remaining used space is preallocated."""
    level: int = 0
    """The feature level that it supports (`codec/feature_level.py`); 0 from nodes below level 5."""
    file_systems: tuple[tuple[DiskId, str, bool], ...] = ()
    """Each disk, the ID of its file system, and whether it is inside the node's directory."""
    root_file_system: str = ""
    """The ID of the file system at `/`. Empty if unknown, and from nodes below level 5."""
    encryption: tuple[tuple[DiskId, str], ...] = ()
    """Whether each disk is `encrypted`, `partial`, `unencrypted` or `unknown`. Empty below level 5."""
    hung_disk: str = ""
    """A directory in which the requested test write hangs. Empty from nodes below level 6."""
    load: tuple[LoadMinute, ...] = ()
    """The minutes of the last hour that had requests, if asked for. Empty from nodes below level 9."""


@public("blockstore")
class DiskAdded(WireStruct, frozen=True, tag=171):
    """The result of adding a disk to a node.

    Attributes:
        node: The node ID.
        disk: The ID of the new disk.
        capacity_bytes: The disk's capacity.
    """

    node: NodeId
    disk: DiskId
    capacity_bytes: int


class AddDisk(Request[DiskAdded], frozen=True, tag=170):
    """An idempotent request to add a directory on the receiving node as a disk.

    Only nodes that report `View.own_level` support this request.
    """

    directory: str
    disk_class: str = ""  # Nodes below level 5 would ignore it.


class DiskWarnings(WireStruct, frozen=True, tag=179):
    warnings: tuple[str, ...]


class CheckDisk(Request[DiskWarnings], frozen=True, tag=178):
    """A request for the reasons against adding a directory as a disk. Only nodes at level 5 support it."""

    directory: str


class FetchVitals(Request[Vitals], frozen=True, tag=132):
    """A request for information about the receiving node itself."""

    checks_disks: bool = False  # Write to each disk first. Nodes below level 6 ignore this.
    with_load: bool = False
