"""The name of a node's machine, stored in `machine.json` as `{"name": "NAME"}`.

The name in the control plane takes precedence. This file supplies it if the node joined during an upgrade, or
if the cluster metadata is rebuilt. It is not part of node.json, because older releases reject unknown fields
there.
"""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Sequence

from blockstore.codec.messages import NodeView
from blockstore.control.transactions.commands import check_machine
from blockstore.daemon.setup.node_directory import NodeDirectory, write_json
from blockstore.errors import InvalidRequest, NotAStore, of_store_file
from blockstore.ids import NodeId

FILE_NAME = "machine.json"


def choose_machine_name(requested: str | None) -> str:
    """Return the requested name if it is valid, or by default the host name without invalid characters."""
    if requested is not None:
        check_machine(requested)
        return requested
    return re.sub(r"[^A-Za-z0-9._-]+", "-", socket.gethostname()).lstrip("._-") or "localhost"


def find_name_conflicts(nodes: Sequence[NodeView], joined: NodeId) -> list[str]:
    """Return a warning for each way in which the other nodes contradict a new node's machine name.

    The boot ID, which is the first word of a host ID, tells which nodes share a kernel.
    """
    own = next((node for node in nodes if node.node == joined), None)
    if own is None or not own.host_id or not own.machine:
        return []
    others = [node for node in nodes if node.host_id]
    here = [node for node in others if node.host_id.split()[0] == own.host_id.split()[0]]
    warnings = [
        f"Node {node.node} runs on this host but counts as a separate machine, so the two nodes may hold "
        f"copies of the same data. Run `blockstore node set-machine {node.node} {own.machine}`."
        for node in here
        if node.machine != own.machine
    ]
    namesakes = [node for node in others if node.live and node.machine == own.machine and node not in here]
    if namesakes:
        warnings.append(
            f"Node {namesakes[0].node} runs on another host that is also named {own.machine}, so both hosts "
            "count as one machine. Give the nodes on this host another name with `blockstore node "
            f"set-machine {joined} NAME`."
        )
    return warnings


def read_machine_name(directory: NodeDirectory) -> str:
    """Return the saved name, or "" if the node was created without one."""
    try:
        name: str = json.loads((directory.path / FILE_NAME).read_text())["name"]
        check_machine(name)
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise of_store_file(error, str(directory.path)) from error
    except (InvalidRequest, ValueError, KeyError, TypeError, RecursionError) as error:
        damaged = NotAStore(str(directory.path), f"its {FILE_NAME} is invalid")
        damaged.next_step = "Delete that file. The cluster keeps the name of the node's machine."
        raise damaged from error
    return name


def save_machine_name(directory: NodeDirectory, name: str) -> None:
    """Save the name durably. An empty name is not saved."""
    if name:
        write_json(directory.path / FILE_NAME, {"name": name})
