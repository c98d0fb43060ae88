"""Which nodes a `cluster join --replace` removes, and what the new nodes take over from them.

Once the cluster has committed a replacement, the machine's name refers to the new node. An unfinished node
therefore keeps the plan in `replacement.json`, which is durable before its request is sent. A repeated
command uses that plan, so it never replaces a node that it has created.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

import msgspec

from blockstore.codec.messages import NodeView, View
from blockstore.control.node_selection import select_nodes
from blockstore.daemon.setup.node_directory import NodeDirectory, write_json
from blockstore.errors import InvalidRequest, NotAStore, NotFound, of_store_file
from blockstore.ids import NodeId

FILE_NAME = "replacement.json"


class ReplacementPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes to replace. The field names are stored."""

    cluster: str
    targets: tuple[str, ...]  # The node IDs and machine names that the operator passed.
    nodes: tuple[NodeId, ...]
    ports: tuple[int, ...]  # Their advertised data ports.
    machine: str
    zone: tuple[str, ...]


def plan_replacement(
    view: View,
    targets: Sequence[str],
    directories: Iterable[NodeDirectory],
    siblings: Collection[NodeId] = (),
    *,
    is_repeated: bool = False,
) -> ReplacementPlan:
    """Return the plan that an interrupted command left in one of `directories`, or else a new one.

    `siblings` have their directories on this machine, and are never replaced. `is_repeated` means that the
    command has already created a node. The plan may then have no nodes left to replace.
    """
    names = tuple(sorted(set(targets)))
    for directory in directories:
        saved = _read_plan(directory)
        if saved is not None and (saved.cluster, saved.targets) == (view.cluster_id, names):
            return saved
    selected: dict[NodeId, NodeView] = {}
    for name in names:
        try:
            selected |= {node.node: node for node in select_nodes(view.nodes, [name])}
        except NotFound:
            if not is_repeated:
                raise
    for node in sorted(selected.keys() & siblings):
        if not is_repeated or str(node) in names:
            raise InvalidRequest(
                f"Node {node} still has its directory on this machine. To replace it, stop it and move that "
                "directory away. To replace only other nodes, pass their IDs to --replace."
            )
        del selected[node]
    if not selected:
        return ReplacementPlan(view.cluster_id, names, (), (), "", ())
    first, ports = selected[min(selected)], tuple(sorted(node.port for node in selected.values()))
    return ReplacementPlan(view.cluster_id, names, tuple(sorted(selected)), ports, first.machine, first.zone)


def save_plan(directory: NodeDirectory, plan: ReplacementPlan) -> None:
    """Save the plan durably in the directory of an unfinished node."""
    write_json(directory.path / FILE_NAME, msgspec.structs.asdict(plan))


def delete_plan(directory: NodeDirectory) -> None:
    """Delete the plan of a complete node. One that a crash leaves behind is ignored."""
    with suppress(FileNotFoundError):
        (directory.path / FILE_NAME).unlink()


def _read_plan(directory: NodeDirectory) -> ReplacementPlan | None:
    if directory.exists() or not directory.is_begun():
        return None
    try:
        return msgspec.json.decode((directory.path / FILE_NAME).read_bytes(), type=ReplacementPlan)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise of_store_file(error, str(directory.path)) from error
    except (msgspec.DecodeError, UnicodeError) as error:
        damaged = NotAStore(str(directory.path), f"its {FILE_NAME} is invalid")
        damaged.next_step = "Empty the directories of this unfinished node, and join again."
        raise damaged from error
